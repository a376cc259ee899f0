"""Adapt argparse: mistakes become `BadInput`, commands are listed in groups, and shells get a completion script."""

from __future__ import annotations

import argparse
import shutil
import sys
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from manyhands.errors import BadInput
from manyhands.version import VERSION


class _GroupedHelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Omits argparse's flat list of commands; `format_commands` replaces it."""

    def add_argument(self, action: argparse.Action) -> None:
        if action.nargs != argparse.PARSER:
            super().add_argument(action)


def format_commands(groups: Mapping[str, Mapping[str, str]]) -> str:
    """Format each group's title, then its commands with their summaries, wrapped to the terminal."""
    name_width = max(len(name) for summaries in groups.values() for name in summaries) + 2
    line_width = max(shutil.get_terminal_size().columns - 4, 40)  # argparse's indent and margin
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
