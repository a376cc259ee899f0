"""Simulates a run of a meta model with sizes only, at the compute times of its calculated profile.

Whole replicas run their strategy's code, as any model's do. A partitioned model's workers repeat its prediction:

    step = max_p factor_p · compute + communication + update
"""

import dataclasses
import itertools
import time

from manyhands.errors import BadInput
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.large.step import calculate_meta_profile
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.prediction.step_time import predict_step
from manyhands.planning.simulation import simulator
from manyhands.planning.simulation.faults.failures import check_restarts
from manyhands.planning.simulation.faults.stragglers import PooledDelays
from manyhands.planning.simulation.result import SimulationOutcome
from manyhands.planning.simulation.simulator import Simulation, SimulationOptions
from manyhands.planning.simulation.sized import lockstep
from manyhands.planning.simulation.sized.large import HORIZON_STEPS
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut


def simulate_meta_model(context: PredictionContext, plan: ResolvedPlan, options: SimulationOptions) -> Simulation:
    """Simulate a run of the context's meta model; given compute times replace the calculated ones."""
    start = time.perf_counter()
    task, cluster = context.task, context.cluster
    if not build_cut(plan).is_partitioned:
        notes: tuple[str, ...] = ()
        if options.compute_s is None:
            profile = calculate_meta_profile(context, plan)
            options = dataclasses.replace(options, compute_s=profile.compute_s, update_s=profile.update_s)
            notes = profile.notes
        simulation = simulator.run_simulation(task, plan, cluster, options, context.model, context.splits)
        return dataclasses.replace(simulation, notes=(*notes, *simulation.notes), took_s=time.perf_counter() - start)
    if options.traced:
        raise BadInput(f"trace with {plan.mesh}: a partitioned model is simulated step by step. Leave trace out.")
    if options.failures is not None:
        check_restarts(options.failures, plan.workers)
    profile = calculate_meta_profile(context, plan)
    if options.compute_s is not None:
        profile = _rescale(profile, options.compute_s, options.update_s or 0.0)
    outcome = _repeat_step(context, plan, profile, options)
    return simulator.complete_simulation(
        task, plan, cluster, options, context.model, context.splits, outcome, cost=profile.cost, start=start
    )


def _rescale(profile: StepProfile, compute_s: float, update_s: float) -> StepProfile:
    factor = max(compute_s / profile.compute_s, 1e-12)  # exchanges are spread in proportion to the actions
    actions = tuple((kind, stage, factor * seconds) for kind, stage, seconds in profile.actions)
    return dataclasses.replace(
        profile, compute_s=factor * profile.compute_s, update_s=update_s, actions=actions, notes=profile.notes[1:]
    )


def _repeat_step(
    context: PredictionContext, plan: ResolvedPlan, profile: StepProfile, options: SimulationOptions
) -> SimulationOutcome:
    predicted = predict_step(context, plan, profile=profile).summary
    parts, steps = predicted.step_parts_s, context.steps
    simulated = steps if options.exact else min(steps, HORIZON_STEPS)
    factors = itertools.islice(PooledDelays(options.stragglers, plan.workers, context.task.seed).rows(), simulated)
    rest_s = parts.communicate + parts.update
    clocks = lockstep.replay((parts.compute * row for row in factors), plan.workers, period=1, exchange_s=rest_s)
    clocks.set_totals([(steps / simulated, clocks)])
    clocks = dataclasses.replace(
        clocks,
        communicate_s=steps * parts.communicate,
        update_s=steps * parts.update,
        sent_B=round(steps * predicted.sent_B_per_step),
    )
    samples = steps * min(context.task.batch_size, len(context.splits.train))
    notes = [*profile.notes, "every step of a partitioned model has a full batch, and waits for the slowest worker"]
    approximations = [f"all steps go at the pace of the first {simulated:,}"] if simulated < steps else []
    epochs = steps / context.steps_per_epoch
    return SimulationOutcome(clocks, steps, samples, epochs, "vectors", notes=notes, approximations=approximations)
