"""The strategies: when and how the workers' replicas of a model agree (survey §VI-A).

`strategies` lists them. A new strategy is one file, one line here and a row in the contract test.
"""

from manyhands._internal.registry import Catalogue

strategies = Catalogue(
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
