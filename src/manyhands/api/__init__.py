"""The verbs: what a user calls. Each decides every ``auto``, checks the plan against task and machine, and runs it.

train       on real workers                                         `train`, `Result`
simulate    in virtual time, on any cluster                         `simulate`
scale       time and money to a result as workers grow              `scale`
predict     what a plan will cost                                   `predict`
search      which of many plans to take                             `search`
calibrate   measures this machine for predictions                   `calibrate`
outline     a plan with everything decided                          `outlined`

They share `building` (the user's model and data), `deciding` (every ``auto``), `judging` (what evaluations compare),
`borrowing` (live modules' devices), `launching` (workers) and `growing` (more of them). In this package a verb's name
is the function and not the module of that name: all modules are imported here, so no later import replaces a function.
"""

from manyhands.api.calibrate import calibrate as calibrate
from manyhands.api.common.resolve_plan import log as log
from manyhands.api.common.resolve_plan import resolved as resolved
from manyhands.api.common.resolve_plan import with_engine as with_engine
from manyhands.api.common.run_workers import join_launcher as join_launcher
from manyhands.api.common.user_objects import built as built
from manyhands.api.outline import outlined as outlined
from manyhands.api.predict import predict as predict
from manyhands.api.scale import scale as scale
from manyhands.api.search import search as search
from manyhands.api.simulate import simulate as simulate
from manyhands.api.train import LastCheckpointNotWritten as LastCheckpointNotWritten
from manyhands.api.train import Result as Result
from manyhands.api.train import train as train
