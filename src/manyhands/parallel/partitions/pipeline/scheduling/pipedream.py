"""PipeDream's order: 1F1B in which every stage updates after each mini-batch's backward.

D. Narayanan, A. Harlap, A. Phanishayee and others (2019), PipeDream: generalized pipeline parallelism for DNN training,
SOSP, arXiv 1806.03377, section 3.

    in flight   d mini-batches, by default p: as many as there are stages
    bubble      only while the pipeline fills and drains
    staleness   min(p − 1 − k, d − 1) updates at stage k: updates by earlier mini-batches that a forward lacks
    versions    min(p − k, d) of the weights at stage k: a backward uses the version of its forward (stashing)

With *vertical sync* a mini-batch uses at every stage the version that it used at the first one: staleness d − 1
everywhere, and d versions. `asynchronous.strategy` trains in this order.
"""

from typing import NamedTuple

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.scheduling.one_f_one_b import build_1f1b_actions
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule, make_schedule, validate_sizes


def pipedream(ranks: int, micro_batches: int, *, in_flight: int | None = None) -> PipelineSchedule:
    """Build PipeDream's schedule for ``micro_batches`` mini-batches, each with its own update.

    ``in_flight``: how many are in flight at once, from 1 (one after the other) to the number of stages.
    """
    validate_sizes("pipedream", ranks, micro_batches)
    if in_flight is None:
        in_flight = ranks
    check_integer("pipeline schedule pipedream: in_flight", in_flight)
    if in_flight > ranks:
        raise BadInput(
            f"pipedream with in_flight={in_flight} on {ranks} stages: {ranks} micro-batches in flight keep all stages "
            f"busy, and more would only add staleness. Use in_flight={ranks} at most, or leave it out."
        )
    rows = [
        build_1f1b_actions(k, min(ranks - 1 - k, in_flight - 1, micro_batches), micro_batches) for k in range(ranks)
    ]
    return make_schedule(rows)


def compute_weight_versions(schedule: PipelineSchedule, *, vertical_sync: bool = False) -> dict[tuple[int, int], int]:
    """Map each (stage, mini-batch) pair to its weight version: the number of the stage's updates in those weights."""
    result = {}
    for row in schedule.rows:
        updates = 0
        for a in row:
            if a.kind == "F":
                result[a.stage, a.micro_batch] = updates
            else:
                updates += a.kind == "B"
    if vertical_sync:
        return {(stage, i): result[0, i] for stage, i in result}
    return result


class StageVersions(NamedTuple):
    """The weight versions that one PipeDream stage uses in a batch, and how long it must keep the old ones."""

    #: Mini-batch → the version it uses.
    by_micro_batch: dict[int, int]
    #: Version that is still needed after the next update → the mini-batch that uses it last.
    stashed_until: dict[int, int]


def compute_stage_versions(schedule: PipelineSchedule, stage: int, *, vertical_sync: bool = False) -> StageVersions:
    """Return the weight versions that a stage uses and must stash, given backwards in the order of the forwards."""
    all_versions = compute_weight_versions(schedule, vertical_sync=vertical_sync)
    order = [a.micro_batch for a in schedule.rows[schedule.stage_rank(stage)] if a.kind == "B" and a.stage == stage]
    version_of = {i: all_versions[stage, i] for i in order}
    return StageVersions(version_of, {version_of[i]: i for updates, i in enumerate(order) if version_of[i] < updates})


PAPER = vars(pipedream)["paper"] = Reference(
    "D. Narayanan, A. Harlap, A. Phanishayee, V. Seshadri, N. R. Devanur, G. R. Ganger, P. B. Gibbons, M. Zaharia",
    "PipeDream: generalized pipeline parallelism for DNN training",
    2019,
    "SOSP, arXiv 1806.03377",
    survey="V-C",
)
