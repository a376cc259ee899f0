"""Runs a plan in virtual time: the strategy's own code on priced replicas, or one measured rank repeated for all."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from manyhands.communication import transport_named
from manyhands.communication.counting import ASIDE, reference_B
from manyhands.communication.transports.common.events import Operation
from manyhands.errors import BadInput
from manyhands.interfaces import Measurement, Spread
from manyhands.optim import optimizers
from manyhands.plan import Decided
from manyhands.prediction.context import Given
from manyhands.prediction.step_time.compute_time import Computed
from manyhands.simulation.costs.compute import StepCost
from manyhands.simulation.costs.exchange import Prices
from manyhands.simulation.faults.stragglers import Delays
from manyhands.simulation.replica import sizes_of
from manyhands.simulation.result import Clocks, Outcome
from manyhands.simulation.simulator import summed_up
from manyhands.simulation.sized import run as sizes
from manyhands.simulation.spans import Spans

#: Most ranks × steps to simulate for strategies whose ranks run one by one.
RANK_STEPS = 40_000
#: Steps simulated to find out what a strategy exchanges.
FEW_STEPS = 20


def by_sizes(
    given: Given, plan: Decided, computed: Computed, prices: Prices, *, steps: int, spans: Spans | None = None
) -> Outcome:
    """Runs the strategy on replicas that have sizes but no values. Raises `BadInput` if it reads values."""
    task, model, splits = given.task, given.model, given.splits
    optimizer = optimizers.build(task.optimizer, model)
    common = transport_named(plan.transport).shares_memory
    shares_memory = common if given.here else given.cluster.nodes_for(plan.workers) == 1
    steps = min(given.steps, steps, max(RANK_STEPS // plan.workers, 20))
    run = sizes.Sized(
        plan.strategy,
        plan.workers,
        sizes_of(model, optimizer),
        optimizer,
        max(len(splits.train), task.batch_size),
        task.batch_size,
        {"epochs": None, "steps": steps},
        computed.cost,
        computed.delays,
        shares_memory,
        task.clip,
    )
    return sizes.run(run, lambda: prices, spans)


def in_lock_step(given: Given, plan: Decided, computed: Computed, prices: Prices) -> Outcome:
    """Repeats one rank's measured steps for all workers, who wait for the slowest and then pay the exchange's price."""
    measured, workers = computed.measured, plan.workers
    assert measured is not None
    prices.begin()
    # The exchanges inside a partitioned model are in `computed.cut_s`.
    own_exchanges = [(op, times) for op, times in measured.exchanges if op.purpose != "cut" and op.purpose not in ASIDE]
    per_step_s = sum(prices(op) * times for op, times in own_exchanges)
    counted_exchanges = [(op, times) for op, times in measured.exchanges if op.purpose in ("step", "cut")]
    sent_B = sum(reference_B(op.name, op.payload_B, op.size) * times for op, times in counted_exchanges)
    sent_B += plan.micro_batches * measured.sent_here_B
    exchanges_per_step = min(max((times for _, times in own_exchanges), default=0.0), 1.0)
    steps_per_exchange = round(1 / exchanges_per_step) if exchanges_per_step else 0
    rank_step_s = measured.factors * (measured.compute_s + measured.rest_s) + computed.cut_s + measured.update_s
    columns = [rank_step_s[:, rank % rank_step_s.shape[1]] for rank in range(workers)]
    clock, waited, ends = np.zeros(workers), np.zeros(workers), []
    for step, step_s in enumerate(np.stack(columns, axis=1)):
        clock = clock + step_s
        if steps_per_exchange and (step + 1) % steps_per_exchange == 0:
            waited += clock.max() - clock
            clock = np.full(workers, clock.max() + per_step_s * steps_per_exchange)
        ends.append(float(clock[0]))
    steps = len(ends)
    clocks = Clocks(ends, clock.tolist(), waited.tolist(), sent_B=round(sent_B * steps))
    clocks.compute_s = float(measured.compute_s * steps)
    clocks.update_s, clocks.communicate_s = measured.update_s * steps, (per_step_s + computed.cut_s) * steps
    return Outcome(clocks, steps, steps * given.task.batch_size, 0.0, "mirrored")


def of_the_whole_run(given: Given, plan: Decided, outcome: Outcome) -> Measurement:
    """The record of the task's whole run, at the mean time of the simulated steps."""
    parameters = sum(p.numel() for p in given.model.parameters())
    simulated = summed_up(given.task, plan, given.splits, outcome, parameters, None)
    steps = given.steps
    mean_s = max(outcome.clocks.last) / max(outcome.steps, 1)
    return replace(
        simulated,
        transport=plan.transport,
        steps=steps,
        epochs=steps / given.steps_per_epoch,
        wall_s=mean_s * steps,
        samples_per_s=given.task.batch_size / mean_s if mean_s else 0.0,
        step_s=simulated.step_s if outcome.steps else Spread(0.0, 0.0, 0.0),
        peak_memory_B=0,
    )


class _RecordingPrices(Prices):
    """Prices that record which operations they are asked for. All are free, as a profile has no cluster."""

    def __init__(self, workers: int) -> None:
        super().__init__(None, workers)
        self.operations: dict[Operation, None] = {}

    def __call__(self, operation: Operation) -> float:
        self.operations[operation] = None
        return super().__call__(operation)


def requested_operations(given: Given, plan: Decided) -> list[Operation]:
    """The operations that a plan's strategy requests in a few steps; none if they depend on values."""
    numel = sum(p.numel() for p in given.model.parameters() if p.requires_grad)
    computed = Computed(StepCost(1e-3, 1e-4, 1.0, numel), Delays((), plan.workers, given.task.seed), "roofline")
    prices = _RecordingPrices(plan.workers)
    try:
        by_sizes(replace(given, here=True), plan, computed, prices, steps=FEW_STEPS)
    except BadInput:
        return []
    return list(prices.operations)
