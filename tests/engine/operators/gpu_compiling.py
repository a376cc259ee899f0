"""Compiles Triton's kernels for an absent device, with the arguments that `recurrent.run_layer` gives them."""

import contextlib
import re
import subprocess
import tempfile
from typing import NamedTuple
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget

from manyhands.engine.operators.gpu import recurrent


class Usage(NamedTuple):
    registers: int  # of a thread
    threads: int
    spilled_B: int
    shared_B: int


def usage(kernel) -> Usage:
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(kernel.asm["cubin"])
        file.flush()
        text = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-res-usage", file.name], text=True)
    used = {name: int(number) for name, number in re.findall(r"(\w+):(\d+)", text)}
    return Usage(used["REG"], 32 * kernel.metadata.num_warps, used["STACK"] + used["LOCAL"], kernel.metadata.shared)


@contextlib.contextmanager
def compiling_for(capability: int):
    """Inside, a launch with tensors on the CPU is compiled and not run. Yields a set that collects the kernels."""
    compiled = set()
    run = triton.JITFunction.run
    driver = mock.Mock()
    driver.active.get_current_device.return_value = f"sm_{capability}"  # the key of Triton's cache in memory
    driver.active.get_current_target.return_value = GPUTarget("cuda", capability, 32)

    def compile_only(self, *args, warmup, **kwargs):
        compiled.add(run(self, *args, warmup=True, **kwargs))

    with (
        mock.patch("triton.runtime.jit.driver", driver),
        mock.patch.object(triton.JITFunction, "run", compile_only),
        mock.patch.object(recurrent, "_can_run_on", return_value=True),
        mock.patch.object(torch.cuda, "device", contextlib.nullcontext),
    ):
        yield compiled
