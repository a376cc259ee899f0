"""Train a PyTorch model with many workers by any parallel-training scheme, and know what each scheme costs.

    import manyhands as mh

    task = mh.Task(model="perceptron(hidden=50)", data="digits", optimizer="sgd(lr=0.1)", batch_size=100, epochs=3)
    result = mh.train(task, mh.Plan(strategy=mh.strategies.Local(every=8), workers=2))

The stable API is ``__all__`` of this package and of the modules that it lists, and `manyhands.integrations`.

Importing this package starts nothing and does not import torch: names are imported on first use.
"""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily as _export_lazily
from manyhands.version import VERSION as _VERSION

__version__: str = _VERSION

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
    from manyhands.api.scale import scale as scale
    from manyhands.api.search import search as search
    from manyhands.api.simulate import simulate as simulate
    from manyhands.api.train.procedure import train as train
    from manyhands.api.train.result import LastCheckpointNotWritten as LastCheckpointNotWritten
    from manyhands.api.train.result import Result as Result
    from manyhands.api.trained.export import export as export
    from manyhands.api.trained.model import TrainedModel as TrainedModel
    from manyhands.api.trained.model import load as load
    from manyhands.communication.topology import Mesh as Mesh
    from manyhands.engine.acceleration import Acceleration as Acceleration
    from manyhands.engine.acceleration import accelerate as accelerate
    from manyhands.errors import ManyhandsError as ManyhandsError
    from manyhands.parallel.interfaces import Measurement as Measurement
    from manyhands.parallel.replica.whole_batch import gather as gather
    from manyhands.parallel.strategies.replica_average import ReplicaAverage as ReplicaAverage
    from manyhands.parallel.strategies.slice_own_batch import SliceOwnBatch as SliceOwnBatch
    from manyhands.parallel.strategies.slice_update import SliceUpdate as SliceUpdate
    from manyhands.parallel.strategies.synchronous import Synchronous as Synchronous
    from manyhands.planning.cluster import Cluster as Cluster
    from manyhands.planning.prediction.calibration.procedure import Calibration as Calibration
    from manyhands.planning.prediction.search.ranking import Ranking as Ranking
    from manyhands.planning.prediction.step_time.step import Prediction as Prediction
    from manyhands.planning.simulation.scaling import Scaling as Scaling
    from manyhands.planning.simulation.simulator import Simulation as Simulation
    from manyhands.scripts.user_loop.join import join as join
    from manyhands.scripts.user_loop.worker import LoopWorker as LoopWorker
    from manyhands.training.plan import Plan as Plan
    from manyhands.training.task import Task as Task
else:
    # In the order of the reference.
    _export_lazily(
        __name__,
        [
            "manyhands.engine.acceleration:accelerate",
            "manyhands.engine.acceleration:Acceleration",
            "manyhands.training.task:Task",
            "manyhands.training.plan:Plan",
            "manyhands.communication.topology:Mesh",
            "manyhands.planning.cluster:Cluster",
            "manyhands.api:train",
            "manyhands.api:Result",
            "manyhands.parallel.interfaces:Measurement",
            "manyhands.api.trained.model:load",
            "manyhands.api.trained.model:TrainedModel",
            "manyhands.api.trained.export:export",
            "manyhands.scripts.user_loop.join:join",
            "manyhands.scripts.user_loop.worker:LoopWorker",
            "manyhands.parallel.replica.whole_batch:gather",
            "manyhands.api:predict",
            "manyhands.planning.prediction.step_time.step:Prediction",
            "manyhands.api:simulate",
            "manyhands.planning.simulation.simulator:Simulation",
            "manyhands.api:search",
            "manyhands.planning.prediction.search.ranking:Ranking",
            "manyhands.api:scale",
            "manyhands.planning.simulation.scaling:Scaling",
            "manyhands.api:calibrate",
            "manyhands.planning.prediction.calibration.procedure:Calibration",
            "manyhands.errors:ManyhandsError",
            "manyhands.api:LastCheckpointNotWritten",
            "manyhands.parallel.strategies.synchronous:Synchronous",
            "manyhands.parallel.strategies.replica_average:ReplicaAverage",
            "manyhands.parallel.strategies.slice_update:SliceUpdate",
            "manyhands.parallel.strategies.slice_own_batch:SliceOwnBatch",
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
