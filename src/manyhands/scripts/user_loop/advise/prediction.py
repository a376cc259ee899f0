"""Predicts the step time of p workers on a p-core machine, from timing c < p workers that each got 1/p of a batch.

Data, forward, backward and update stay as measured. The measured exchange E_c is transfers, whose cost T is known,
and a rest. That rest is constant if it is bookkeeping, and grows about as lg p if it is waiting for the slowest worker:

    low = E_c + T_p − T_c,      high = low + (E_c − T_c) (lg p / lg c − 1),      E_p = (low + high) / 2

Approximation: every exchange is modeled as an all-reduce, and memory is assumed to keep up with more cores.
"""

from __future__ import annotations

import dataclasses
import math

from manyhands.planning.cluster import Cluster
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.costs.measured_exchange import EXTRAPOLATED_SPREAD
from manyhands.scripts.user_loop.advise.result import AdviceRow


def predict_row(row: AdviceRow, ran_on: int, payload_B: float, machine: Cluster) -> AdviceRow:
    """Extrapolate step times measured on ``ran_on`` workers to the larger worker count ``row.workers``."""
    exchange_s = row.parts_s["exchange"]
    measured_s, _ = _estimate_all_reduce(machine, ran_on, payload_B)
    target_s, spread_s = _estimate_all_reduce(machine, row.workers, payload_B)
    waiting_s = max(exchange_s - measured_s, 0.0) * (math.log(row.workers, max(ran_on, 2)) - 1) / 2
    parts_s = {**row.parts_s, "exchange": exchange_s + max(target_s - measured_s, 0.0) + waiting_s}
    error_s = math.hypot(row.error_s, spread_s, waiting_s, EXTRAPOLATED_SPREAD * row.step_s)
    return dataclasses.replace(row, parts_s=parts_s, error_s=error_s, measured=False)


def _estimate_all_reduce(machine: Cluster, workers: int, payload_B: float) -> tuple[float, float]:
    """Estimate an all-reduce's duration and its uncertainty in seconds, assuming one core per worker."""
    node = dataclasses.replace(machine.node, devices=dataclasses.replace(machine.node.devices, value=workers))
    cost_model = ExchangeCosts(dataclasses.replace(machine, node=node), workers)
    return cost_model.all_reduce_s(round(payload_B)), cost_model.spread_s
