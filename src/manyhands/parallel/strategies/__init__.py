"""The strategies: when and how the workers' replicas of a model are synchronized.

A new strategy is one file and one line in `strategies`; an import in `manyhands.strategies` shows it to type checkers.
"""

from manyhands._internal.registry import Registry

strategies = Registry(
    "strategy",
    {
        "synchronous": "manyhands.parallel.strategies.synchronous:Synchronous",
        "sandblaster": "manyhands.parallel.strategies.sandblaster:Sandblaster",
        "backup_workers": "manyhands.parallel.strategies.backup_workers:BackupWorkers",
        "ssp": "manyhands.parallel.strategies.ssp:StaleSynchronous",
        "asynchronous": "manyhands.parallel.strategies.asynchronous:Asynchronous",
        "downpour": "manyhands.parallel.strategies.downpour:Downpour",
        "hogwild": "manyhands.parallel.strategies.hogwild:Hogwild",
        "local": "manyhands.parallel.strategies.local:Local",
        "parallel_sgd": "manyhands.parallel.strategies.parallel_sgd:ParallelSGD",
        "diloco": "manyhands.parallel.strategies.diloco:DiLoCo",
        "elastic": "manyhands.parallel.strategies.elastic:Elastic",
        "replica_average": "manyhands.parallel.strategies.replica_average:ReplicaAverage",
        "slice_update": "manyhands.parallel.strategies.slice_update:SliceUpdate",
        "slice_own_batch": "manyhands.parallel.strategies.slice_own_batch:SliceOwnBatch",
        "gossip": "manyhands.parallel.strategies.gossip:Gossip",
        "push_sum": "manyhands.parallel.strategies.push_sum:PushSum",
        "asynchronous_gossip": "manyhands.parallel.strategies.asynchronous_gossip:AsynchronousGossip",
    },
)
