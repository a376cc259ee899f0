"""The schemes of parallel training. Start with `interfaces`, which keeps the last two folders apart.

interfaces/   `Strategy`, `Worker` and `Replica`
replica/      one worker's copy of the model, as flat buffers
strategies/   when the replicas synchronize
partitions/   where a model is split: data, sharded, tensor and pipeline parallelism

This package knows neither processes nor clocks. It may import `engine` and all that lies below it.
"""
