"""The plan: how the work is split. Everything in it is decided and checked before a process starts.

description   the `Plan`, and the strategy that its text names
facts         what a plan is checked against: machine, optimizer, loss
placing       the number of workers, their device, transport and mesh
cuts          how the model is split among workers, and what that excludes
engines       which engine computes the gradients
shares        in which proportions workers divide a batch
checking      decides every ``auto`` and reports every problem
"""

from manyhands.plan.context import WORKER_B as WORKER_B
from manyhands.plan.context import Facts as Facts
from manyhands.plan.description import Decided as Decided
from manyhands.plan.description import Plan as Plan
from manyhands.plan.description import strategy_from as strategy_from
from manyhands.plan.placement import server_ranks as server_ranks
from manyhands.plan.validation import Resolved as Resolved
from manyhands.plan.validation import resolve as resolve
