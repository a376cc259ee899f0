"""The strategy classes, such as ``mh.strategies.Local``: when and how the workers' replicas are synchronized."""

from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands.parallel.partitions import cut_strategies
from manyhands.parallel.strategies import strategies

if TYPE_CHECKING:
    from manyhands.parallel.partitions.pipeline.asynchronous.strategy import PipeDream as PipeDream
    from manyhands.parallel.strategies.asynchronous import Asynchronous as Asynchronous
    from manyhands.parallel.strategies.asynchronous_gossip import AsynchronousGossip as AsynchronousGossip
    from manyhands.parallel.strategies.backup_workers import BackupWorkers as BackupWorkers
    from manyhands.parallel.strategies.diloco import DiLoCo as DiLoCo
    from manyhands.parallel.strategies.downpour import Downpour as Downpour
    from manyhands.parallel.strategies.elastic import Elastic as Elastic
    from manyhands.parallel.strategies.gossip import Gossip as Gossip
    from manyhands.parallel.strategies.hogwild import Hogwild as Hogwild
    from manyhands.parallel.strategies.local import Local as Local
    from manyhands.parallel.strategies.parallel_sgd import ParallelSGD as ParallelSGD
    from manyhands.parallel.strategies.push_sum import PushSum as PushSum
    from manyhands.parallel.strategies.replica_average import ReplicaAverage as ReplicaAverage
    from manyhands.parallel.strategies.sandblaster import Sandblaster as Sandblaster
    from manyhands.parallel.strategies.slice_own_batch import SliceOwnBatch as SliceOwnBatch
    from manyhands.parallel.strategies.slice_update import SliceUpdate as SliceUpdate
    from manyhands.parallel.strategies.ssp import StaleSynchronous as StaleSynchronous
    from manyhands.parallel.strategies.synchronous import Synchronous as Synchronous
    from manyhands.research.literature.ampnet.strategy import AMPNet as AMPNet
else:
    export_lazily(__name__, [*strategies.values(), *cut_strategies.values()])
