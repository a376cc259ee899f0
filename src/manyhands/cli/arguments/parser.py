"""Adapt argparse: mistakes become `BadInput` with advice, commands are grouped, and shells get a completion script."""

import argparse
import contextlib
import os
import re
import shlex
import shutil
import sys
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from manyhands.errors import BadInput
from manyhands.version import VERSION

MAX_OPTIONS_IN_USAGE = 8


class _GroupedHelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Omits argparse's flat list of commands, which `format_commands` replaces, and keeps paragraphs and examples."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        # A line that began with an option would look like that option's entry.
        paragraphs = re.sub(r"(?<![.:\n])\n(?![ \n])", " ", text).replace(" --", "\0--").split("\n")
        lines = (x if x.startswith(" ") else textwrap.fill(x, width, break_on_hyphens=False) for x in paragraphs)
        return "\n".join(lines).replace("\0", " ")

    def add_argument(self, action: argparse.Action) -> None:
        if action.nargs != argparse.PARSER:
            super().add_argument(action)


def format_commands(groups: Mapping[str, Mapping[str, str]]) -> str:
    """Format each group's title, then its commands with their summaries, wrapped to the terminal."""
    name_width = max(len(name) for summaries in groups.values() for name in summaries) + 2
    line_width = max(shutil.get_terminal_size().columns - 2, 40)  # argparse's margin
    paragraphs = []
    for title, summaries in groups.items():
        lines = [f"{title}:"]
        for name, summary in summaries.items():
            label = f"  {name:{name_width}}"
            lines += textwrap.wrap(summary, line_width, initial_indent=label, subsequent_indent=" " * len(label))
        paragraphs.append("\n".join(lines))
    return "\n\n".join(paragraphs)


class Parser(argparse.ArgumentParser):
    """An argument parser that raises `BadInput` for usage errors, so that all errors are printed alike."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(
            allow_abbrev=False,  # an abbreviation could change its meaning when an option is added
            argument_default=argparse.SUPPRESS,
            formatter_class=lambda prog: _GroupedHelpFormatter(prog, max_help_position=30),
            **settings,
        )

    def list_first(self, names: Sequence[str]) -> None:
        """List some options above all others in the help, and name none in a usage line that would be long."""
        common = self.add_argument_group("common options")
        self._action_groups.insert(1, self._action_groups.pop())
        for action in map(self._option_string_actions.__getitem__, names):
            next(x for x in self._action_groups if action in x._group_actions)._group_actions.remove(action)
            common._group_actions.append(action)
        if self.usage is None and len(self._actions) > MAX_OPTIONS_IN_USAGE:
            shown = [f"[{x.metavar}]" if x.nargs in ("?", "*") else x.metavar for x in self._get_positional_actions()]
            self.usage = " ".join(["%(prog)s [options]", *map(str, shown)])

    def error(self, message: str) -> NoReturn:
        """Raise `BadInput` with one plain message."""
        raise BadInput(f"{message.removeprefix('argument ')}. All options: {self.prog} --help")


class VersionAction(argparse.Action):
    """Prints the version and exits."""

    def __call__(self, *_: Any) -> NoReturn:
        sys.stdout.write(f"manyhands {VERSION}\n")
        raise SystemExit(0)


class CompletionAction(argparse.Action):
    """Prints a shell's completion script and exits; ``const`` maps each command to its parser."""

    def __call__(self, parser: argparse.ArgumentParser, namespace: Any, shell: Any, option: Any = None) -> NoReturn:
        import shtab

        for command in self.const.values():
            for action in command._actions:
                if action.metavar == "DIR":
                    action.complete = shtab.DIRECTORY
                elif action.type is Path or action.metavar == "SCRIPT" or "FILE" in (action.metavar or ""):
                    action.complete = shtab.FILE
        sys.stdout.write(shtab.complete(parser, shell) + "\n")
        raise SystemExit(0)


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
