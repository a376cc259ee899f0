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
    from manyhands.api.predict import predict as predict
    from manyhands.api.scale import scale as scale
    from manyhands.api.search import search as search
    from manyhands.api.simulate import simulate as simulate
    from manyhands.api.train import Result as Result
    from manyhands.api.train import train as train
    from manyhands.communication.topology import Mesh as Mesh
    from manyhands.engines.acceleration import Acceleration as Acceleration
    from manyhands.engines.acceleration import accelerate as accelerate
    from manyhands.errors import ManyhandsError as ManyhandsError
    from manyhands.interfaces import Measurement as Measurement
    from manyhands.plan import Plan as Plan
    from manyhands.replica.whole_batch import gather as gather
    from manyhands.strategies.replica_average import ReplicaAverage as ReplicaAverage
    from manyhands.strategies.slice_own_batch import SliceOwnBatch as SliceOwnBatch
    from manyhands.strategies.slice_update import SliceUpdate as SliceUpdate
    from manyhands.strategies.synchronous import Synchronous as Synchronous
    from manyhands.task import Task as Task
    from manyhands.user_loop.join import join as join
    from manyhands.user_loop.worker import LoopWorker as LoopWorker

    __version__: str

_moved.MovedFinder(_moved.MOVED).install()

_WHERE = {
    "Task": "manyhands.task",
    "Plan": "manyhands.plan",
    "train": "manyhands.api",
    "simulate": "manyhands.api",
    "predict": "manyhands.api",
    "scale": "manyhands.api",
    "search": "manyhands.api",
    "Result": "manyhands.api",
    "accelerate": "manyhands.engines.acceleration",
    "Acceleration": "manyhands.engines.acceleration",
    "join": "manyhands.user_loop.join",
    "LoopWorker": "manyhands.user_loop.worker",
    "gather": "manyhands.replica.whole_batch",
    "Mesh": "manyhands.communication.topology",
    "Measurement": "manyhands.interfaces",
    "ManyhandsError": "manyhands.errors",
    "Synchronous": "manyhands.strategies.synchronous",
    "ReplicaAverage": "manyhands.strategies.replica_average",
    "SliceUpdate": "manyhands.strategies.slice_update",
    "SliceOwnBatch": "manyhands.strategies.slice_own_batch",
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
