"""Training: a decided plan on real workers.

job            what every worker runs: `setup`, the training `loop`, then `summary`; it returns `results`
run            the state of a run under way; `best` finds its best evaluation
handover       passes a run to a larger team when a worker joins
short_run      ends a run that only times its steps; `quiet` silences its warnings
nonfinite      a step whose loss is not finite
backlog        steps on a GPU whose losses are read later; `device_buffers` undoes those that fail
evaluation     loss and accuracy over a test set; `metric_sums` adds up other metrics
run_log        the files that record a run; `step_log`, `progress` and `trackers` report it elsewhere
recorder       what each worker did when, written to a file by `trace`

comparison/    reject ranks whose settings or data differ
checkpoints/   save a run, and resume it
samples/       which samples a worker takes at each step
workers/       start workers; what happens when one dies, or the run is interrupted

`model_division` checks that the plan fits the model, and splits the model; `outline` reports what each worker will hold
and send.
"""
