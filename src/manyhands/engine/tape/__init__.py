"""Records a training step of any model once, and replays it as a native program while the user's Python still runs.

Code outside `manyhands.engine` imports only the names of this module. Each folder imports only from those below it:

    follow      begins a step at a model's call, intercepts its torch calls, and ends it at ``backward()``
    policy      decides which steps are worth a program, and keeps the programs and their code
    replay      makes the program of a logged step or region, finishes later ones with it, and checks it against torch
    match       logs the calls of a step, and matches those of later steps against the log
    backends    builds programs for one device: native kernels on the CPU, and CUDA graphs on a GPU
    defer       stands in for results, and watches inputs and parameters for edits, after which torch computes
    trace       records the operators that torch dispatches, with constant or symbolic sizes
    lower       turns each operator into instructions; one without a rule stays torch's
    compile     runs the passes, places the buffers, and encodes the instructions
    ir          the data that these pass to each other

A step enters at `follow`, is logged in `match`, goes through `trace`, `lower` and `compile`, and ends in `replay`.

Values are strides over buffers, so views and in-place operators need no rules. Comparing later calls with the log
replaces bytecode inspection. The program also finishes the step that it was recorded from, so resumes are
bit-identical. On several workers the loss's autograd graph is kept, pointing into the program's memory, so recorded and
eager losses are weighted by the same code.
"""

from manyhands.engine.tape.defer.weights import allow_concurrent_writes, note_private
from manyhands.engine.tape.follow import interception, support, wrappers
from manyhands.engine.tape.follow.attachment import iter_parameters
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.replaced import find_replaced_function
from manyhands.engine.tape.follow.single_calls.products import find_unhooked_gradient
from manyhands.engine.tape.follow.stock_steps import StockSteps
from manyhands.engine.tape.ir.memory import make_untracked_alias
from manyhands.engine.tape.ir.reasons import BACKWARD_ARGUMENTS, Reason
from manyhands.engine.tape.policy.ledger import slow_step_listeners
from manyhands.engine.tape.replay.factors import MIN_FACTORED_B
from manyhands.engine.tape.replay.gradients import (
    FactorListener,
    GradientBuffers,
    mark_early,
    observe_gradient,
    unmark_early,
)
from manyhands.engine.tape.replay.regions.nodes import NativeRegion
from manyhands.engine.tape.replay.step_policy import REPEATABLE, WEIGHTED
from manyhands.engine.tape.replay.steps import MAX_IDLE_ARENA_B, NativePass
from manyhands.engine.tape.trace.graph import UnreadableValue, iter_nodes, output_shape, saved_value

__all__ = [
    "BACKWARD_ARGUMENTS",
    "MAX_IDLE_ARENA_B",
    "MIN_FACTORED_B",
    "REPEATABLE",
    "WEIGHTED",
    "FactorListener",
    "Follower",
    "GradientBuffers",
    "NativePass",
    "NativeRegion",
    "Reason",
    "StockSteps",
    "UnreadableValue",
    "allow_concurrent_writes",
    "find_replaced_function",
    "find_unhooked_gradient",
    "interception",
    "iter_nodes",
    "iter_parameters",
    "make_untracked_alias",
    "mark_early",
    "note_private",
    "observe_gradient",
    "output_shape",
    "saved_value",
    "slow_step_listeners",
    "support",
    "unmark_early",
    "wrappers",
]
