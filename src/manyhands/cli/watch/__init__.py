"""The state of a running or finished run, read from its folder for ``manyhands watch``. Nothing here imports torch.

snapshot    the run's state, progress and loss curve, and a row for each worker
diagnosis   the sentence that names the straggler or the bottleneck
screen      all of that as lines of text
"""
