"""Sharded data parallelism: each worker keeps 1/P of the gradients, or also of the parameters.

Each worker has its own samples, as in data parallelism, and optimizer state for its slice of the parameters, as with
``synchronous(update='sharded')``, which is stage 1. Stages 2 and 3 go further, unit by unit; a unit is a few
consecutive modules:

    stage    kept                forward        backward
    2        θ; 1/P of g, m      gather θ       reduce-scatter g; its memory is reused by the next unit but one
    3        1/P of θ, g, m      gather θ       gather θ, reduce-scatter g

θ parameters, g gradients, m optimizer state. In stage 2 a unit is gathered once a step, before its first forward pass,
and stays. In stage 3 it is gathered before each forward and each backward pass and freed after it.

S. Rajbhandari, J. Rasley, O. Ruwase & Y. He (2020), "ZeRO: Memory optimizations toward training trillion parameter
models", SC20, arXiv:1910.02054, §5 and §7.

Payload per rank and step for n elements: 2(P−1)/P · n in stage 2, as in data parallelism, and 3(P−1)/P · n in stage 3;
see `units.compute_step_traffic_B`. It is counted as ``cut``; the loss and its count are sent as ``control``.
Guarantee: loss and gradients are those of one worker on the joined batch, up to the order of summation, for shares of
any sizes. BatchNorm normalises within a share, as in data parallelism.
Limit: the bfloat16 copies that autocast makes of parameters belong to autograd and stay until backward.

Start with `replica.ShardedReplica`, which a plan selects with ``shard=2`` or ``shard=3``.
"""
