"""The ways to divide a network among workers (survey §V). Each is a `cut.Cut`, the contract that all other code uses.

partitions        the cuts by mesh axis
tensor.schemes    the cuts of a whole network in one way
cut_strategies    strategies whose update is part of the cut, which is why they are here and not in ``consistency``
"""

from manyhands._internal.registry import Catalogue

partitions = Catalogue(
    "partition",
    {
        "data": "manyhands.parallelism.data_parallel:Undivided",
        "tensor": "manyhands.parallelism.tensor.cut:LayerCut",
        "pipeline": "manyhands.parallelism.pipeline.cut:PipelineCut",
    },
)

#: The cut along the data axis that ``shard=2`` and ``shard=3`` select.
SHARDED = "manyhands.parallelism.sharded.cut:ShardCut"

cut_strategies = Catalogue(
    "strategy",
    {
        "pipedream": "manyhands.parallelism.pipeline.asynchronous.strategy:PipeDream",
        "ampnet": "manyhands.literature.ampnet.strategy:AMPNet",
    },
)
