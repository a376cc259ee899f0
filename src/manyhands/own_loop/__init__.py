"""Train in the user's own loop: `mh.join`, and `manyhands run` to start the script.

joining          `join`: finds the other workers; `loop_plan` decides the plan
worker           `LoopWorker`: what the script calls
preparing        connects its models, optimizers and loaders; `unprepared` notices if that is missing
same_objects     checks that all workers prepare the same
script           runs a script on a team of workers, with `interpreter`, `signals` and `script_end`
torch_hooks      how backward, clipping and forward passes reach us
coordinator      what workers do at backward, at a step and when they meet; `in_step` and `own_pace` are its two kinds
roll_call        workers tell each other what they are about to do
same_update      keeps replicas identical when their loops differ
learner          one optimizer, and the strategy's step that the loop drives; `replica` is what that strategy sees
gradients        moves the loop's gradients into flat vectors
loss_weight      reads from a loss what it is a mean of
loader           divides a loader's batches (`batch_rows`); `batch_order` makes all workers shuffle alike
split_model      tensor cuts and sharded parameters
native_forward   the native engine for a chain of layers
native_operators the native engine for single layers
saving           checkpoints
step_times       where a step's time goes
advice           `manyhands advise`
"""
