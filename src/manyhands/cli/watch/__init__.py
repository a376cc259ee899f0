"""The state of a running or finished run, read from its folder for ``manyhands watch``. Nothing here imports torch.

logs        the loss curve and the newest events
snapshot    the run's state and progress, and a row for each worker
diagnosis   the sentence that names the straggler or the bottleneck
screen      all of that as lines of text
"""
