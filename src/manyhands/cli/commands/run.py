"""``manyhands run``: run a script that has its own training loop on several workers."""

import argparse
import os
from typing import Any

from manyhands._internal.fast_import import paused_gc
from manyhands.cli.arguments import torchrun_flags
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.arguments.shared_options import (
    add_cuda_option,
    add_loop_micro_batches_option,
    add_option,
    add_placement_options,
    add_script_arguments,
    add_split_options,
    add_switch,
    add_timeout_option,
)
from manyhands.cli.output import CommandResult


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands run`` to the parser."""
    parser.epilog = (
        "torch's launcher starts a script that does not use mh.join, and any that is given torchrun's flags. It runs\n"
        "on the native engine, and DistributedDataParallel's gradients go through shared memory; --engine eager\n"
        "leaves both to PyTorch. It takes --compress, and the strategies local and diloco. If yours joins only by\n"
        "a computed import, or through a package that does not require manyhands, add 'import manyhands' to it.\n"
        "With --hosts, run and train restart at most three times without a new checkpoint. They need enough hosts for\n"
        "the mesh and the strategy, one of them with the checkpoint and room. A host that returns joins at the next\n"
        "checkpoint (worker.save), an unreliable one after up to 15 minutes. A slow or stopped worker is not mistaken\n"
        f"for a dead link.\n{parser.epilog}"
    )
    _add_plan_options(parser)
    add_option(parser, "--out", "DIR", "folder for worker.log and watch; with --hosts, results come back into it")
    add_switch(parser, "--all-output", "show what all workers of mh.join print, not only worker 0")
    parser.add_argument("-m", "--module", action="store_true", dest="is_module", help="run a module, as python -m does")
    add_cuda_option(parser)
    torchrun_flags.add_flags(parser)
    add_script_arguments(parser)


def execute(args: argparse.Namespace) -> CommandResult:
    """Run the user's training script on several workers; only the script itself prints a result."""
    from unittest.mock import patch

    # The store of torch's launcher would warn on each machine that cannot look up the name of its own loopback.
    with paused_gc(), patch.dict(os.environ, TORCH_CPP_LOG_LEVEL=os.environ.get("TORCH_CPP_LOG_LEVEL", "ERROR")):
        import torch  # noqa: F401  # each launcher needs it

        from manyhands.scripts.run import script

    script.run(
        args.program,
        args.arguments,
        get_options(args),
        all_output="all_output" in args,
        is_module="is_module" in args,
        flags=torchrun_flags.list_flags(args),
        are_flags_inherited="torchrun" not in args,
    )
    return CommandResult(None)


def get_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the given fields of a `Plan`, and the output folder ``out``."""
    return get_given_options(args, *(action.dest for action in _add_plan_options(Parser())._group_actions), "out")


def _add_plan_options(parser: Parser) -> argparse._ArgumentGroup:
    plan = parser.add_argument_group("how the work is split; these replace what the script gives to mh.join")
    add_split_options(plan)
    add_loop_micro_batches_option(plan)
    add_placement_options(plan)
    add_timeout_option(plan, "longest wait for another worker (default: 1800)")
    return plan
