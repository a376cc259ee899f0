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

from manyhands.verbs.building import built as built
from manyhands.verbs.calibrate import calibrate as calibrate
from manyhands.verbs.deciding import log as log
from manyhands.verbs.deciding import resolved as resolved
from manyhands.verbs.deciding import with_engine as with_engine
from manyhands.verbs.launching import join_launcher as join_launcher
from manyhands.verbs.outline import outlined as outlined
from manyhands.verbs.predict import predict as predict
from manyhands.verbs.scale import scale as scale
from manyhands.verbs.search import search as search
from manyhands.verbs.simulate import simulate as simulate
from manyhands.verbs.train import LastCheckpointNotWritten as LastCheckpointNotWritten
from manyhands.verbs.train import Result as Result
from manyhands.verbs.train import train as train
