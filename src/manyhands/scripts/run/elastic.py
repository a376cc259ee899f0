"""`manyhands run` through torch's own launcher, which does rendezvous, logs, signals and restarts.

With any of torchrun's flags, a failure also ends as under torchrun. Without them it ends as in our other commands: with
one message, and the exit status of the script.
"""

import argparse
import contextlib
import dataclasses
import json
import logging
import os
import signal
import socket
import sys
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import patch

import torch
from torch.distributed import run as torch_run
from torch.distributed.elastic.multiprocessing import errors as torch_errors
from torch.distributed.elastic.multiprocessing.api import SignalException

from manyhands._internal import cuda_requests
from manyhands._internal.host import cpus
from manyhands.communication.rendezvous_folder import RendezvousFolder
from manyhands.communication.transports.torch_distributed.addresses import LOOPBACK
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.script import launcher, rank_notes
from manyhands.launch.script.record import StartRecord
from manyhands.launch.supervision.failures import FailureReport, check_silent_exits, raise_cause
from manyhands.launch.supervision.processes import signal_workers
from manyhands.launch.supervision.signals import handle_signals
from manyhands.scripts.run.rank_processes import RankProcesses
from manyhands.scripts.run.request import ScriptRequest
from manyhands.scripts.user_loop import signals

_torchrun: Any = torch_run  # it has no type hints
#: A rank that ends this much later than the first was ended by the launcher.
_CAUSE_WINDOW_S = 5


def launch(request: ScriptRequest) -> None:
    """Run the script through torch's launcher."""
    source, options, flags = request.source, request.options, request.flags
    job = ElasticRun(flags, request.command, is_module=request.is_module)
    if flags and job.has_size and options.get("workers", job.size) != job.size:
        raise BadInput(f"--workers {options['workers']} and --nproc-per-node {job.size}: both mean the same. Give one.")
    size = options.get("workers", job.size if flags else 0)
    if options.keys() - {"workers"} or size < 1:  # the planner takes a second to import
        from manyhands.scripts.run.plan import decide_plan
        from manyhands.training.plan import count_server_ranks

        plan = decide_plan(source, {**options, "workers": size * job.most_machines} if flags else options)
        size = size if flags else plan.workers + count_server_ranks(plan)
    passed = json.dumps({name: x for name, x in options.items() if name != "workers"}, default=str)
    record = dataclasses.replace(request.record, options=passed, engine=options.get("engine", ""))
    job.launch(record, size, options.get("threads", 0), may_join=not source.is_for_torchrun)


class ElasticRun:
    """One call of torchrun with ``flags``, for a ``command`` that is a script, a module or a program."""

    def __init__(self, flags: Sequence[str], command: Sequence[str], *, is_module: bool) -> None:
        self._is_verbatim = bool(flags)
        others = {name: x for name, x in os.environ.items() if not name.startswith("PET_")}
        with patch.dict(os.environ, others, clear=True):  # those variables that apply are among the flags
            parser = _torchrun.get_args_parser()
        parser.error = _reject_flags
        self._args = parser.parse_args([*flags, "script"])
        if self._args.no_python and is_module:
            _reject_flags("--no-python with -m: a module needs Python")
        words = command if self._args.no_python else launcher.list_python_words(command, is_module=is_module)
        self._args.training_script, *self._args.training_script_args = words
        if self._args.nproc_per_node == "gpu" and os.environ.get(cuda_requests.VARIABLE) == "1":
            self._args.nproc_per_node = "1"  # as many as the script is told of
        self._args.run_path = False  # such a rank would load torch before it knows its number, or run no hook at all
        self.has_size = any(flag.startswith("--nproc-per-node") for flag in flags)
        with _rejecting_flags():
            #: The ranks on this machine, by the flags.
            self.size: int = _torchrun.determine_local_world_size(self._args.nproc_per_node)
            self.most_machines: int = _torchrun.parse_min_max_nnodes(self._args.nnodes)[1]

    def launch(self, record: StartRecord, size: int, threads: int, *, may_join: bool) -> None:
        """Run ``size`` ranks to their end, and print the report. Zero ``threads`` divide the cores."""
        args, threads = self._args, threads or _count_threads(size)
        args.nproc_per_node = str(size)
        with contextlib.ExitStack() as stack:
            folder = stack.enter_context(contextlib.closing(RendezvousFolder())).folder
            variables, port = dict(os.environ), 0
            if self.most_machines == 1 and (args.standalone or args.rdzv_backend in ("static", "c10d")):
                port = stack.enter_context(_serve_on_loopback(args))
                names = "GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME"
                loopback = dict.fromkeys(names, "lo" if sys.platform == "linux" else "lo0")
                variables = loopback | {"NCCL_SOCKET_IFNAME": "=lo"} | variables  # NCCL would take "lo" for a prefix
            elif args.max_restarts > 0:  # gloo would find the addresses of an earlier attempt in the launcher's store
                variables.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
            settings = {"may_join": may_join, "notes": "" if self._is_verbatim else folder, "port": port}
            placed = "" if getattr(args, "numa_binding", None) else record.cpus
            record = dataclasses.replace(
                record, folder=folder, cpus=placed, threads=str(threads), torchrun=json.dumps(settings)
            )
            if not self._is_verbatim:
                role = f"{rank_notes.__name__}:attach"
                record = dataclasses.replace(record, role=role, settings=json.dumps({"folder": folder}))
            if args.log_dir is None and args.redirects == args.tee == "0":  # torch would leave an empty folder behind
                args.log_dir = folder
            stack.enter_context(patch.dict(os.environ, add_hash_seed(record.export(variables))))
            with _rejecting_flags():
                _torchrun.config_from_args(argparse.Namespace(**vars(args) | {"log_dir": folder}))
            stack.callback(launcher.report_children, folder, prints="after_work")
            ranks = RankProcesses(spares_children=not args.no_python, leads_sessions=self._is_verbatim)
            with ranks.follow(folder):
                if self._is_verbatim:
                    torch_errors.record(_torchrun.run)(args)
                else:
                    self._run_quietly(Path(folder), ranks)

    def _run_quietly(self, folder: Path, ranks: RankProcesses) -> None:
        heard = [
            name for name in signals.ENDING_SIGNALS if signal.getsignal(signal.Signals[name]) is not signal.SIG_IGN
        ]
        self._args.signals_to_handle = ",".join(heard)  # nohup ignores one
        # torch replaces the handlers, and does not put them back.
        with handle_signals(dict.fromkeys(heard, signal.default_int_handler)):
            logging.disable(logging.ERROR)
            try:
                _torchrun.run(self._args)
            except (SignalException, torch_errors.ChildFailedError) as e:
                signal_workers(ranks.list_pids(), "SIGKILL")
                failures = [FailureReport(**fields) for fields in rank_notes.read_failures(folder)]
                if isinstance(e, SignalException):
                    for failure in failures:  # such as that of a handler which should save
                        sys.stderr.write(f"[worker {failure.rank}] {failure.traceback}")
                    raise KeyboardInterrupt from None
                end_s = min(x.timestamp for x in e.failures.values()) + _CAUSE_WINDOW_S
                exit_codes = {rank: x.exitcode for rank, x in e.failures.items() if x.timestamp <= end_s}
                check_silent_exits(failures, exit_codes)
                raise_cause(failures)
            finally:
                logging.disable(logging.NOTSET)


def _reject_flags(message: str) -> NoReturn:
    raise BadInput(f"{message.rstrip('.')}. The flags of this torch's launcher: torchrun --help") from None


@contextlib.contextmanager
def _rejecting_flags() -> Iterator[None]:
    try:
        yield
    except (ValueError, RuntimeError, AssertionError) as e:
        _reject_flags(str(e))


def _count_threads(size: int) -> int:
    """Return the threads of each rank: as the user has set them, or else a share of this task's cores."""
    for name in "MKL_NUM_THREADS", "OMP_NUM_THREADS":  # in torch's order
        if (given := os.environ.get(name, "")).isdecimal() and int(given):
            return int(given)
    cores = cpus.count_usable_cores()
    if (task := environment.detect_launcher()) is not None:
        cores = min(cores, environment.count_host_cores(task) // (task.local_size or 1))
    return max(cores // size, 1)


@contextlib.contextmanager
def _serve_on_loopback(args: argparse.Namespace) -> Iterator[int]:
    """Serve the store of a single machine, and yield its port. torch's own would listen on all addresses."""
    is_static = args.rdzv_backend == "static" and not args.standalone
    given = args.rdzv_endpoint.rpartition(":")[2] or str(args.master_port)
    try:
        listener = socket.create_server((LOOPBACK, int(given) if is_static and given.isdecimal() else 0))
    except OSError, OverflowError:  # no other machine has to know the port
        listener = socket.create_server((LOOPBACK, 0))
    port = listener.getsockname()[1]
    dist: Any = torch.distributed
    store = dist.TCPStore(LOOPBACK, port, is_master=True, multi_tenant=True, master_listen_fd=listener.detach())
    if args.standalone or args.rdzv_id == "none":
        args.rdzv_id = str(uuid.uuid4())
    vars(args).update(standalone=False, rdzv_backend="static", rdzv_endpoint=f"{LOOPBACK}:{port}", node_rank=0)
    try:
        yield port
    finally:
        del store
