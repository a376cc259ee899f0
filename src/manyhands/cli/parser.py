"""Adapts argparse: mistakes become `BadInput`, and the version is looked up only when it is asked for."""

from __future__ import annotations

import argparse
import sys
from typing import Any, NoReturn

from manyhands.errors import BadInput
from manyhands.version import VERSION


class Parser(argparse.ArgumentParser):
    """Raises `BadInput` for mistakes, so that every error is printed in the same way."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(
            allow_abbrev=False,  # an abbreviation could change its meaning when an option is added
            argument_default=argparse.SUPPRESS,
            formatter_class=lambda prog: argparse.RawDescriptionHelpFormatter(prog, max_help_position=30),
            **settings,
        )

    def error(self, message: str) -> NoReturn:
        """Raise `BadInput` with one plain message."""
        raise BadInput(f"{message.removeprefix('argument ')}. All options: {self.prog} --help")


class Version(argparse.Action):
    """Prints the version and exits."""

    def __call__(self, *_: Any) -> NoReturn:
        sys.stdout.write(f"manyhands {VERSION}\n")
        raise SystemExit(0)
