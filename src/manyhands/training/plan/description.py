"""The `Plan`: how the work is split, which is everything except task and hardware. `validation` checks it.

It combines a `Strategy` from ``strategies``, a `Cut` from ``partitions`` and a transport from ``communication``.
"""

import dataclasses
from dataclasses import dataclass
from typing import Any

from manyhands._internal.factories import build_from_spec
from manyhands._internal.grammar import check_length
from manyhands._internal.registry import Registry
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.communication.topology import Mesh, parse_mesh
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Strategy
from manyhands.parallel.partitions import cut_strategies
from manyhands.parallel.strategies import strategies


def parse_strategy(value: str | Strategy) -> Strategy:
    """Parse a strategy from its text; `str` of the result parses back to an equal one."""
    if isinstance(value, Strategy):  # called many times for each plan of a search or study
        return value
    registry = Registry("strategy", {**strategies, **cut_strategies})
    return build_from_spec("strategy", value, registry, Strategy, "synchronous")  # type: ignore[type-abstract]


@dataclass(frozen=True)
class Plan:
    """How training is parallelized: the strategy, the number and mesh of workers, the transport and related options.

        Plan(strategy="synchronous", workers=2)

    strategy       when workers synchronize parameters: text such as ``local(every=16)``, or an object (`strategies`)
    mesh           named axes over the workers, e.g. ``data=2,tensor=2``; by default all workers lie along ``data``
    compress       what is sent instead of dense vectors (`communication.compression`); sets the option of that name of
                   any strategy that has one
    tensor         which modules are split along the mesh's tensor axis (`partitions.tensor.rules`), or a scheme that
                   splits the network (`partitions.tensor.schemes`)
    pipeline       the schedule of the mesh's pipeline axis, and where stages begin (`partitions.pipeline.options`)
    shard          what is sharded among the workers (ZeRO stage): 1 optimizer state, 2 gradients too, 3
                   parameters too (`partitions.sharded`)
    micro_batches  number of passes over a worker's share, whose gradients are added (gradient accumulation, bunch
                   mode); by default 1, in a pipeline 4 per stage, and for an ``hf:`` model as many as keep the
                   activations of a pass within 1 GB (`api.plans.pass_size`)
    recompute      a pipeline stage, or each layer of an unpartitioned ``hf:`` model, computes its activations again
                   before a backward pass; such a model does so by itself where the memory requires it
    buffers        how to combine buffers that every worker changes by itself (`strategies.common.buffers`)
    workers        by default as many as the launcher started or the mesh has, else one per GPU, or as many as suit
                   cores, batch, memory and model (`plan.placement`). Servers, which some strategies need where
                   no memory is shared, are extra ranks and not counted
    threads        per worker; 0 means cores / workers
    allocator      ``tuned`` keeps freed memory while the run lasts, ``plain`` leaves glibc's malloc as it is
    timeout_s      the deadline of every wait for another worker
    engine         how each worker computes its gradients (`manyhands.engine`): ``eager`` is plain torch, ``auto`` is
                   ``native`` for float32 models on a CPU
    fetchers       processes that fetch and collate samples for each worker while it computes: 0 fetches within the
                   step, ``auto`` starts some where fetching takes long
    shares         how workers divide a batch: ``equal``, proportions such as ``"2,1"``, or ``auto``, by their speed as
                   it is measured during the run; ``hosts`` does that only between hosts that differ clearly
    batch_norm     whose samples BatchNorm sees in training: those of the ``worker``, or the ``global`` batch as in one
                   process; ``auto`` is ``global`` if the rest of the plan allows it

    **Shares** work with ``synchronous``, ``replica_average``, ``backup_workers``, ``local``, ``diloco`` and ``ssp``,
    without sign votes, robust aggregation or a partitioned model. ``auto`` starts equal, also after a resume; streams,
    GPUs and simulated stragglers reject it. ``hosts`` stays equal with GPUs, BatchNorm or ready-made batches.

    **Engines.** On a CPU, ``auto`` is ``eager`` for other dtypes than float32, for compiled or scripted modules, in
    simulations, and without the C++ library. On a GPU it is ``graph`` with ``MANYHANDS_GRAPHS=1``, and else ``eager``.
    ``graph`` is the engine of `accelerate`: your Python runs in every step, and torch computes what no graph can hold.

    **On GPUs**, point-to-point messages (pipelines, gossip) go through the host over gloo. Tensor data within a quarter
    of the free memory stays on the GPU; other batches are pinned and prefetched. Plain ``synchronous`` steps with SGD,
    Adam or AdamW (fused) wait only for their exchange: losses are read twice a second, and non-finite steps are still
    skipped and reported. Other optimizers and strategies, partitions, ``on_step``, traces and custom losses may
    synchronize in every step. cuDNN may copy an RNN's weights in each call, since all parameters share a buffer;
    ``flatten_parameters()`` does not help.

    **If a worker is killed**, the others continue if manyhands started them on ``shared`` or ``gloo``, under:

    - ``asynchronous``, ``downpour`` and ``ssp``;
    - ``gossip`` and ``push_sum``, unless the graph is ``torus`` or ``matching`` or has a ``degree``;
    - ``local`` and ``diloco``, unless they stream or exchange in every step;
    - ``hogwild`` and ``asynchronous_gossip``, on ``shared`` only.

    The batch is split again at the next evaluation, checkpoint or end. The run still ends if worker 0 or a server dies,
    or any worker during a barrier or an average, as in ``hogwild``'s first step. On an incomplete ``gossip`` or
    ``push_sum`` graph, only ``timeout_s`` detects a worker that dies while a non-finite loss is being announced.

    **Under a launcher**, parameter servers over gloo take the last ranks. Ranks split their host's cores, and all use
    the smallest share. Gloo uses the address of the host's name or, if that is loopback, the route to the others. Ranks
    reconnect after torchrun's restarts. Slurm's rendezvous is on the first node, or at ``MASTER_ADDR`` and
    ``MASTER_PORT``; a command inside ``srun --pty bash`` starts its own workers. ``transport="mpi"`` needs srun's
    ``--mpi=pmi2`` for MPICH, or ``--mpi=pmix`` for Open MPI. Without a launcher, MPI workers stay on this host, even
    inside an allocation, and Open MPI is set to allow root and oversubscription. Start-up may take 120 s.
    """

    strategy: Strategy | str = "synchronous"
    mesh: Mesh | str | None = None
    compress: str | None = None
    tensor: str | None = None
    pipeline: str | None = None
    shard: int | None = None
    micro_batches: int | None = None
    recompute: bool = False
    buffers: str = "auto"
    precision: str = "float32"
    workers: int | None = None
    threads: int = 0
    transport: str = "auto"
    device: str = "auto"
    allocator: str = "tuned"
    timeout_s: float = 60.0
    engine: str = "auto"
    fetchers: int | str = "auto"
    shares: str | list[float] | tuple[float, ...] = "equal"
    batch_norm: str = "worker"

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if isinstance(value, str):
                check_length(value, kind=name)
            elif name in ("tensor", "pipeline") and value is not None:
                raise BadInput(f"{name}={value!r}: it must be text. Quote it, or leave it out.")
        object.__setattr__(self, "strategy", parse_strategy(self.strategy))
        if self.compress is not None and self.compress != "auto":
            object.__setattr__(self, "compress", str(parse_compressor(self.compress)))
        if isinstance(self.shares, list | tuple):
            object.__setattr__(self, "shares", ",".join(map(str, self.shares)))
        if isinstance(self.mesh, str):
            try:
                object.__setattr__(self, "mesh", parse_mesh(self.mesh))
            except ValueError:
                raise BadInput(f"mesh {self.mesh!r}: the form is axis=extent,axis=extent, e.g. data=2.") from None
        elif self.mesh is not None and not isinstance(self.mesh, Mesh):
            raise BadInput(
                f"mesh {self.mesh!r} is a {type(self.mesh).__name__}; it must be text such as 'data=2' or a Mesh, "
                "e.g. Mesh(data=2)."
            )

    def __eq__(self, other: object) -> bool:
        """Compare fields only, so that a resolved plan equals a requested one with the same fields."""
        return vars(self) == vars(other) if isinstance(other, Plan) else NotImplemented

    def __str__(self) -> str:
        changed = [
            f"{f.name}={getattr(self, f.name)}" for f in dataclasses.fields(self) if getattr(self, f.name) != f.default
        ]
        return f"plan({', '.join(changed)})"

    def as_table(self) -> dict[str, Any]:
        """Return the plan's fields as a TOML-serializable dict, with strategy and mesh as text."""
        table = {f.name: getattr(self, f.name) for f in dataclasses.fields(self)}
        table["strategy"] = str(self.strategy)
        if isinstance(self.mesh, Mesh):
            table["mesh"] = ",".join(f"{a}={n}" for a, n in self.mesh.axes)
        return {k: v for k, v in table.items() if v is not None}


@dataclass(frozen=True, kw_only=True, eq=False)
class ResolvedPlan(Plan):
    """A plan after `resolve`: fields that `Plan` accepts as text or None are objects or numbers here.

    ``compress``, ``engine`` and ``fetchers`` depend on the model or the data, and may stay ``auto`` until the API
    function has seen those. ``shares=auto`` stays, as the workers decide it.
    """

    strategy: Strategy
    mesh: Mesh
    workers: int
    micro_batches: int
