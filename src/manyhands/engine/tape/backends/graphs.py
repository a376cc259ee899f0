"""The backend of an NVIDIA GPU. It writes no kernel: it saves the launches and the Python around torch's own.

A graph freezes every address and every number of the host, and nothing here may wait for the device. So operators run
late even if they draw or may fail, tensors are watched by their versions, and a number is a constant until it changes.
"""

import math
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands.engine.tape.backends.backend import Number, ProgramMemory
from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.backends.graph_program import GraphProgram
from manyhands.engine.tape.backends.interpreted import InterpretedBackend
from manyhands.engine.tape.backends.pool import GraphPool
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.defer import costs
from manyhands.engine.tape.defer.device_tensors import DeviceInputs, DeviceWeights
from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.ir.calls import SlotRole, Transcript
from manyhands.engine.tape.ir.instructions import Instruction, flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason, UnrecordableStep

#: What torch takes to launch an operator, in the slow seconds of `costs`, and the share of that which a graph saves.
LAUNCH_S, GAIN = 40e-6, 0.75
#: A step fills the GPU if its average operator keeps that busy for this long at its peak rates. Torch then launches
#: them faster than they run.
FILLING_OPERATOR_S = 15e-6
#: The pool stays reserved between steps, so a step may need only this share of the memory that is left.
MAX_MEMORY_SHARE = 1 / 4
FILLS_GPU = Reason("the step fills the GPU", Cause.FULL_DEVICE)
FILLS_MEMORY = Reason("the step needs much of the GPU's memory", Cause.FULL_DEVICE)


class GraphBackend(InterpretedBackend):
    """Programs that launch CUDA graphs on the default stream."""

    is_host = False
    inputs_class = DeviceInputs
    weights_class = DeviceWeights

    def __init__(self, gpu: Gpu) -> None:
        self.gpu = gpu
        self.device = gpu.device

    def require_listed(self, operator: Any) -> None:
        """Raise `UnrecordableStep` unless a graph may contain this operator."""
        if (name := deferrable.get_name(operator)) in deferrable.GPU_WAITING:
            raise UnrecordableStep(f"{name} waits for the GPU", Cause.CALL)
        if name not in deferrable.GPU_ONLY:
            deferrable.require_listed(operator)

    def is_deferrable(self, operator: Any, args: Sequence[Any]) -> bool:
        """Return True, since a GPU reports bad values late anyway."""
        return True

    def estimate_operator(self, operator: Any, args: Sequence[Any], result: Any) -> tuple[float, float]:
        """Return `LAUNCH_S` plus the least time of the operator on the GPU, and what a graph saves."""
        name, tensors = deferrable.get_name(operator), [x for x in flatten([args, result]) if isinstance(x, Tensor)]
        if name in deferrable.ALLOCATIONS or not tensors:
            return LAUNCH_S, GAIN * LAUNCH_S
        results_B = costs.measure_results_B(result)
        # A lookup reads only a part of its table.
        size_B = results_B + min(costs.measure_results_B(args), 2 * results_B)
        precision = torch.backends.cudnn.conv if name == "convolution" else torch.backends.cuda.matmul  # type: ignore[attr-defined]
        flops, allows_tf32 = 2 * costs.count_products(name, args, result), precision.fp32_precision == "tf32"
        return LAUNCH_S + self.gpu.estimate_s(size_B, flops, tensors[0].dtype, allows_tf32=allows_tf32), GAIN * LAUNCH_S

    def find_obstacle(self, transcript: Transcript) -> Reason | None:
        """Return a reason if the GPU would not wait for torch, or if the step needs too much memory."""
        times_s = [time_s - LAUNCH_S for call in transcript.calls for time_s, _ in call.estimates]
        if sum(times_s) > FILLING_OPERATOR_S * len(times_s):
            return FILLS_GPU
        own = (x for n, x in enumerate(transcript.slots) if x.base == n)
        forms = [x.value for x in own if x.role is not SlotRole.PARAMETER or x.value.requires_grad]
        size_B = sum(math.prod(x.shape) * x.dtype.itemsize for x in forms)
        return FILLS_MEMORY if size_B > MAX_MEMORY_SHARE * self.gpu.read_available_B() else None

    def make_number(self, value: float) -> Number:
        """Return a number on the device."""
        x = torch.full((), value, dtype=torch.float32, device=self.device)
        return Number(x, _DeviceCell(x, value))

    def make_arena(self) -> Arena:
        """Return a pool."""
        return GraphPool(self.gpu)

    def make_program(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        memory: ProgramMemory,
        *,
        threads: int,
        sizes: Sequence[int] | None = None,
        stage_ends: Collection[Instruction] = (),
    ) -> BackendProgram:
        """Return a program that is captured when it first runs."""
        assert isinstance(arena, GraphPool)
        return GraphProgram(self.gpu, code, arena, memory, threads=threads, stage_ends=stage_ends)

    def synchronize(self) -> None:
        """Wait for the GPU."""
        self.gpu.synchronize()


class _DeviceCell:
    """Writes a number to the device when it changes. That takes a launch, but no wait as a copy would."""

    def __init__(self, tensor: Tensor, value: float) -> None:
        self._tensor = tensor.data  # with a version of its own
        self._value = value

    def __setitem__(self, _: object, value: float) -> None:
        if value != self._value or not value:  # zero has a sign
            self._tensor.fill_(value)
            self._value = value
