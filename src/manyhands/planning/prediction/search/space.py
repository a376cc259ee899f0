"""Lists the plans that a search looks at: a product of options, without duplicates.

    workers × threads × mesh × strategy × compressor × micro-batches × recompute

One worker trains alone whatever the strategy, so it gets one strategy and no compressor. Options that are left out have
defaults: partitioning meshes, compressors and micro-batches are then tried with the first strategy only, one of
them at a time. Options that are given are combined with everything; combinations that cannot work are rejected later.
"""

import dataclasses
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal import number_checks
from manyhands._internal.number_checks import check_integer, is_int_at_least
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.communication.topology import Mesh, parse_mesh
from manyhands.errors import BadInput, InvalidPlan, Problem
from manyhands.planning.cluster import Cluster
from manyhands.planning.simulation.scaling import list_doublings
from manyhands.training.plan import Plan
from manyhands.training.plan.description import parse_strategy

#: Strategies that trained as well as plain SGD with their defaults in the study `spectrum`, by how much they wait for.
STRATEGIES = ("synchronous", "synchronous(update='replicated')", "local", "ssp", "gossip")
COMPRESSORS = ("none", "bfloat16", "top_k", "powersgd")
MICRO_BATCHES = (1, 2, 4)
#: Sizes of the axes that partition the model.
MODEL_AXIS_SIZES = (2, 4, 8)
#: Nodes looked at if the cluster's size is unlimited.
DEFAULT_NODES = 8
_TOO_MANY_PLANS = (
    f"this search has more than {number_checks.MAX_PLANS:,} plans, which is the limit. Name fewer workers, strategies, "
    "compressors or meshes."
)


@dataclass(frozen=True)
class SearchSpace:
    """The values of each plan option that a search tries; None selects that option's default values.

    ``cores``: the machine's cores, which workers × threads must not exceed; None if each worker has its own device.
    ``base``: what all plans have in common.
    """

    workers: tuple[int, ...]
    cores: int | None = None
    threads: tuple[int, ...] | None = None
    strategies: tuple[str, ...] = STRATEGIES
    meshes: tuple[str, ...] | None = None
    compressors: tuple[str, ...] | None = None
    micro_batches: tuple[int, ...] | None = None
    recompute: tuple[bool, ...] = (False,)
    base: Plan = field(default_factory=Plan)

    def plans(self) -> Iterator[Plan]:
        """Yield every plan once, unresolved, as a user would specify it."""
        for workers in self.workers:
            for threads in self._list_threads(workers):
                for parts in self._iter_options(workers):
                    yield dataclasses.replace(self.base, workers=workers, threads=threads, **parts)

    def _list_threads(self, workers: int) -> Sequence[int]:
        """List the thread counts to try per worker: the requested ones that fit the cores, or by default 1 and the
        largest that fits.
        """
        if self.cores is None:
            return self.threads or (1,)
        if self.threads is None:
            return sorted({1, max(self.cores // workers, 1)})
        return [n for n in self.threads if n * workers <= self.cores] or [min(self.threads)]

    def _iter_options(self, workers: int) -> Iterator[dict[str, Any]]:
        alone = workers == 1
        for i, strategy in enumerate(self.strategies[:1] if alone else self.strategies):
            for mesh in self._list_meshes(workers, first=i == 0):
                cut = mesh is not None and mesh["data"] != workers
                first = i == 0 and not cut
                for compress in ("none",) if alone else self.compressors or (COMPRESSORS if first else ("none",)):
                    plain = first and compress == "none"
                    for micro in self.micro_batches or (MICRO_BATCHES if plain else (None,)):
                        for recompute in self.recompute if mesh is not None and mesh["pipeline"] > 1 else (False,):
                            yield {
                                "strategy": strategy,
                                "mesh": mesh,
                                "compress": None if compress == "none" else compress,
                                "micro_batches": micro,
                                "recompute": recompute,
                            }

    def _list_meshes(self, workers: int, *, first: bool) -> list[Mesh | None]:
        """List the meshes for ``workers``; None stands for pure data parallelism."""
        if self.meshes is None:
            cuts = (
                [(axis, n) for axis in ("tensor", "pipeline") for n in MODEL_AXIS_SIZES if workers % n == 0]
                if first
                else []
            )
            return [None, *(Mesh([("data", workers // n), (axis, n)]) for axis, n in cuts)]
        meshes = [_parse_mesh_option(text) for text in self.meshes]
        complete = [
            Mesh([("data", workers // mesh.size), *mesh.axes]) if "data" not in mesh else mesh
            for mesh in meshes
            if workers % mesh.size == 0
        ]
        return [mesh for mesh in complete if mesh.size == workers]


def parse_search_lists(**options: Any) -> dict[str, Any]:
    """Validate a search's option lists and convert them for `SearchSpace`; `InvalidPlan` lists all problems."""
    readers: dict[str, tuple[Callable[[Any], Any], str]] = {
        "strategies": (parse_strategy, "E.g. local(every=8)."),
        "compressors": (parse_compressor, "E.g. top_k."),
        "meshes": (_parse_mesh_option, "E.g. data, or tensor=2."),
    }
    maxima = {
        "workers": number_checks.MAX_WORKERS,
        "threads": number_checks.MAX_THREADS,
        "micro_batches": number_checks.MAX_MICRO_BATCHES,
    }
    problems: list[Problem] = []
    lists: dict[str, Any] = {}
    combinations = 1
    for name in ("workers", "threads", "micro_batches", *readers, "recompute"):
        if (option := options.get(name)) is None:
            continue
        is_list = isinstance(option, list | tuple | set | range | frozenset)
        values = list(itertools.islice(option, number_checks.MAX_PLANS + 1)) if is_list else [option]
        combinations *= max(len(values), 1)
        if combinations > number_checks.MAX_PLANS:
            raise BadInput(_TOO_MANY_PLANS)
        if not values:
            hint = f"Or leave {name} out for the default."
            problems.append(Problem(f"{name} is empty", "give at least one value.", hint))
        if name in readers:
            values = [_normalize_option(value, *readers[name], problems) for value in values]
        elif name == "recompute":
            values = list(map(bool, values))
        else:
            for value in dict.fromkeys(values):
                if not is_int_at_least(value, 1):
                    problems.append(Problem(f"{name}={value!r}", "it is a whole number from 1.", f"E.g. {name}=1,2."))
                else:
                    check_integer(name, value, at_most=maxima[name])
        lists[name] = tuple(dict.fromkeys(values))
    if problems:
        raise InvalidPlan(problems)
    return lists


def _parse_mesh_option(text: Any) -> Mesh:
    """Parse a mesh; workers not covered by its axes are replicas, and ``data`` alone means pure data parallelism."""
    if text == "data":
        return Mesh()
    try:
        return text if isinstance(text, Mesh) else parse_mesh(text)
    except ValueError, AttributeError:
        raise BadInput(f"mesh {text!r}: the form is axis=extent,axis=extent, e.g. tensor=2.") from None


def _normalize_option(value: Any, read: Callable[[Any], Any], cure: str, problems: list[Problem]) -> str:
    try:
        parsed = read(value)
    except BadInput as e:
        problems.append(Problem(str(value), str(e), cure))
        return str(value)
    if isinstance(parsed, Mesh):
        return ",".join(f"{axis}={n}" for axis, n in parsed.axes) or "data"
    return str(parsed)


def list_plans(
    lists: dict[str, Any], cluster: Cluster, *, here: bool, cores: int, most: int, base: Plan, limit: int
) -> list[Plan]:
    """List a search's candidate plans for this machine or a cluster; raise `BadInput` if there are none or too many.

    By default there are as many workers as cores or devices (on `DEFAULT_NODES` nodes if the cluster's size is
    unlimited), but at most ``most``, the samples of a batch.
    """
    available = cores if here else cluster.devices or DEFAULT_NODES * cluster.devices_per_node
    if cluster.hosts:  # one worker, and whole hosts
        counts = {1, *itertools.accumulate(cluster.workers_by_host.values())}
        defaults = {"workers": tuple(sorted(n for n in counts if n <= most)), "threads": (cluster.threads_per_worker,)}
        lists = defaults | lists
    lists = {"workers": list_doublings(1, max(min(available, most), 1))} | lists
    space = SearchSpace(**lists, cores=cores if here else None, base=base)
    plans = list(itertools.islice(space.plans(), min(limit, number_checks.MAX_PLANS) + 1))
    workers = ",".join(map(str, space.workers))
    if not plans:
        raise BadInput(
            f"a search of meshes {'; '.join(space.meshes or ())} with workers {workers}: no mesh fits "
            "any of them. Use workers that are multiples of the meshes' sizes, or leave one of the two out."
        )
    if len(plans) > min(limit, number_checks.MAX_PLANS):
        count = sum(1 for _ in itertools.islice(space.plans(), number_checks.MAX_PLANS + 1))
        if count > number_checks.MAX_PLANS:
            raise BadInput(_TOO_MANY_PLANS)
        raise BadInput(
            f"this search has {count:,} plans for workers {workers}, and limit={limit}. Name fewer "
            f"workers, strategies, compressors or meshes, or raise the limit: limit={count} (--limit {count})."
        )
    return plans
