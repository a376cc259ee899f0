"""Train in the user's own loop: `mh.join`, and `manyhands run` to start the script.

joining          `join`: finds the other workers and decides the plan
worker           `LoopWorker`: what the script calls
preparing        connects its models, optimizers and loaders
script           runs a script on a team of workers
torch_hooks      how backward, clipping and forward passes reach us
coordinator      what workers do at backward, at a step and when they meet; `in_step` and `own_pace` are its two kinds
roll_call        workers tell each other what they are about to do
learner          one optimizer, and the strategy's step that the loop drives; `replica` is what that strategy sees
gradients        moves the loop's gradients into flat vectors
loss_weight      reads from a loss what it is a mean of
loader           divides a loader's batches; `batch_order` makes all workers shuffle alike
split_model      tensor cuts and sharded parameters
native_forward   the native engine
saving           checkpoints
step_times       where a step's time goes
advice           `manyhands advise`
"""
