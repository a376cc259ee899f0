"""The entry of each rank that ``--hosts`` starts."""

from __future__ import annotations

import importlib
import os
import secrets
import sys

from manyhands import cli
from manyhands.cli import options
from manyhands.cli.arguments.settings import get_given_options
from manyhands.launch.hosts.events import notify_supervisor
from manyhands.launch.hosts.restart import read_attempt
from manyhands.launch.interruption import interrupt_on_sigterm

#: What the ranks of a command import anyway, besides the training code.
_PRELOADED = {"run": ("user_loop.run.rank",), "train": ("api.train", "cli.documents.run_summary")}


def preload(command: str) -> None:
    """Import what the ranks of a command need, once for all of them and for all attempts."""
    for name in ("training.preload", "communication.transports.gloo.communicator", *_PRELOADED.get(command, ())):
        importlib.import_module(f"manyhands.{name}")
    if command == "run":
        import torch

        torch.optim.SGD([torch.empty(1)])  # the first optimizer imports torch's compiler, which takes seconds


def main(arguments: list[str]) -> int:
    """Execute the command, report an error to the supervisor instead of printing it, and return the exit status."""
    from manyhands.communication.transports.torch_distributed.store_socket import confine_store
    from manyhands.data.loaders.random_state import seed_all
    from manyhands.launch.hosts.remote.failures import report_failure
    from manyhands.plan import Plan

    # Forked ranks would otherwise all draw the numbers of their parent. Each rank draws the same in every attempt, so
    # that a restarted script splits its data as before.
    attempt = read_attempt()
    command_id = (attempt and attempt.command_id) or secrets.token_hex(8)
    seed_all((int(command_id, 16) + int(os.environ["RANK"])) % 2**63)
    sys.argv = ["manyhands", *arguments]
    sys.path.insert(0, os.getcwd())
    confined = confine_store(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    try:
        args = options.parse(arguments)
        vars(args).pop("workers", None)  # the supervisor has spread them over the hosts
        if args.command == "run":
            from manyhands.user_loop.run.rank import run_script

            given = get_given_options(args, "out", *vars(Plan()))
            return run_script(args.script, args.arguments, given, all_output="all_output" in args)
        with interrupt_on_sigterm():
            status = cli.execute_here(args)
    except SystemExit as e:  # a pause, or the user's own code
        return e.code if isinstance(e.code, int) else 0 if e.code is None else report_failure(e)
    except Exception as e:
        return report_failure(e)
    finally:
        confined.close()
    notify_supervisor("result")
    return status
