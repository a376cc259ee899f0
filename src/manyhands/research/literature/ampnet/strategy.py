"""AMPNet as a strategy: its options and their validation.

A. L. Gaunt, M. A. Johnson, M. Riechert, D. Tarlow, R. Tomioka, D. Vytiniotis, S. Webster (2017), AMPNet: asynchronous
model-parallel training for dynamic neural networks, arXiv 1705.09786.

It is outside ``strategies`` because the update is part of the partition: a node updates once it has enough gradients.

More active keys make staler gradients, which need a smaller learning rate. A perceptron of 50 hidden neurons on MNIST,
with instances of ten samples, reaches an accuracy of 0.87 after 4,000 samples with one key at a rate of 0.3. With four
keys it falls to 0.75 or less there, and reaches 0.86 at a rate of 0.1.
"""

from dataclasses import dataclass
from typing import ClassVar

from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.registry import Reference
from manyhands.communication import get_transport
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Exchange, Partners, PlanContext
from manyhands.parallel.partitions.common.self_updating import SelfUpdatingStrategy


@dataclass(frozen=True)
class AMPNet(SelfUpdatingStrategy):
    """Instances pass through a graph of nodes on the ranks of the mesh's pipeline axis; nodes update by themselves.

    - ``max_active_keys``: how many instances may be in flight at once.
    - ``min_update_frequency``: how many gradients a node accumulates before it updates with their mean.
    - ``samples``: the number of samples in an instance.

    A step passes one batch through the graph.

    *Guarantee*: with ``max_active_keys=1, min_update_frequency=1`` it is SGD over the instances one after the other,
    bit for bit; else no gradient is staler than ``max_active_keys`` updates of its node. *Approximation*: gradients of
    the same batch are computed with different parameters, and a race decides with which.

    Sends activations and gradients along the edges between ranks; how many depends on the data. Counted as ``cut``.
    """

    max_active_keys: int = 4
    min_update_frequency: int = 1
    samples: int = 1

    name: ClassVar[str] = "ampnet"
    paper: ClassVar[Reference] = Reference(
        "A. L. Gaunt, M. A. Johnson, M. Riechert, D. Tarlow, R. Tomioka, D. Vytiniotis, S. Webster",
        "AMPNet: asynchronous model-parallel training for dynamic neural networks",
        2017,
        "arXiv 1705.09786",
        survey="V-C",
    )
    exchange: ClassVar[Exchange] = Exchange(Partners.NODES)
    cut: ClassVar[str] = "manyhands.research.literature.ampnet.cut:AMPNetCut"
    gpu_unsupported_reason: ClassVar[str] = "its nodes pack and route their messages in host memory."
    single_worker_matches_optimizer: ClassVar[bool] = False
    divergence_hint: ClassVar[str] = "with ampnet, a smaller max_active_keys="

    def problems(self, setting: PlanContext) -> list[Problem]:
        """Return the plan's problems: options out of range, data-parallel replicas, NCCL, and gradient clipping."""
        problems = [
            Problem(f"ampnet({name}={value!r})", f"{name} must be a positive integer.", f"E.g. {name}=4.")
            for name in ("max_active_keys", "min_update_frequency", "samples")
            if not is_int_at_least(value := getattr(self, name), 1)
        ]
        if setting.workers > 1:
            problems.append(
                Problem(
                    f"ampnet on {setting.workers} replicas",
                    "it trains one model, whose nodes are divided among the ranks, and has no replicas to average.",
                    f"Use mesh=pipeline={setting.workers} (--mesh pipeline={setting.workers}), or workers=1.",
                )
            )
        if not get_transport(setting.transport).supports_recv_from_any:
            problems.append(
                Problem(
                    f"ampnet over {setting.transport}",
                    "a worker must receive messages from any rank, and this transport only receives from a named one.",
                    "Use transport=shared, threads, gloo or mpi with device=cpu.",
                )
            )
        if setting.clip:
            problems.append(
                Problem(
                    "clip with ampnet",
                    "each node updates its own parameters, so the norm of the whole gradient is never known.",
                    "Leave clip out, or use another strategy.",
                )
            )
        return problems
