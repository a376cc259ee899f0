"""``manyhands stop``: end a run that was started with ``--detach``, and fetch its results."""

from pathlib import Path

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.commands.attach import execute as execute


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands stop`` to the parser."""
    parser.epilog = (
        "The workers get Ctrl-C, so they save first. A run that has ended already is only fetched.\n"
        "Exit status: 0 stopped or done, 1 the run has failed or cannot be reached, 2 bad input."
    )
    parser.add_argument("run", type=Path, metavar="RUN", help="the folder that --out has named")
