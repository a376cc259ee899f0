"""The state of a running or finished run or sweep, read from its folder. Nothing here imports torch.

folders       whether a folder holds a sweep
snapshot      the run's state, progress and loss curve, and a row for each worker
diagnosis     the sentence that names the straggler or the bottleneck
screen        all of that as lines of text
sweep_screen  the same for a sweep, which `manyhands.scripts.sweep.live` reads
"""
