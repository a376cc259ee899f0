"""Simulates distributed training on a virtual clock, running the real strategies as if on a given cluster.

    with_gradients   real gradients of many virtual workers in one process: loss and accuracy against virtual time
    sized/           no values at all: time and traffic of thousands of workers, approximated for 100,000
    costs/           the cost of an exchange, of computing and of compression
    faults/          stragglers and failures
    scaling/         the time to a target, and how it changes with the number of workers

A strategy uses a `Replica` and a `Communicator` as in real training. Here the replica advances the virtual clock by the
cost of computing, and the communicator by the cost of its operations on a cluster. `result` records the trace.

A simulation of hogwild is limited to one node.
"""
