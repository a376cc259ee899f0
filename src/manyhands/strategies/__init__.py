"""The strategies: when and how the workers' replicas of a model are synchronized.

Each class is an attribute of this package, such as ``mh.strategies.Local``, and is imported on first use. A new
strategy is one file and one line in `strategies`; an import in ``__init__.pyi`` shows it to type checkers.
"""

import pkgutil

from manyhands._internal.lazy_exports import export_lazily
from manyhands._internal.registry import Registry

strategies = Registry(
    "strategy",
    {
        "synchronous": "manyhands.strategies.synchronous:Synchronous",
        "sandblaster": "manyhands.strategies.sandblaster:Sandblaster",
        "backup_workers": "manyhands.strategies.backup_workers:BackupWorkers",
        "ssp": "manyhands.strategies.ssp:StaleSynchronous",
        "asynchronous": "manyhands.strategies.asynchronous:Asynchronous",
        "downpour": "manyhands.strategies.downpour:Downpour",
        "hogwild": "manyhands.strategies.hogwild:Hogwild",
        "local": "manyhands.strategies.local:Local",
        "parallel_sgd": "manyhands.strategies.parallel_sgd:ParallelSGD",
        "diloco": "manyhands.strategies.diloco:DiLoCo",
        "elastic": "manyhands.strategies.elastic:Elastic",
        "replica_average": "manyhands.strategies.replica_average:ReplicaAverage",
        "slice_update": "manyhands.strategies.slice_update:SliceUpdate",
        "slice_own_batch": "manyhands.strategies.slice_own_batch:SliceOwnBatch",
        "gossip": "manyhands.strategies.gossip:Gossip",
        "push_sum": "manyhands.strategies.push_sum:PushSum",
        "asynchronous_gossip": "manyhands.strategies.asynchronous_gossip:AsynchronousGossip",
    },
)

# Strategies that partition the model have a registry of their own, in a package that this one does not depend on.
export_lazily(__name__, [*strategies.values(), *pkgutil.resolve_name("manyhands.parallelism:cut_strategies").values()])
