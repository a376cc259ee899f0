"""Parallel training in the user's own training loop: `mh.join`.

Start with `join.py`, which connects the workers, and `worker.py`, which has the methods that a script calls.

coordination    keeps the workers' collective calls, gradients and replicas consistent
step            intercepts the loop's backward pass and optimizer step
loading         splits the batches of the user's loaders among the workers
losses          determines how the workers' losses combine

The unchanged strategy runs in a greenlet (`step.replica`); `mh.train` keeps its own loop, which is faster. Workers
announce each operation to the others, so loops that diverge cannot hang.
"""
