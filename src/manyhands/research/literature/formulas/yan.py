"""Predicts an epoch's time for model partitions × replicas × servers × threads on machines, and finds the best choice.

    machines      M = P·R + S         P partitions of the network, R replicas of it, S servers
    example       T_e = h·Σ_layers C_l/(P·rate(h)) + activations between partitions,   h threads a machine
    rate(h)       h·r/(1 + φ(h − 1))     φ: slowdown by another thread that uses the memory system
    exchange      every b examples a replica sends its gradients to the servers and gets weights, overlapped or not
    epoch         N/(R·h) examples in a row, each T_e

F. Yan, O. Ruwase, Y. He, T. Chilimbi 2015, "Performance Modeling and Scalability Optimization of Distributed Deep
Learning Systems", KDD, 1355-1364. The paper models what this file names: partitions, replicas, servers, threads with
their interference, weights that asynchronous replicas exchange with servers, and an optimizer over all of these. The
paper's body was not available; the formulas are derived here from those definitions, as the simplest ones with the same
limits (their error is unknown).
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from manyhands._internal.registry import Reference
from manyhands.errors import BadInput


@dataclass(frozen=True)
class YanLayer:
    """A layer's operations (forward and backward) and output bytes per example, and the bytes of its weights."""

    flops: float
    activation_B: float
    weight_B: float


@dataclass(frozen=True)
class YanMachine:
    """One of the cluster's identical machines."""

    flops_per_s: float  # of a single thread
    interference: float  # φ; 0: threads do not disturb each other
    threads: int  # at most
    network_Bps: float
    latency_s: float = 0.0


@dataclass(frozen=True)
class MachineAllocation:
    """An allocation of machines to model partitions, replicas and servers, and the threads on each."""

    partitions: int
    replicas: int
    servers: int
    threads: int

    @property
    def machines(self) -> int:
        """The number of machines used."""
        return self.partitions * self.replicas + self.servers


def machine_flops_per_s(machine: YanMachine, threads: int) -> float:
    """Return the operations per second of ``threads`` threads together on one machine."""
    return threads * machine.flops_per_s / (1 + machine.interference * (threads - 1))


def example_s(layers: Sequence[YanLayer], machine: YanMachine, config: MachineAllocation) -> float:
    """Return the seconds of forward and backward for one example, on one of a replica's concurrent threads."""
    compute_s = (
        math.fsum(x.flops for x in layers)
        / config.partitions
        / (machine_flops_per_s(machine, config.threads) / config.threads)
    )
    if config.partitions == 1:
        return compute_s
    # A unit has inputs on all partitions: each machine lacks (P−1)/P of every layer's activations, in both directions.
    remote_fraction = (config.partitions - 1) / config.partitions
    moved_B = 2 * remote_fraction * math.fsum(x.activation_B for x in layers[:-1])
    messages = 2 * (len(layers) - 1)
    return compute_s + moved_B * config.threads / machine.network_Bps + messages * machine.latency_s


def exchange_s(layers: Sequence[YanLayer], machine: YanMachine, config: MachineAllocation) -> float:
    """Return the seconds to push gradients and pull weights, limited by the busier of a worker and a server."""
    if config.servers == 0:
        return 0.0
    weight_B = math.fsum(x.weight_B for x in layers)
    busiest_B = max(weight_B / config.partitions, config.replicas * weight_B / config.servers)
    return 2 * (busiest_B / machine.network_Bps + machine.latency_s)


def epoch_s(
    layers: Sequence[YanLayer],
    machine: YanMachine,
    config: MachineAllocation,
    *,
    examples: int,
    batch: int,
    overlapped: bool = True,
) -> float:
    """Return the seconds until all replicas have processed ``examples``, each exchanging after every ``batch``.

    ``overlapped``: training continues during the exchange (asynchronous replicas), so only the slower of the two
    counts.
    """
    compute_s = batch / config.threads * example_s(layers, machine, config)
    exchanged_s = exchange_s(layers, machine, config)
    round_s = max(compute_s, exchanged_s) if overlapped else compute_s + exchanged_s
    return examples / (config.replicas * batch) * round_s


def iter_allocations(machines: int, threads: int) -> Iterator[MachineAllocation]:
    """Yield every allocation of at most the given machines to model partitions, replicas and parameter servers, with
    every thread count; a single replica needs no server.
    """
    for partitions in range(1, machines + 1):
        for replicas in range(1, machines // partitions + 1):
            left = machines - partitions * replicas
            servers = range(1, left + 1) if replicas > 1 else (0,)
            yield from (
                MachineAllocation(partitions, replicas, s, h)
                for s, h in itertools.product(servers, _thread_counts(threads))
            )


def find_best_allocation(
    layers: Sequence[YanLayer],
    machine: YanMachine,
    machines: int,
    *,
    examples: int,
    batch: int,
    memory_B: float = math.inf,
    overlapped: bool = True,
) -> MachineAllocation:
    """Find the machine allocation with the shortest epoch whose weight partitions fit into a machine's memory.

    More servers never slow it down, but leave fewer machines for replicas. So for given P and R, all remaining machines
    are servers, and only the number of threads is left to try.
    """
    weight_B = math.fsum(x.weight_B for x in layers)
    candidates = [
        MachineAllocation(p, r, machines - p * r if r > 1 else 0, h)
        for p in range(1, machines + 1)
        if weight_B / p <= memory_B
        for r in range(1, machines // p + 1)
        if r == 1 or machines > p * r
        for h in _thread_counts(machine.threads)
    ]
    if not candidates:
        raise BadInput(
            f"{weight_B:.3g} B of weights do not fit into {machines} machines of {memory_B:.3g} B; "
            f"{math.ceil(weight_B / memory_B)} would be enough."
        )
    return min(
        candidates, key=lambda c: epoch_s(layers, machine, c, examples=examples, batch=batch, overlapped=overlapped)
    )


def _thread_counts(threads: int) -> range:
    return range(1, threads + 1)


vars(epoch_s)["paper"] = Reference(
    "F. Yan, O. Ruwase, Y. He, T. Chilimbi",
    "Performance modeling and scalability optimization of distributed deep learning systems",
    2015,
    "KDD, 1355-1364",
)
