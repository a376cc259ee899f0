"""Partitions an AMPNet graph: each node is on one rank of the pipeline axis and updates its own parameters."""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import cast

import torch
from torch import nn

from manyhands._internal.probe import copy_model
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, Problem
from manyhands.parallel.interfaces import PlanContext, slice_samples
from manyhands.parallel.partitions.cut import Cut, LocalPartition, RankOutline, Workload
from manyhands.research.literature.ampnet.graph import Graph, check_batch_norm_instances, to_graph
from manyhands.research.literature.ampnet.placement import build_and_place_graph, measure_instance_traffic_B
from manyhands.research.literature.ampnet.replica import GraphReplica, keep_nodes
from manyhands.research.literature.ampnet.strategy import AMPNet

#: If each sample has its own graph, the traffic of this many samples is measured, and that of the others estimated.
MAX_MEASURED_SAMPLES = 64


@dataclass(frozen=True)
class AMPNetCut(Cut):
    """Places the nodes of an AMPNet graph on different ranks, which exchange messages without a fixed schedule."""

    @property
    def strategy(self) -> AMPNet:
        """The plan's strategy, to which this partition belongs."""
        return cast(AMPNet, self.asked.strategy)

    @property
    def ranks(self) -> int:
        """The number of ranks that own nodes."""
        return self.asked.mesh["pipeline"]

    def find_problems(self, setting: PlanContext) -> list[Problem]:
        """Return the plan's problems, including pipeline schedules, micro-batches, recomputation and a tensor axis."""
        options = self.asked
        problems = super().find_problems(setting)
        for name, value in (
            ("pipeline", options.pipeline),
            ("recompute", options.recompute),
            ("micro_batches", None if options.micro_batches == 1 else options.micro_batches),
        ):
            if value:
                problems.append(
                    Problem(
                        f"{name}={value!r} with {self.strategy}",
                        "nodes process messages as they arrive, so there is no schedule of micro-batches.",
                        f"Leave {name} out; ampnet's samples= sets how many samples go together.",
                    )
                )
        if options.mesh["tensor"] > 1:
            problems.append(
                Problem(
                    f"tensor={options.mesh['tensor']} with {self.strategy}",
                    "ampnet does not divide a node among ranks.",
                    f"Use mesh=pipeline={options.mesh['tensor']} (--mesh pipeline={options.mesh['tensor']}).",
                )
            )
        return problems

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        if workload.loss is None:
            raise BadInput(
                "ampnet with loss=None: the graph ends in a loss node, which needs a loss. Give the loss to the task."
            )
        graph, place = build_and_place_graph(model, self.strategy, self.ranks, workload.sample[0])
        check_batch_norm_instances(graph, self.strategy.samples, workload.batch_sizes())
        nodes = [", ".join(name for name, owner in place.items() if owner == rank) for rank in range(self.ranks)]
        notes.append("; ".join(f"nodes of worker {rank}: {names}" for rank, names in enumerate(nodes)))
        return {}

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        """Keep this rank's nodes, in a placement that rank 0 computes and broadcasts."""
        group = comm.get_axis_group(frozenset({"pipeline"}))
        graph = to_graph(model)
        ranks = torch.zeros(len(graph.nodes), dtype=torch.int64)
        if comm.rank == 0:
            place = build_and_place_graph(model, self.strategy, group.size, workload.sample[0])[1]
            ranks = torch.tensor([place[name] for name in graph.nodes])
        with comm.count_as("control"):
            comm.broadcast(ranks).wait()
        return self._keep_local_nodes(model, graph, dict(zip(graph.nodes, ranks.tolist(), strict=True)), group.rank)

    def _keep_local_nodes(self, model: nn.Module, graph: Graph, place: dict[str, int], rank: int) -> LocalPartition:
        keep_nodes(model, graph, place, rank)
        replica = functools.partial(GraphReplica, graph=graph, place=place, strategy=self.strategy)
        return LocalPartition(replica, nodes=tuple(name for name, owner in place.items() if owner == rank))

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        """Return the whole model, since the memory prediction treats all nodes as one stage."""
        return [model]

    def outline_ranks(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[RankOutline]:
        """Yield each rank's nodes and traffic; if each sample has its own graph, extrapolate from the first samples."""
        rows = self.replica_batch_size(workload)
        inputs = workload.inputs(rows)
        graph, place = build_and_place_graph(model, self.strategy, self.ranks, slice_samples(inputs, 0, 1))
        measured = rows if graph.batched else min(rows, MAX_MEASURED_SAMPLES)
        bounds = [(0, measured)] if graph.batched else [(i, i + 1) for i in range(measured)]
        by_sample = [
            measure_instance_traffic_B(graph, place, self.ranks, slice_samples(inputs, lo, hi)) for lo, hi in bounds
        ]
        for rank in ranks:
            copied = copy_model(model)
            division = self._keep_local_nodes(copied, to_graph(copied), place, rank)
            yield RankOutline(rank, copied, division, sum(sent[rank] for sent in by_sample) * rows // measured)
