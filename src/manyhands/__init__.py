"""Train a PyTorch model with many workers by any parallel-training scheme, and know what each scheme costs.

    import manyhands as mh

    task = mh.Task(model="perceptron(hidden=50)", data="digits", optimizer="sgd(lr=0.1)", batch_size=100, epochs=3)
    result = mh.train(task, mh.Plan(strategy=mh.Synchronous(), workers=2))

Importing this package starts nothing and does not import torch: names are looked up on first use. It only installs the
import hook that keeps old import paths working.
"""

from typing import TYPE_CHECKING, Any

from manyhands._internal import moved as _moved

if TYPE_CHECKING:
    from manyhands import operators as operators
    from manyhands.communication.topology import Mesh as Mesh
    from manyhands.consistency.replica_average import ReplicaAverage as ReplicaAverage
    from manyhands.consistency.slice_own_batch import SliceOwnBatch as SliceOwnBatch
    from manyhands.consistency.slice_update import SliceUpdate as SliceUpdate
    from manyhands.consistency.synchronous import Synchronous as Synchronous
    from manyhands.contract import Measurement as Measurement
    from manyhands.engines.acceleration import Acceleration as Acceleration
    from manyhands.engines.acceleration import accelerate as accelerate
    from manyhands.errors import ManyhandsError as ManyhandsError
    from manyhands.own_loop.joining import join as join
    from manyhands.own_loop.worker import LoopWorker as LoopWorker
    from manyhands.partition.whole_batch import gather as gather
    from manyhands.plan import Plan as Plan
    from manyhands.task import Task as Task
    from manyhands.verbs.predict import predict as predict
    from manyhands.verbs.scale import scale as scale
    from manyhands.verbs.search import search as search
    from manyhands.verbs.simulate import simulate as simulate
    from manyhands.verbs.train import Result as Result
    from manyhands.verbs.train import train as train

    __version__: str

_moved.MovedFinder(_moved.MOVED).install()

_WHERE = {
    "Task": "manyhands.task",
    "Plan": "manyhands.plan",
    "train": "manyhands.verbs",
    "simulate": "manyhands.verbs",
    "predict": "manyhands.verbs",
    "scale": "manyhands.verbs",
    "search": "manyhands.verbs",
    "Result": "manyhands.verbs",
    "accelerate": "manyhands.engines.acceleration",
    "Acceleration": "manyhands.engines.acceleration",
    "join": "manyhands.own_loop.joining",
    "LoopWorker": "manyhands.own_loop.worker",
    "gather": "manyhands.partition.whole_batch",
    "Mesh": "manyhands.communication.topology",
    "Measurement": "manyhands.contract",
    "ManyhandsError": "manyhands.errors",
    "Synchronous": "manyhands.consistency.synchronous",
    "ReplicaAverage": "manyhands.consistency.replica_average",
    "SliceUpdate": "manyhands.consistency.slice_update",
    "SliceOwnBatch": "manyhands.consistency.slice_own_batch",
}

__all__ = [
    "Acceleration",
    "LoopWorker",
    "ManyhandsError",
    "Measurement",
    "Mesh",
    "Plan",
    "ReplicaAverage",
    "Result",
    "SliceOwnBatch",
    "SliceUpdate",
    "Synchronous",
    "Task",
    "__version__",
    "accelerate",
    "gather",
    "join",
    "operators",
    "predict",
    "scale",
    "search",
    "simulate",
    "train",
]


def __getattr__(name: str) -> Any:
    import importlib

    if name == "__version__":
        from manyhands.version import VERSION

        return VERSION
    if name == "operators":
        return importlib.import_module("manyhands.operators")
    if name not in _WHERE:
        raise AttributeError(f"module 'manyhands' has no attribute {name!r}")
    return getattr(importlib.import_module(_WHERE[name]), name)


def __dir__() -> list[str]:
    return sorted(__all__)
