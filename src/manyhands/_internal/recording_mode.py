"""The switch that overrules the native engine's decisions on what to record, so that those can be measured."""

import enum
import os

from manyhands.errors import BadInput

VARIABLE = "MANYHANDS_RECORD"


class RecordingMode(enum.Enum):
    """What is recorded."""

    AUTO = "auto"
    ALWAYS = "always"  # any step, region or evaluation, whatever that costs
    NEVER = "never"


def read_recording_mode() -> RecordingMode:
    """Return the mode of this process. Raises `BadInput` for an unknown one."""
    modes = {mode.value: mode for mode in RecordingMode}
    if (text := os.environ.get(VARIABLE) or "auto") not in modes:
        raise BadInput(f"{VARIABLE} is {text!r}, but it takes auto, always or never.")
    return modes[text]
