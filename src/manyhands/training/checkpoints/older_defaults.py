"""Note that a run of format 1 continues with a current default that the user has named (see `formats`)."""

from __future__ import annotations

import re

#: By compressor or strategy: an option with the value that was its default in older versions.
OLDER_DEFAULTS = {
    "elastic": "centre_first=False",
    "strom": "threshold=0.001",
    "strom_adaptive": "threshold=0.001",
    "two_bit": "threshold=0.5",
    "random_k": "ratio=0.01",
    "dgc": "ratio=0.001",
}


def notes(then: str, now: str) -> list[str]:
    """Return a note for each default that changes when an older run of ``then`` continues as ``now``."""
    if then != now:  # the user has chosen otherwise
        return []
    text = re.sub(r"\bentropy\b(?!\(of=)", "strom", now)
    if re.match(r"elastic\([^'\"]*\b(alpha|momentum)=", text):  # these have kept the paper's rule
        text = text.removeprefix("elastic")
    return [
        f"the run began when {name} meant {name}({option}), and continues with today's default. Name that option to "
        "continue exactly"
        for name, option in OLDER_DEFAULTS.items()
        if re.search(rf"\b{name}\b(?!\([^)]*\b{option.partition('=')[0]}=)", text)
    ]
