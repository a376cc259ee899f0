"""Records a training step of any model once, and replays it as a native program while the user's Python still runs.

The modules, in the order in which a step passes through them:

    follower    the function mode between a model's call and ``backward()``
    store       keeps the programs, and decides which steps are worth recording
    log         notes the torch calls of a step that torch computes
    recording   plays those calls again, with backward, under the `recorder` of ATen's operators
    rules       lower each operator to `ir` instructions through a `builder`; others stay torch's
    program     runs the `passes` and encodes the instructions, with buffers in an `arena`
    tape        compares a later step's calls with the log, and returns placeholders
    replay      finishes such a step with the program, has it `check`ed, and hands out `gradients` and `outputs`

Values are strides over buffers, so views and in-place operators need no rules. Comparing later calls with the log
replaces guards and bytecode inspection. The program also finishes the step that it was recorded from, so resumes are
bit-identical. On several workers the loss's autograd graph is kept, pointing into the program's memory, so recorded and
eager losses are weighted by the same code.
"""
