"""``manyhands add-worker``: add a worker to a run in progress."""

import argparse
from pathlib import Path

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import add_timeout_option
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands add-worker`` to the parser."""
    parser.epilog = (
        "The run restarts from a new checkpoint, with its global batch, optimizer state and callbacks. Ctrl-C\n"
        "withdraws a pending request. The strategy must be asynchronous, downpour, ssp, local, diloco, or gossip\n"
        "without compression, a degree, or the graph torus or matching. The transport must be shared or gloo; a run\n"
        "with one worker has to name it. The request is rejected, and the run continues, with other launchers, GPUs,\n"
        "partitioned models, fixed shares, --trace, too small a batch, SyncBatchNorm, --shares auto on a stream, or\n"
        "callbacks with open files."
    )
    parser.add_argument("folder", type=Path, metavar="RUN", help="the run's folder, its --out")
    add_timeout_option(parser, "longest wait for the new worker (default: 120)")


def execute(args: argparse.Namespace) -> CommandResult:
    """Ask a running job for one more worker, wait until it has joined, and report the step and the pause."""
    from manyhands._internal.reports.document import Document
    from manyhands.launch.add_worker_requests import request_worker

    answer = request_worker(args.folder, **get_given_options(args, "timeout_s"))
    line = "A worker has joined at step {step}, after a pause of {pause_s:.2f} s; there are {workers} now."
    return CommandResult(Document([line.format(**answer)], answer))
