"""``manyhands attach``: follow a run that was started with ``--detach``, and fetch its results."""

import argparse
from pathlib import Path

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands attach`` to the parser."""
    parser.epilog = (
        "It shows the output since the last command has left, restarts after a failure as that would have, and\n"
        "fetches the results at the end. Ctrl-C leaves the run going. The exit status is that of the run."
    )
    parser.add_argument("run", type=Path, metavar="RUN", help="the folder that --out has named")


def execute(args: argparse.Namespace) -> CommandResult:
    """Take over the hosts of a sweep, or of a run, whose workers print its result. This also executes ``stop``."""
    from manyhands.cli.hosts.attach import follow_run
    from manyhands.cli.sweeping import follow_sweep
    from manyhands.scripts.sweep.folder import SweepFolder

    if (folder := SweepFolder(args.run)).has_sweep():
        return follow_sweep(folder, args.command)
    return CommandResult(None, follow_run(args.run, args.command))
