"""Plans, which describe how training is parallelized. A plan is resolved and validated before any process starts.

Start with `Plan` in `description`. `validation.resolve` decides every ``auto`` and reports every problem.
"""

from manyhands.training.plan.context import WORKER_OVERHEAD_B as WORKER_OVERHEAD_B
from manyhands.training.plan.context import PlanEnvironment as PlanEnvironment
from manyhands.training.plan.description import Plan as Plan
from manyhands.training.plan.description import ResolvedPlan as ResolvedPlan
from manyhands.training.plan.description import parse_strategy as parse_strategy
from manyhands.training.plan.placement import count_server_ranks as count_server_ranks
from manyhands.training.plan.validation import PlanResolution as PlanResolution
from manyhands.training.plan.validation import resolve as resolve
