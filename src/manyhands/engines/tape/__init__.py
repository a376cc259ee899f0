"""Records a training step of any model once, and replays it as a native program while the user's Python still runs.

The modules, in the order in which a step passes through them:

    follower    begins a step at a model's call, and ends it at ``backward()``
    step        the function mode in between; `interception` patches what no mode sees
    store       keeps the programs, and decides which steps are worth recording
    log         notes the torch calls of a step that torch computes, if they are `deferrable` and within `bounds`
    recording   plays those calls again, with backward, under the `recorder` of ATen's operators
    rules       lower each operator to `ir` instructions through a `builder`; others stay torch's
    program     runs the `passes` and encodes the instructions, with buffers in an `arena`; see `printer` and `verifier`
    tape        compares a later step's calls with the log, and returns `placeholders`; it watches `inputs`,
                `weights` and `exports` for edits, after which torch computes the step through `recovery`
    replay      finishes such a step with the program, has it `check`ed, and hands out `gradients` and `outputs`

Values are strides over buffers, so views and in-place operators need no rules. Comparing later calls with the log
replaces guards and bytecode inspection. The program also finishes the step that it was recorded from, so resumes are
bit-identical. On several workers the loss's autograd graph is kept, pointing into the program's memory, so recorded and
eager losses are weighted by the same code.
"""
