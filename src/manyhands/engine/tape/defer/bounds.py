"""Ends a logged step that grows without a backward pass, or whose inputs cost more to copy than a program gains."""

import sys
import weakref
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep

NO_BACKWARD_REASON = Reason("no backward pass follows the forward pass", Cause.NO_BACKWARD)
TOO_COSTLY = Reason("recording its many calls would take too long for the training so far", Cause.TOO_SMALL)
MAX_CALLS = 20_000
#: A step may copy `FREE_INPUTS_B` of inputs, and `MAX_INPUT_RATIO` more for each byte of its parameters and results.
FREE_INPUTS_B = 2**20
MAX_INPUT_RATIO = 1
#: The bytes of inputs that may stay alive for the log alone.
MAX_DROPPED_INPUTS_B = 2**23
#: A step ends when its dead autograd nodes exceed `MAX_DEAD_NODES`, and `MAX_DEAD_RATIO` times the live ones.
MAX_DEAD_NODES = 128
MAX_DEAD_RATIO = 4


class UnfollowableStep(UnrecordableStep):
    """Raised if ending a region before the present call would not help."""


class DroppedInputs(UnfollowableStep):
    """Raised for a step whose log would keep too many bytes of inputs alive."""


class NeedsCut(UnrecordableStep):
    """Raised if a step could be recorded as regions, with the ``position`` of the call that torch has to run."""

    def __init__(self, reason: Reason, position: int) -> None:
        super().__init__(reason)
        self.position = position


class LargeInput(UnrecordableStep):
    """Raised with the ``slot`` of an input that costs more to copy than a program gains."""

    def __init__(self, slot: int, what: str = "an input", cause: Cause = Cause.OTHER) -> None:
        super().__init__(f"{what} is too large to copy in each step", cause)
        self.slot = slot


class _Marker:
    """Lives as long as the autograd node in whose metadata it is."""


class StepBounds:
    """Counts the calls, bytes and nodes of a logged step. Its methods raise `UnrecordableStep` beyond a bound."""

    def __init__(self) -> None:
        self._calls = self._nodes = self._inputs_B = self._work_B = self._unchecked_B = 0
        self._live_nodes: set[weakref.ref[_Marker]] = set()
        self._input_sizes_B: dict[int, int] = {}

    def add_call(self, affordable_calls: float) -> None:
        """Count a call."""
        self._calls += 1
        if self._calls > affordable_calls:
            raise UnfollowableStep(TOO_COSTLY)
        if self._calls > MAX_CALLS:
            raise UnfollowableStep(f"the step has more than {MAX_CALLS:,} calls")
        alive = len(self._live_nodes)
        if self._nodes - alive > max(MAX_DEAD_NODES, MAX_DEAD_RATIO * alive):
            raise UnfollowableStep(NO_BACKWARD_REASON)

    def add_work(self, x: Tensor) -> None:
        """Count a parameter, or a result that is no view."""
        self._work_B += x.nbytes
        node: Any = x.grad_fn
        if node is not None and _Marker not in node.metadata:
            self._nodes += 1
            # The callback of a `WeakSet` runs Python, where the exception of a signal would be dropped.
            self._live_nodes.add(weakref.ref(node.metadata.setdefault(_Marker, _Marker()), self._live_nodes.discard))

    def has_node(self, node: Any) -> bool:
        """Return whether an autograd node belongs to a counted result."""
        return _Marker in node.metadata and weakref.ref(node.metadata[_Marker]) in self._live_nodes

    def add_input(self, number: int, given: Mapping[int, Tensor]) -> None:
        """Count an input. ``given`` holds the log's only reference to each."""
        size_B = min(given[number].nbytes, given[number].untyped_storage().nbytes())
        self._input_sizes_B[number] = size_B
        self._inputs_B += size_B
        self._unchecked_B += size_B
        if self._unchecked_B > MAX_DROPPED_INPUTS_B // 4:
            self._unchecked_B = 0
            # The second reference is the argument of `getrefcount`.
            dropped_B = sum(size_B for n, size_B in self._input_sizes_B.items() if sys.getrefcount(given[n]) == 2)
            if dropped_B > MAX_DROPPED_INPUTS_B:
                raise DroppedInputs("the step would keep inputs alive that the loop has dropped")

    def check_inputs(self) -> None:
        """Check that the work so far pays for copying the inputs."""
        if self._inputs_B > FREE_INPUTS_B + MAX_INPUT_RATIO * self._work_B:
            raise LargeInput(max(self._input_sizes_B, key=self._input_sizes_B.__getitem__))
