"""`manyhands check`: runs a script for a few steps as one process and on several workers, and compares them.

checking        `check`: decides which runs are needed, and starts them
verdict         the result, and how it is printed
comparison      finds the first tensor that differs by more than rounding explains
causes          the likely cause of a difference, and its fix
job             what each worker does in a run
reference       makes `worker.prepare` return plain PyTorch objects
neutralizing    removes the differences that are intended: dropout, BatchNorm, augmentation
draws           gives each sample the same random numbers in both runs
recorder        observes the script's updates; `trace` is what it records
patching        wraps functions, and finds the script's line that called them
"""
