"""Train in the user's own loop: `mh.join`, and `manyhands run` to start the script.

joining          `join`: finds the other workers; `loop_plan` decides the plan
worker           `LoopWorker`: what the script calls
preparing        connects its models, optimizers and loaders; `unprepared` handles updates without that
same_objects     checks that all workers prepare the same
script           runs a script on a team of workers, with `interpreter`, `signals` and `script_end`
standard_input   gives worker 0 the launcher's input; `standard_error` shows each line of the workers once
torch_hooks      how backward, clipping and forward passes reach us
coordinator      what workers do at backward, at a step and when they meet; `in_step` and `own_pace` are its two kinds
roll_call        workers tell each other what they are about to do
optimizer_step   runs an optimizer's step and its closure
same_update      gives workers the same gradients and options when their loops differ
replica_checks   finds, repairs and explains replicas that differ
random_streams   when workers draw the same random numbers
learner          one optimizer, and the strategy's step that the loop drives; `replica` is what that strategy sees
gradients        moves the loop's gradients into flat vectors
gradient_hooks   warns of hooks that are not linear
rescaling        warns of gradients that are divided by a share's length
local_passes     gradients that a worker computes alone
losses           how the workers' losses combine; `call_sites` finds a loss's line
loop_batch       `mh.gather` and `SyncBatchNorm`
prepared_loader  the proxy that the loop iterates over; `passes` counts its epochs and resumes them
batch_reader     reads this worker's part of each batch (`batch_shares`, `batch_rows`), in worker 0's `batch_order`
batch_layout     detects batches that must not be divided by rows
loader           tracks which batch a backward pass or a sum is about
split_model      tensor cuts and sharded parameters
native_steps     the native engine
saving           checkpoints
step_times       where a step's time goes
dry_run          runs a script for some steps without changing any file
advice           `manyhands advise`
check            `manyhands check`
"""
