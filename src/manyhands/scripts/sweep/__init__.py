"""`manyhands sweep`: run a script once for each of many settings. Nothing here imports torch.

settings     the grid, and the arguments and name of each trial
sweep        what every machine has to know to run a trial
folder       the results on disk
runner       runs the trials of one machine, as many at once as `capacity` allows; start reading here
slots        a running trial's number, port and GPUs
keeper       the process around one trial; `ending` waits for its script, and copies its output
trial_files  plans the trials' workspaces (`manyhands.scripts.workspace`)
publication  moves what a finished trial has written outside the project to its real path
trial_log    what a trial has read and written, with `opens` for compiled code
inputs       whether what a trial has read has changed since
hosts        deals trials to the runners of ``--hosts``, through the `spool` of each and its `remote_spool`
slurm        leaves that to a job array
metrics      the numbers that the user names, from the `readings` in a trial's output and files
curves       the epochs of those numbers, by which two metrics are paired
results      the rows of all trials, for the `summary`, the `ranking` and the `report`
progress     a line for each trial that ends
"""
