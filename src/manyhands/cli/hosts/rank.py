"""The entry of each rank that ``--hosts`` starts."""

import argparse
import dataclasses
import importlib
import json
import os
import secrets
import sys

from manyhands import cli
from manyhands._internal.host import placement, process_control
from manyhands._internal.host_paths import LINKS_VARIABLE, link_sent_paths
from manyhands.cli import options
from manyhands.cli.commands import run
from manyhands.launch import environment
from manyhands.launch.hosts.events import NOTICE_VARIABLE, notify_supervisor, read_attempt
from manyhands.launch.hosts.files.originals import find_original
from manyhands.launch.hosts.job import PYTHON_OPTIONS_VARIABLE, REPORTS_VARIABLE, TORCHRUN_VARIABLE
from manyhands.launch.interruption import interrupt_on_sigterm
from manyhands.launch.script.launcher import list_python_words
from manyhands.launch.script.record import StartRecord, format_cpus

_TRAINING_MODULES = "manyhands.training.preload", "manyhands.communication.transports.gloo.communicator"
#: What the ranks of a command import anyway. Those of `run` are new Pythons, and torch only counts the GPUs here.
_PRELOADED = {
    "run": ("torch", "manyhands.scripts.run.source"),
    "train": (*_TRAINING_MODULES, "manyhands.api.train", "manyhands.cli.documents.run_summary"),
}


def preload(command: str) -> None:
    """Import what the ranks of a command need, once for all of them and for all attempts."""
    for name in _PRELOADED.get(command, _TRAINING_MODULES):
        importlib.import_module(name)


def choose_seed() -> int:
    """Return a seed that differs between ranks, but not between attempts: a restarted script splits its data alike."""
    attempt = read_attempt()
    command_id = (attempt and attempt.command_id) or secrets.token_hex(8)
    return (int(command_id, 16) + int(os.environ["RANK"])) % 2**63


def _count_threads(given: int) -> int:
    rank = environment.detect_launcher()
    assert rank is not None
    return given if given > 0 else max(environment.count_host_cores(rank) // (rank.local_size or 1), 1)


def _become_script(args: argparse.Namespace) -> int:
    """Replace this process by ``python script.py``."""
    from manyhands.scripts.run.source import ScriptSource

    given = {name: x for name, x in run.get_options(args).items() if name != "workers"}  # those are on all hosts
    is_for_torchrun, threads = bool(os.environ.get(TORCHRUN_VARIABLE)), _count_threads(given.get("threads", 0))
    is_module = "is_module" in args
    original = None if is_module else find_original(args.program)
    settings = {
        "seed": choose_seed(),
        "threads": threads,
        "is_for_torchrun": is_for_torchrun,
        "all_output": "all_output" in args,
        "edited": args.program if original else "",
    }
    record = StartRecord(
        role="manyhands.scripts.run.rank:attach",
        settings=json.dumps(settings),
        cpus="" if ScriptSource(args.program, is_module=is_module).places_itself else format_cpus(),
        threads=str(threads),
        path=os.pathsep.join([os.path.dirname(os.path.realpath(args.program)) if original else "", os.getcwd()]),
        options=json.dumps(given, default=str),
    )
    if is_for_torchrun:
        record = dataclasses.replace(
            record,
            prints="after_work" * (os.environ["RANK"] == "0"),
            folder=os.environ[REPORTS_VARIABLE],
            engine=given.get("engine", ""),
            torchrun=json.dumps({"may_join": False, "notes": ""}),
        )
    link_sent_paths(json.loads(os.environ.get(LINKS_VARIABLE, "{}")))
    words = (
        ["-P", original, *args.arguments]
        if original
        else list_python_words([args.program, *args.arguments], is_module=is_module)
    )
    os.set_inheritable(int(os.environ[NOTICE_VARIABLE].partition(":")[0]), True)
    return process_control.replace_process(
        [sys.executable, *json.loads(os.environ.get(PYTHON_OPTIONS_VARIABLE, "[]")), *words], record.export(os.environ)
    )


def main(arguments: list[str]) -> int:
    """Execute the command, report an error to the supervisor instead of printing it, and return the exit status."""
    if arguments[0] == "run":
        return _become_script(options.parse(arguments))
    from manyhands.communication.transports.torch_distributed.rendezvous import confine_store
    from manyhands.launch.hosts.remote.failures import report_failure
    from manyhands.tasks.data.loaders.random_state import seed_all

    seed_all(choose_seed())  # forked ranks would otherwise all draw the numbers of their parent
    sys.argv = ["manyhands", *arguments]
    sys.path.insert(0, os.getcwd())
    confined = confine_store(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    try:
        args = options.parse(arguments)
        if args.command != "advise":  # whose list is for one machine
            vars(args).pop("workers", None)  # the supervisor has spread them over the hosts
        if args.command == "train":
            place = int(os.environ["LOCAL_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
            placement.take_share(placement.read_allowed_cpus(), *place, _count_threads(vars(args).get("threads", 0)))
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
