"""Ways to partition a network among workers: data, sharded, tensor and pipeline parallelism.

Start with `cut.Cut`, the interface that every partition implements. `partitions` registers them by mesh axis, and
`tensor.schemes` those that partition a whole network at once. `cut_strategies` registers the strategies whose update
is part of the partition, which is why they are not in ``strategies``.
"""

from manyhands._internal.registry import Registry

partitions = Registry(
    "partition",
    {
        "data": "manyhands.parallel.partitions.data_parallel:DataParallelCut",
        "tensor": "manyhands.parallel.partitions.tensor.cut:TensorParallelCut",
        "pipeline": "manyhands.parallel.partitions.pipeline.cut:PipelineCut",
    },
)

#: The partition along the data axis that ``shard=2`` and ``shard=3`` select.
SHARDED = "manyhands.parallel.partitions.sharded.cut:ShardCut"

cut_strategies = Registry(
    "strategy",
    {
        "pipedream": "manyhands.parallel.partitions.pipeline.asynchronous.strategy:PipeDream",
        "ampnet": "manyhands.research.literature.ampnet.strategy:AMPNet",
    },
)
