"""``manyhands operators``: measure the algorithms of a model's layers and choose among them."""

import argparse
from pathlib import Path

from manyhands._internal.fast_import import paused_gc
from manyhands.cli import output
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.shared_options import (
    add_data_option,
    add_integer,
    add_number,
    add_option,
    add_progress_option,
    add_switch,
    add_target_option,
    parse_integer_list,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands operators`` to the parser."""
    parser.epilog = (
        "Each algorithm's time and workspace are printed, and for convolutions the computed memory traffic and its\n"
        "lower bound. Measurements are cached in ~/.cache/manyhands/operators. A new PyTorch or manyhands repeats\n"
        "them, and warns if its choice takes a fifth longer. If even one sample misses the deadline, the command\n"
        f"suggests changes and exits with 1.\n{parser.epilog}"
    )
    parser.add_argument("model", metavar="MODEL", help="a name, name(option=value, …) or my_pkg.module:name")
    samples = parser.add_mutually_exclusive_group()
    add_data_option(samples, " (default: auto)")
    add_option(
        samples, "--shape", "N,…", "take random samples of this shape instead, e.g. 3,224,224", parse_integer_list
    )
    add_target_option(parser)
    add_option(parser, "--data-dir", "DIR", "folder of the data (default: $MANYHANDS_DATA)", Path)
    add_integer(parser, "--batch-size", "samples at once (default: 32); for a deadline, the most (256)")
    add_integer(parser, "--threads", "threads that compute (default: 1)")
    add_option(parser, "--workspace", "SIZE", "most extra memory of all layers together, e.g. 64MB (default: no limit)")
    add_switch(parser, "--fresh", "measure again what these versions have measured on this machine")
    add_progress_option(parser)
    inference = parser.add_argument_group("inference")
    add_switch(inference, "--inference", "measure forward only")
    add_option(inference, "--deadline", "TIME", "also choose the batch size, so that a batch takes at most e.g. 5ms")
    add_number(inference, "--accuracy-loss", "POINTS", "percentage points that 8-bit layers may cost, e.g. 0.5")
    add_option(inference, "--weights", "PATH", "trained weights: the folder of a run, or a .safetensors file", Path)


def execute(args: argparse.Namespace) -> CommandResult:
    """Benchmark a model's layer algorithms and report the choice; the exit status is 1 if a deadline is missed."""
    with paused_gc():
        from manyhands.cli.arguments.operator_request import tune_operators
        from manyhands.cli.documents.operators import build_deadline_document, build_tuning_document
        from manyhands.engine.operators.tuning.selection import TuningResult

    result = tune_operators(args, None if "no_progress" in args else output.print_note)
    if isinstance(result, TuningResult):
        return CommandResult(build_tuning_document(args.model, result))
    document = build_deadline_document(args.model, result, has_weights="weights" in args)
    return CommandResult(document, 1 if result.missing else 0)
