"""`manyhands sweep`: run a script once for each of many settings. Nothing here imports torch.

settings     the grid, and the arguments and name of each trial
sweep        what every machine has to know to run a trial
folder       the results on disk
runner       runs the trials of one machine, as many at once as `capacity` allows; start reading here
keeper       the process around one trial
workspace    a trial's view of the user's files, which `own_writes` keeps apart from the originals
hosts        deals trials to the runners of ``--hosts``, through the `spool` of each and its `remote_spool`
slurm        leaves that to a job array
metrics      reads numbers from a trial's output and files, for `progress`, the `summary` and the `report`
"""
