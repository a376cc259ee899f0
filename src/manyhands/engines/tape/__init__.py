"""Records a training step of any model once, and replays it as a native program while the user's Python still runs.

The modules, in the order in which a step passes through them:

    follower    begins a step at a model's call, and ends it at ``backward()``; see `early_start` and `ledger`
    step        the function mode in between; `interception` patches what no mode sees; see `single_calls` and
                `subclasses`
    progress    takes the step from region to region, each with a program, with a log, or in torch
    store       keeps the programs; its `policy` decides within a `budget` which steps are worth recording
    log         notes the torch calls of a step that torch computes, if they are `deferrable` and within `bounds`
    variation   turns the integers that differ between logs into symbols, of which `sizes` are expressions
    recording   has the calls played again (`playback`) with backward, under the plain or the `symbolic` `recorder`
    rules       lower each operator to `ir` instructions through a `builder`; others stay torch's; see `exactness`
    program     runs the `passes`, and makes an `executable` with buffers in an `arena`; see `printer` and `verifier`
    tape        compares a later step's calls with the log, after `binding` its sizes, and returns `placeholders`; it
                watches `inputs`, `weights` and `exports` for edits, after which torch computes through `recovery`
    replay      finishes such a step with the program, has it `check`ed, and hands out `gradients` and `outputs`
    regions     do the work of `recording` and `replay` for calls that end before ``backward()``

Values are strides over buffers, so views and in-place operators need no rules. Comparing later calls with the log
replaces bytecode inspection. The program also finishes the step that it was recorded from, so resumes are
bit-identical. On several workers the loss's autograd graph is kept, pointing into the program's memory, so recorded and
eager losses are weighted by the same code.
"""
