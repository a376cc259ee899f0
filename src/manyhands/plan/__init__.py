"""The plan: how the work is split. Everything in it is decided and validated before a process starts.

Start with `Plan` in `description`. `validation.resolve` decides every ``auto`` and reports every problem.
"""

from manyhands.plan.context import WORKER_B as WORKER_B
from manyhands.plan.context import Facts as Facts
from manyhands.plan.description import Decided as Decided
from manyhands.plan.description import Plan as Plan
from manyhands.plan.description import strategy_from as strategy_from
from manyhands.plan.placement import server_ranks as server_ranks
from manyhands.plan.validation import Resolved as Resolved
from manyhands.plan.validation import resolve as resolve
