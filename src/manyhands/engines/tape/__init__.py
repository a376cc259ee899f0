"""Records a training step of any model once, and replays it as a native program while the user's Python still runs.

follower    the function mode between a model's call and ``backward()``; decides what to do with each step
log         notes the torch calls of a step that torch computes
recorder    plays those calls again, with backward, and notes the ATen operators
rules       lower each operator to `ir` instructions through a `builder`; others stay torch's
program     removes, fuses and encodes instructions, with buffers in an `arena`
tape        compares a later step's calls with the log, returns placeholders, and runs the program
"""
