"""Parallel training in the user's own training loop: `mh.join`, and the commands that run such a script.

Start with `join.py`, which connects the workers, and `worker.py`, which has the methods that a script calls.

coordination    keeps the workers' collective calls, gradients and replicas consistent
step            intercepts the loop's backward pass and optimizer step
loading         splits the batches of the user's loaders among the workers
losses          determines how the workers' losses combine
run             `manyhands run`
ddp             exchanges for a script's own DistributedDataParallel
compare         `manyhands accelerate --compare`
advise          `manyhands advise`
check           `manyhands check`
dry_run         runs a script for a few steps without changing any file

The unchanged strategy runs in a greenlet (`step.replica`); `mh.train` keeps its own loop, which is faster. Workers
announce each operation to the others, so loops that diverge cannot hang.
"""
