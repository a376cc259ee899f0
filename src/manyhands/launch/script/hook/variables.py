"""Reads and writes a `StartRecord` as variables of the environment."""

from __future__ import annotations

import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, MutableMapping

RECORD_VARIABLE = "MANYHANDS_START"
#: The field ``folder`` has a variable of its own, which a user may remove to keep a child plain.
FOLDER_VARIABLE = "MANYHANDS_ACCELERATE_FOLDER"
TUNABLES_VARIABLE = "GLIBC_TUNABLES"


def read_record() -> dict[str, str]:
    """Return the fields of the record in this process's environment."""
    entries = (entry.partition("=") for entry in os.environ.get(RECORD_VARIABLE, "").split(";") if entry)
    record = {name: text.replace("%3B", ";").replace("%25", "%") for name, _, text in entries}
    return {**record, "folder": os.environ.get(FOLDER_VARIABLE, "")}


def write_record(record: Mapping[str, str], variables: MutableMapping[str, str]) -> None:
    """Replace the record in an environment."""
    fields = {name: x.replace("%", "%25").replace(";", "%3B") for name, x in record.items() if x and name != "folder"}
    for name, text in (RECORD_VARIABLE, ";".join(map("=".join, fields.items()))), (FOLDER_VARIABLE, record["folder"]):
        variables.pop(name, None)
        if text:
            variables[name] = text
