"""Train a PyTorch model with many workers by any parallel-training scheme, and know what each scheme costs.

    import manyhands as mh

    task = mh.Task(model="perceptron(hidden=50)", data="digits", optimizer="sgd(lr=0.1)", batch_size=100, epochs=3)
    result = mh.train(task, mh.Plan(strategy=mh.strategies.Local(every=8), workers=2))

The stable API is ``__all__`` of this package and of the modules that it lists, and `manyhands.integrations`.

Importing this package starts nothing and does not import torch: names are imported on first use. It only installs the
import hook that keeps old import paths working.
"""

from typing import TYPE_CHECKING

from manyhands._internal import moved as _moved
from manyhands._internal.lazy_exports import export_lazily as _export_lazily
from manyhands.version import VERSION as _VERSION

__version__: str = _VERSION

_moved.MovedFinder(_moved.MOVED).install()

if TYPE_CHECKING:
    from manyhands import cluster as cluster
    from manyhands import compressors as compressors
    from manyhands import data as data
    from manyhands import errors as errors
    from manyhands import extend as extend
    from manyhands import operators as operators
    from manyhands import strategies as strategies
    from manyhands import studies as studies
    from manyhands import testing as testing
    from manyhands.api.calibrate import calibrate as calibrate
    from manyhands.api.predict import predict as predict
    from manyhands.api.runs.train_result import LastCheckpointNotWritten as LastCheckpointNotWritten
    from manyhands.api.runs.train_result import Result as Result
    from manyhands.api.scale import scale as scale
    from manyhands.api.search import search as search
    from manyhands.api.simulate import simulate as simulate
    from manyhands.api.train import train as train
    from manyhands.cluster import Cluster as Cluster
    from manyhands.communication.topology import Mesh as Mesh
    from manyhands.engines.acceleration import Acceleration as Acceleration
    from manyhands.engines.acceleration import accelerate as accelerate
    from manyhands.errors import ManyhandsError as ManyhandsError
    from manyhands.interfaces import Measurement as Measurement
    from manyhands.plan import Plan as Plan
    from manyhands.prediction.calibration.procedure import Calibration as Calibration
    from manyhands.prediction.search.ranking import Ranking as Ranking
    from manyhands.prediction.step_time.step import Prediction as Prediction
    from manyhands.replica.whole_batch import gather as gather
    from manyhands.simulation.scaling import Scaling as Scaling
    from manyhands.simulation.simulator import Simulation as Simulation
    from manyhands.strategies.replica_average import ReplicaAverage as ReplicaAverage
    from manyhands.strategies.slice_own_batch import SliceOwnBatch as SliceOwnBatch
    from manyhands.strategies.slice_update import SliceUpdate as SliceUpdate
    from manyhands.strategies.synchronous import Synchronous as Synchronous
    from manyhands.task import Task as Task
    from manyhands.trained.export import export as export
    from manyhands.trained.model import TrainedModel as TrainedModel
    from manyhands.trained.model import load as load
    from manyhands.user_loop.join import join as join
    from manyhands.user_loop.worker import LoopWorker as LoopWorker
else:
    # In the order of the reference.
    _export_lazily(
        __name__,
        [
            "manyhands.engines.acceleration:accelerate",
            "manyhands.engines.acceleration:Acceleration",
            "manyhands.task:Task",
            "manyhands.plan:Plan",
            "manyhands.communication.topology:Mesh",
            "manyhands.cluster:Cluster",
            "manyhands.api:train",
            "manyhands.api:Result",
            "manyhands.interfaces:Measurement",
            "manyhands.trained.model:load",
            "manyhands.trained.model:TrainedModel",
            "manyhands.trained.export:export",
            "manyhands.user_loop.join:join",
            "manyhands.user_loop.worker:LoopWorker",
            "manyhands.replica.whole_batch:gather",
            "manyhands.api:predict",
            "manyhands.prediction.step_time.step:Prediction",
            "manyhands.api:simulate",
            "manyhands.simulation.simulator:Simulation",
            "manyhands.api:search",
            "manyhands.prediction.search.ranking:Ranking",
            "manyhands.api:scale",
            "manyhands.simulation.scaling:Scaling",
            "manyhands.api:calibrate",
            "manyhands.prediction.calibration.procedure:Calibration",
            "manyhands.errors:ManyhandsError",
            "manyhands.api:LastCheckpointNotWritten",
            "manyhands.strategies.synchronous:Synchronous",
            "manyhands.strategies.replica_average:ReplicaAverage",
            "manyhands.strategies.slice_update:SliceUpdate",
            "manyhands.strategies.slice_own_batch:SliceOwnBatch",
            "manyhands.strategies",
            "manyhands.compressors",
            "manyhands.operators",
            "manyhands.data",
            "manyhands.cluster",
            "manyhands.studies",
            "manyhands.errors",
            "manyhands.extend",
            "manyhands.testing",
        ],
    )
    __all__ += ["__version__"]  # noqa: F821
