"""Training in virtual time: runs the strategies as if on a cluster that need not exist.

    values     real gradients of many virtual workers in one process: loss and accuracy against virtual time
    sizes      no values at all: time and traffic of thousands of workers
    large      approximates `sizes` for 100,000 workers, or for very many steps

A strategy uses a `Replica` and a `Communicator` as in real training. Here the replica advances the virtual clock by the
cost of computing (`pace`, `stragglers`), and the communicator by the cost of its operations on a cluster
(`exchange_prices`). `failures` adds breakdowns, `spans` records who did what when.
"""
