"""Names of `rows` that programs also import from here."""

from manyhands.studies.rows import COLUMNS as COLUMNS
from manyhands.studies.rows import Row as Row
