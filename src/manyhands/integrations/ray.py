"""Starts ranks on a Ray cluster, as torchrun does on machines that you name yourself.

    ray.init(address="auto")
    results = manyhands.integrations.ray.run(train, workers=8, strategy="local(every=16)", gpu=True)

Ray places the processes, and carries the function and its results in its own format. Gradients go over gloo or NCCL.
Ranks on a single node listen on loopback. On several nodes they listen on the nodes' addresses, without authentication.
"""

import atexit
import contextlib
import gc
import os
import runpy
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import ray
import torch.distributed as dist
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from torch.distributed import TCPStore  # type: ignore[attr-defined]

from manyhands._internal.number_checks import check_integer, is_positive
from manyhands.communication.transports.torch_distributed.rendezvous import count_arrivals
from manyhands.errors import BadInput, InvalidPlan, WorkerFailed
from manyhands.launch.supervision.failures import FailureReport, describe_failure, raise_cause
from manyhands.parallel.interfaces import Strategy
from manyhands.scripts.run.source import check_script
from manyhands.scripts.user_loop import join
from manyhands.training.plan import parse_strategy

#: How long to wait for the failure that caused it, after a rank has reported a lost peer.
ROOT_CAUSE_TIMEOUT_S = 10.0


def run(
    target: Callable[..., Any] | str | os.PathLike[str],
    args: Sequence[Any] = (),
    *,
    workers: int,
    strategy: Strategy | str | None = None,
    cpus: int = 1,
    gpu: bool = False,
    resources: Mapping[str, float] | None = None,
    wait_s: float = 10.0,
) -> list[Any]:
    """Run a function or script that calls `mh.join` or `mh.train` on every rank; return each worker's result.

    - ``args``: the function's arguments, or the script's command line. Every node needs the script's file.
    - ``strategy``: replaces that of `mh.join`, and adds the ranks that it needs as servers. `mh.train` keeps its own
      plan; if that needs servers, name its strategy here, too.
    - ``cpus``, ``gpu``, ``resources``: what Ray reserves for each rank: cores, one GPU, and custom resources
    - ``wait_s``: how long to wait for them; give minutes to a cluster that adds nodes on demand

    The first rank that fails or dies ends all, and its error is raised here.
    """
    options: dict[str, Any] = {"workers": check_integer("workers", workers), "threads": check_integer("cpus", cpus)}
    size = workers
    if strategy is not None:
        options["strategy"] = strategy
        size += parse_strategy(strategy).count_server_ranks(in_memory=False)
    if isinstance(args, str):
        raise BadInput(f"args={args!r}: it is a list with one entry for each argument, e.g. {args.split()}.")
    if not is_positive(wait_s):
        raise BadInput(f"wait_s={wait_s!r}: it is a number of seconds above 0.")
    if not ray.is_initialized():
        raise BadInput('Ranks on Ray need a cluster, and manyhands starts none. Call ray.init(address="auto") first.')
    folder = None if ray.get_runtime_context().runtime_env.get("working_dir") else os.getcwd()
    with contextlib.ExitStack() as closing:
        needs = {"CPU": cpus, **({"GPU": 1} if gpu else {}), **(resources or {})}
        ranks = _start_actors(needs, workers, size, wait_s, closing)
        try:
            places = _collect_results([rank.place.remote() for rank in ranks])
            host = "127.0.0.1" if len({place.node for place in places}) == 1 else places[0].address
            [port] = _collect_results([ranks[0].open_store.remote(host)])
            _collect_results(
                [rank.set_variables.remote(_make_environment(i, places, host, port)) for i, rank in enumerate(ranks)]
            )
            calls = [rank.run.remote(target, args, options, folder) for rank in ranks]
            results = _collect_results(calls, is_missed=lambda i: ray.get(ranks[i].is_missed.remote()))
        except WorkerFailed as e:
            if e.rank >= workers:
                e.args = (f"server {e.rank - workers} (rank {e.rank}) failed: {e.reason}",)
            e.add_note(e.traceback)
            raise
    return results[:workers]


def _start_actors(
    needs: dict[str, float], workers: int, size: int, wait_s: float, closing: contextlib.ExitStack
) -> list[Any]:
    """Reserve resources for all ranks or for none, on as few nodes as possible, and start a Ray actor per rank."""
    group = ray.util.placement_group([needs] * size, strategy="PACK")
    closing.callback(ray.util.remove_placement_group, group)
    if not group.wait(wait_s):

        def format_resources(amounts: Mapping[str, float]) -> str:
            return " and ".join(f"{amounts.get(name, 0):g} {name}" for name in needs)

        servers = f" and servers={size - workers}" if size > workers else ""
        raise BadInput(
            f"workers={workers}{servers} with {format_resources(needs)} each: Ray found no room in {wait_s:g} s. "
            f"The cluster has {format_resources(ray.cluster_resources())}, of which "
            f"{format_resources(ray.available_resources())} are free, and a rank has "
            "to fit on one node. Ask for less, add nodes, or wait longer with wait_s."
        )
    custom = {name: amount for name, amount in needs.items() if name not in ("CPU", "GPU")}
    actor = ray.remote(num_cpus=needs["CPU"], num_gpus=needs.get("GPU", 0), resources=custom, max_restarts=0)(
        _RankActor
    )
    ranks = []
    for i in range(size):
        ranks.append(actor.options(scheduling_strategy=PlacementGroupSchedulingStrategy(group, i)).remote())
        closing.callback(ray.kill, ranks[-1])
    return ranks


class _Placement(NamedTuple):
    """Where Ray has started a rank."""

    node: str
    address: str
    gpus: list[str]


def _make_environment(rank: int, places: Sequence[_Placement], host: str, port: int) -> dict[str, str]:
    """Return the environment variables that torchrun would set for this rank; ``places`` has every rank's placement."""
    local_ranks = [i for i, place in enumerate(places) if place.node == places[rank].node]
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(len(places)),
        "LOCAL_RANK": str(local_ranks.index(rank)),
        "LOCAL_WORLD_SIZE": str(len(local_ranks)),
        "MASTER_ADDR": host,
        "MASTER_PORT": str(port),
        "TORCHELASTIC_USE_AGENT_STORE": "True",  # or rank 0 opens another store, on all addresses
        # NCCL copies directly only between GPUs that a process sees.
        "CUDA_VISIBLE_DEVICES": ",".join(gpu for i in local_ranks for gpu in places[i].gpus),
    }


def _collect_results(calls: Sequence[Any], is_missed: Callable[[int], bool] = lambda rank: False) -> list[Any]:
    """Wait for one remote call per rank and return the results; if any call fails, raise the root cause."""
    pending = list(calls)
    results: dict[int, Any] = {}
    failures: list[FailureReport] = []
    deadline = float("inf")
    while pending and time.monotonic() < deadline and all(report.peer_lost for report in failures):
        ready, pending = ray.wait(pending, timeout=1.0)
        for rank in map(calls.index, ready):
            kind, value = _get_reply(rank, calls[rank])
            if kind == "failed":
                failures.append(value)
                deadline = min(deadline, time.monotonic() + ROOT_CAUSE_TIMEOUT_S)
            else:
                results[rank] = value
        for rank in () if ready or failures else results:
            with contextlib.suppress(ray.exceptions.RayError):  # a death shows in the pending calls, if it matters
                if is_missed(rank):
                    raise WorkerFailed(rank, None, "it has ended, but others wait for it in mh.join() or mh.train()")
    if failures:
        raise_cause(failures)
    return [results[rank] for rank in range(len(calls))]


def _get_reply(rank: int, call: Any) -> Any:
    try:
        return ray.get(call)
    except ray.exceptions.RayError as e:
        report = describe_failure(rank, None, getattr(e, "cause", None) or e)
        if isinstance(e, ray.exceptions.RayActorError):
            report = replace(report, reason="its process was killed, could not start, or has lost its node")
        return "failed", replace(report, traceback=str(e))


class _RankActor:
    """The Ray actor that runs one rank of the job."""

    _store: TCPStore | None = None

    def place(self) -> tuple[str, Any]:
        """Return this rank's node, address and GPUs."""
        context = ray.get_runtime_context()
        gpus = list(map(str, ray.get_gpu_ids()))
        return "result", _Placement(context.get_node_id(), ray.util.get_node_ip_address(), gpus)

    def open_store(self, host: str) -> tuple[str, int]:
        """Open the rendezvous store on this address only, and return its port."""
        listener = socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        port = listener.getsockname()[1]
        self._store = TCPStore(host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
        return "result", port

    def set_variables(self, variables: dict[str, str]) -> tuple[str, None]:
        """Set the launcher's environment variables. Call it before `run`, since Ray imports the user's module when it
        unpacks that method's arguments.

        That module may query CUDA, which reads ``CUDA_VISIBLE_DEVICES`` only once.
        """
        os.environ.update(variables)
        return "result", None

    def run(self, target: Any, args: Sequence[Any], options: dict[str, Any], folder: str | None) -> Sequence[Any]:
        """Run the function or script, in the caller's folder if this node has it; return its result or failure."""
        variables = os.environ
        if folder is not None and os.path.isdir(folder):
            os.chdir(folder)
        self._rank, self._size = int(variables["RANK"]), int(variables["WORLD_SIZE"])
        step = None
        atexit._clear()  # Ray's own, which would disconnect this process before it has answered
        try:
            self._store = self._store or TCPStore(variables["MASTER_ADDR"], int(variables["MASTER_PORT"]))
            with join.script_context(None, options):
                try:
                    return "result", _run_target(target, args)
                finally:
                    step = None if (worker := join.get_open_worker()) is None else worker.step
        except BaseException as e:
            if isinstance(e, InvalidPlan) and "under torchrun" in str(e):
                text = str(e).replace("under torchrun", "on Ray")
                e.args = (f"{text} The ranks are counted from run(…, workers=, strategy=).",)
            report = describe_failure(self._rank, step, e)
            store_is_lost = isinstance(e, dist.DistNetworkError)  # it has died with rank 0
            return "failed", replace(report, peer_lost=report.peer_lost or store_is_lost)
        finally:
            atexit._run_exitfuncs()  # loggers write their last lines there, and this process ends by a kill
            gc.collect()  # closes the files that a script has left open

    def is_missed(self) -> bool:
        """Return whether other ranks are waiting for this one, because they have joined more often than it has."""
        assert self._store is not None
        joins = [count_arrivals(self._store, rank) for rank in range(self._size)]
        return joins[self._rank] < max(joins)


def _run_target(target: Any, args: Sequence[Any]) -> Any:
    try:
        if callable(target):
            return target(*args)
        check_script(Path(target))
        sys.argv = [os.fspath(target), *map(str, args)]  # Ray has started this Python, which ends with the script
        sys.path.insert(0, str(Path(target).resolve().parent))
        runpy.run_path(os.path.abspath(target), run_name="__main__")
    except SystemExit as e:  # a server leaves `mh.join` this way, too
        if e.code:
            raise
        return None
