# The names that __init__.py exports lazily, for type checkers and editors.

from manyhands._internal.registry import Registry
from manyhands.literature.ampnet.strategy import AMPNet as AMPNet
from manyhands.parallelism.pipeline.asynchronous.strategy import PipeDream as PipeDream
from manyhands.strategies.asynchronous import Asynchronous as Asynchronous
from manyhands.strategies.asynchronous_gossip import AsynchronousGossip as AsynchronousGossip
from manyhands.strategies.backup_workers import BackupWorkers as BackupWorkers
from manyhands.strategies.diloco import DiLoCo as DiLoCo
from manyhands.strategies.downpour import Downpour as Downpour
from manyhands.strategies.elastic import Elastic as Elastic
from manyhands.strategies.gossip import Gossip as Gossip
from manyhands.strategies.hogwild import Hogwild as Hogwild
from manyhands.strategies.local import Local as Local
from manyhands.strategies.parallel_sgd import ParallelSGD as ParallelSGD
from manyhands.strategies.push_sum import PushSum as PushSum
from manyhands.strategies.replica_average import ReplicaAverage as ReplicaAverage
from manyhands.strategies.sandblaster import Sandblaster as Sandblaster
from manyhands.strategies.slice_own_batch import SliceOwnBatch as SliceOwnBatch
from manyhands.strategies.slice_update import SliceUpdate as SliceUpdate
from manyhands.strategies.ssp import StaleSynchronous as StaleSynchronous
from manyhands.strategies.synchronous import Synchronous as Synchronous

strategies: Registry
