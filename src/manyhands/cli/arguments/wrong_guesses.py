"""Leads from the command lines that a newcomer tries first to those that do what was meant."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Sequence

from manyhands.errors import BadInput


def format_command(*words: object) -> str:
    """Return a command line of manyhands, quoted for a shell."""
    return shlex.join(["manyhands", *map(str, words)])


def reject_script_as_command(words: Sequence[str]) -> None:
    """Raise `BadInput` if a script stands in the place of the command."""
    if words[0].endswith(".py"):
        raise BadInput(f"A script needs a command before it. To run it faster: {format_command('accelerate', *words)}")


def explain_option(command: str, option: str, words: Sequence[str]) -> str:
    """Return what to do instead of an option that another command has; ``words`` follow the command."""
    if command == "accelerate" and option in ("--workers", "--hosts", "--nproc-per-node"):
        return (
            f"accelerate runs one process on all cores, and has no {option}. manyhands advise says whether workers "
            f"would help. To start a script for torchrun, or one with mh.join, on them: {format_command('run', *words)}"
        )
    if command == "run" and option == "--compare":
        return "run has no --compare. manyhands check compares workers with one process, as accelerate --compare does."
    return ""


def explain_arguments(command: str, extra: Sequence[str]) -> str:
    """Return where arguments belong that a command does not take, as sentences that may be empty."""
    if extra[0].endswith(".py"):
        meant = "accelerate" if command == "train" else "advise"
        aim = "To run a script faster" if command == "train" else "To find out what makes a script faster"
        return f"{aim}: {format_command(meant, *extra)}"
    if command == "predict":
        return f"It estimates how long a training takes. To answer new samples: {format_command('apply', *extra)}"
    if command == "train" and os.path.exists(extra[0]):
        return f"To train on a file: {format_command('train', '--data', *extra)}"
    return ""


def explain_late_compare(command: Sequence[str]) -> str:
    """Return a note if ``--compare`` stands among the arguments of a script that does not seem to know it."""
    with contextlib.suppress(OSError):
        if "--compare" in command[1:]:
            with open(command[0], "rb") as script:
                if b"compare" not in script.read():
                    meant = format_command("accelerate", "--compare", *(x for x in command if x != "--compare"))
                    return f"--compare goes to the script, since it follows its name. To compare with PyTorch: {meant}"
    return ""
