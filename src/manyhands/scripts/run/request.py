"""What `manyhands run` hands to the launcher that it has chosen."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from manyhands.launch.script.record import StartRecord
from manyhands.scripts.run.source import ScriptSource


@dataclass(frozen=True, kw_only=True)
class ScriptRequest:
    """A checked request, whose other fields are the arguments of `script.run`."""

    source: ScriptSource
    #: The script, module or program, and its arguments.
    command: Sequence[str]
    record: StartRecord
    options: Mapping[str, Any]
    flags: Sequence[str]
    is_module: bool
    all_output: bool
