"""PipeDream's partition: stages that update after every micro-batch. See `strategy` for the rule and the paper."""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import cast

from torch import nn

from manyhands.communication.counting import compute_reference_bytes
from manyhands.parallel.partitions.cut import RankOutline, ReplicaFactory, Workload
from manyhands.parallel.partitions.pipeline.asynchronous.strategy import PipeDream
from manyhands.parallel.partitions.pipeline.asynchronous.weight_stashing import StashingReplica
from manyhands.parallel.partitions.pipeline.cut import PipelineCut
from manyhands.parallel.partitions.pipeline.options import PipelineOptions, parse_pipeline_options
from manyhands.parallel.partitions.pipeline.scheduling.pipedream import compute_stage_versions


@dataclass(frozen=True)
class PipeDreamCut(PipelineCut):
    """A pipeline in PipeDream's order, whose stages keep the versions of their parameters that are in use."""

    @property
    def strategy(self) -> PipeDream:
        """The plan's strategy, to which this partition belongs."""
        return cast(PipeDream, self.asked.strategy)

    @property
    def pipeline_options(self) -> PipelineOptions:
        return parse_pipeline_options(self.asked.pipeline, self.strategy)

    @property
    def supports_engine(self) -> bool:
        """Always False: the native engine reads weights from fixed addresses, so it cannot use stashed versions."""
        return False

    @property
    def replica_factory(self) -> ReplicaFactory:
        return functools.partial(StashingReplica, strategy=self.strategy)

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        resolved = super().fit(model, workload, notes)
        if self.asked.mesh["pipeline"] == 1:
            notes.append(
                "pipedream without a pipeline axis: with one stage, this is plain synchronous training with an update "
                "for every micro-batch. For a pipeline, use e.g. mesh=pipeline=2 (--mesh pipeline=2)"
            )
        return resolved

    def count_stashed_versions(self, stage: int) -> int:
        return len(
            compute_stage_versions(self.schedule, stage, vertical_sync=self.strategy.vertical_sync).stashed_until
        )

    def outline_ranks(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[RankOutline]:
        """Yield each rank's model part and traffic, including the all-reduce of every micro-batch's gradients."""
        updates = min(self.micro_batches, self.replica_batch_size(workload))
        for outline in super().outline_ranks(model, workload, ranks):
            trainable_B = sum(p.nbytes for p in outline.model.parameters() if p.requires_grad)
            averaged_B = updates * compute_reference_bytes("all_reduce", trainable_B, self.asked.mesh["data"])
            yield outline._replace(sent_B=outline.sent_B + averaged_B)
