"""Profiles one rank of a pipeline alone, by replacing its neighbors with examples of the tensors they would send.

Inputs are what the stage before computes for a micro-batch, prepared beforehand; returned gradients are ones; what the
rank sends is copied, as into a slot. So a rank runs its own row of the schedule as fast as it can. Each action is timed
from the end of the previous one to its own end, including its hand-over and all Python overhead. What follows a batch's
last action (for PipeDream, its update) is the action `END_ACTION`. From these times,
`partitions.pipeline.scheduling.schedule.compute_makespan` computes the time of a step, with its waiting.
"""

import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.parallel.interfaces import slice_samples
from manyhands.parallel.partitions.pipeline.runtime import Pipeline
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction, PipelineSchedule
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, ReplayStage
from manyhands.parallel.partitions.pipeline.stage_p2p import StageOutputSpec, StageTensorSpec
from manyhands.planning.simulation.mirror import MirrorOverhead

#: The kind of action for what a rank does after its row's last hand-over; it counts for that action's stage.
END_ACTION = "end"

#: A stage's output tensors, and whether it returned a single tensor instead of a tuple.
StageOutputs = tuple[list[Tensor], bool]


class MockHandover:
    """A mock `StageChannel` that lets one rank run without neighbors, and times each kind of action of each stage.

    A recomputed forward counts as part of its backward. The exchanges inside a partitioned stage are excluded:
    ``mirrored`` holds the time that the mirror communicator has spent on them so far.
    """

    def __init__(
        self, schedule: PipelineSchedule, examples: dict[tuple[int, int], StageOutputs], mirrored: MirrorOverhead
    ) -> None:
        self._schedule = schedule
        self._examples = examples
        self._mirrored = mirrored
        self._rank_of = schedule.stage_rank
        self._passed_on: dict[tuple[int, int], list[Tensor]] = {}
        self._awaited: dict[tuple[int, int], list[tuple[StageTensorSpec, torch.device]]] = {}
        self._slots: dict[tuple[int, torch.Size], Tensor] = {}
        #: Bytes that a micro-batch sends over the boundary after each stage of this rank.
        self.sent_B: dict[int, int] = {}
        #: Seconds of all actions so far.
        self.spent_s = 0.0
        self._seconds: dict[tuple[str, int], list[float]] = defaultdict(list)
        self._action = ("F", 0)
        self._action_began = self._mirrored_s = 0.0  # when the current action began, and the mirrors' time until then

    def note_action(self, action: PipelineAction, began: float, ended: float) -> None:
        """Record which pipeline action has just been computed. `Pipeline.on_action` calls this before the results are
        sent.
        """
        self._action = action.kind, action.stage

    def begin(self, schedule: PipelineSchedule) -> None:
        """Start timing a batch."""
        self._action_began, self._mirrored_s = time.perf_counter(), self._mirrored.here_s

    def post_progress(self, actions: int) -> None:
        """Record the duration of the pipeline action that has just ended, and start timing the next one."""
        since = self._action_began
        mirrored_s = self._mirrored_s
        self.begin(self._schedule)
        took_s = self._action_began - since - (self._mirrored_s - mirrored_s)
        self._seconds[self._action].append(took_s)
        self.spent_s += took_s

    def finish(self, samples: int) -> None:
        """Record the time spent after the batch's last pipeline action, under the kind `END_ACTION`."""
        self._action = END_ACTION, self._action[1]
        self.post_progress(0)

    def clear(self) -> None:
        """Discard the durations of the pipeline actions recorded so far."""
        self._seconds.clear()

    def compute_medians(self) -> list[list[Any]]:
        """Return ``[kind, stage, median seconds]`` for each kind of action of each stage."""
        return [[*action, statistics.median(seconds)] for action, seconds in self._seconds.items()]

    def send(self, stage: int, i: int, samples: int, tensors: Sequence[Tensor], form: StageOutputSpec) -> None:
        """Pass tensors to the next stage if it is on this rank; otherwise copy them, as a real send would."""
        self._awaited[stage, i] = [
            (spec, t.device) for spec, t in zip(form.tensors, tensors, strict=True) if spec.needs_gradient
        ]
        # The last batch of an epoch may be short; the size of a whole one counts.
        self.sent_B[stage] = max(sum(t.nbytes for t in tensors), self.sent_B.get(stage, 0))
        if self._rank_of(stage + 1) == self._rank_of(stage):
            self._passed_on[stage, i] = [t.detach() for t in tensors]
        else:
            self._copy_to_slot(stage, tensors)

    def receive(self, stage: int, i: int, samples: int) -> tuple[list[Tensor], StageOutputSpec]:
        """Return the output of the previous stage if it is on this rank, otherwise the prepared example."""
        passed_on = self._passed_on.pop((stage - 1, i), None)
        tensors, alone = self._get_example(stage - 1, samples)
        inputs = tensors if passed_on is None else passed_on
        leaves = [t.detach().requires_grad_(like.requires_grad) for t, like in zip(inputs, tensors, strict=True)]
        return leaves, StageOutputSpec.from_tensors(leaves, [t.requires_grad for t in leaves], alone=alone)

    def send_gradients(self, stage: int, i: int, samples: int, gradients: Sequence[Any], form: StageOutputSpec) -> None:
        """Copy gradients that are meant for another rank, as a real send would."""
        if self._rank_of(stage - 1) != self._rank_of(stage):
            self._copy_to_slot(stage - 1, [g for g in gradients if g is not None])

    def _copy_to_slot(self, boundary: int, tensors: Sequence[Tensor]) -> None:
        for t in tensors:
            slot = self._slots.get((boundary, t.shape))
            if slot is None:
                slot = self._slots[boundary, t.shape] = torch.empty_like(t, requires_grad=False)
            slot.copy_(t.detach())

    def receive_gradients(self, stage: int, i: int, samples: int) -> list[Tensor]:
        """Return all-ones gradients in the shapes of the stage's outputs that need one."""
        return [torch.ones(t.shape, dtype=t.dtype, device=device) for t, device in self._awaited.pop((stage, i))]

    def _get_example(self, boundary: int, samples: int) -> StageOutputs:
        """Return a stage's example output for a micro-batch size; for a short last batch, the first rows of a larger
        one.
        """
        try:
            return self._examples[boundary, samples]
        except KeyError:
            most = max(n for b, n in self._examples if b == boundary)
            tensors, alone = self._examples[boundary, most]
            return [slice_samples(t, 0, samples) for t in tensors], alone


def mock_neighbors(
    pipeline: Pipeline,
    stages: Sequence[nn.Module],
    inputs: Any,
    count: int,
    *,
    mirrored: MirrorOverhead,
    target: Any = None,
) -> MockHandover:
    """Make ``pipeline`` run without neighbors, by installing a `MockHandover`.

    ``stages``: all stages of a separate copy of the model; ``inputs``, ``target``: a batch of ``count`` samples.
    Stages that replay the model's forward read the batch too, so they get this one in every step.
    """
    schedule = pipeline.schedule
    m = schedule.micro_batches
    sizes = {(k + 1) * count // m - k * count // m for k in range(m)} - {0}
    examples: dict[tuple[int, int], StageOutputs] = {}
    for samples in sizes:
        outputs = slice_samples(inputs, 0, samples)
        if isinstance(stages[0], ReplayStage):
            outputs = Handover.unpack(stages[0].get_arguments(outputs, slice_samples(target, 0, samples)), ())
        for s, stage in enumerate(stages[:-1]):
            # Cloned, because the next stage may overwrite its inputs.
            outputs = stage(tree_map_only(Tensor, Tensor.clone, outputs))
            outputs = tree_map_only(Tensor, lambda x: x.detach().requires_grad_(x.requires_grad), outputs)
            sent: Any = outputs.pack(None) if isinstance(outputs, Handover) else outputs
            alone = isinstance(sent, Tensor)
            examples[s, samples] = ([sent] if alone else list(sent)), alone
    if isinstance(stages[0], ReplayStage):
        run = pipeline.run
        vars(pipeline)["run"] = lambda *_: run(inputs, target, count)
    handover = MockHandover(schedule, examples, mirrored)
    pipeline.channel = handover  # type: ignore[assignment]
    pipeline.on_action = handover.note_action
    return handover
