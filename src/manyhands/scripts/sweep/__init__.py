"""`manyhands sweep`: run a script once for each of many settings. Nothing here imports torch.

settings       the grid, and the arguments and name of each trial
sweep          what every machine has to know to run a trial
folder         the results on disk
runner         runs the trials of one machine, as many at once as `capacity` and its `gpus` allow; start reading here
slots          a running trial's number, port and GPUs
keeper         the process around one `attempt`; `ending` waits for its script, and copies its output
trial_files    plans the trials' workspaces (`manyhands.scripts.workspace`), with each one's `configuration`
resuming       gives an attempt the files of the one that was interrupted
publication    moves what a finished trial has written outside the project to its real path
trial_log      what a trial has read and written, with `opens` for compiled code
inputs         whether what a trial has read has changed since
search         adds trials from a `space`, as its `optimizer` proposes them; `search_progress` is its queue
hosts          deals trials to the runners of ``--hosts``, through the `spool` of each and its `remote_spool`
slurm          leaves that to a job array
metrics        the numbers that the user names, from the `readings` in a trial's output and files
curves         the epochs of those numbers, by which two metrics are paired
results        the rows of all trials, for the `summary`, the `ranking` and the `report`
standings      a ranking for each data set and the mean ranks, also as a `paper_table`
progress       a line for each trial that ends, and the command's `presence` for other processes
live           the state of a sweep that may be running, with the `tails` of its attempts; `live_page` follows it
"""
