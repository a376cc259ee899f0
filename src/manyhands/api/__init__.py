"""The API functions. Each resolves every ``auto`` of a plan, checks it against the task and the machine, and runs it.

    train       train on real workers
    simulate    train in virtual time, on any cluster
    scale       estimate the time and money to a result as the number of workers grows
    predict     estimate what a plan will cost
    search      rank many plans
    calibrate   measure this machine for predictions
    outline     resolve a plan without starting it (`outline_plan`)

The packages `tasks`, `plans`, `runs` and `trials` hold the stages that they share. `trained` uses the model of a
finished run. This package may import `planning` and all that lies below it.

In this package a name such as ``train`` is the function, not the module or package
of that name: all modules are imported here, so no later import replaces a function.
"""

from manyhands.api.calibrate import calibrate as calibrate
from manyhands.api.outline import outline_plan as outline_plan
from manyhands.api.plans.resolve_plan import log as log
from manyhands.api.plans.resolve_plan import resolve_engine as resolve_engine
from manyhands.api.plans.resolve_plan import resolve_for_machine as resolve_for_machine
from manyhands.api.predict import predict as predict
from manyhands.api.runs.run_workers import join_launcher as join_launcher
from manyhands.api.scale import scale as scale
from manyhands.api.search import search as search
from manyhands.api.simulate import simulate as simulate
from manyhands.api.tasks.user_objects import build_model_and_data as build_model_and_data
from manyhands.api.train.procedure import train as train
from manyhands.api.train.result import LastCheckpointNotWritten as LastCheckpointNotWritten
from manyhands.api.train.result import Result as Result
from manyhands.api.train.stored_run import open_stored_run as open_stored_run
