"""`torch.compile`: torch writes one program for forward and backward, compiles it, and calls that.

Cost: compiling takes from ten seconds to more than a minute in every worker, at its first step, and again when the size
of a batch changes for the first time. Gradients are those of ``eager`` up to rounding. The loss and evaluations are
computed by plain torch. On a GPU torch writes its kernels in Triton, which needs a compiler and Python's headers, too.
"""

import functools
import importlib.util
import subprocess
import sysconfig
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import nn

from manyhands._internal.torch_compat.compiler import find_cpp_compiler, guarding_module_hooks
from manyhands.engine.engine import Engine, Program

#: A program for testing the compiler. Torch's programs include Python's headers, so these must be installed.
COMPILER_TEST_SOURCE = "#include <Python.h>\nint main() { return 0; }\n"
#: The oldest compute capability for which torch writes Triton kernels (torch/utils/_triton.py).
MIN_COMPUTE_CAPABILITY = (7, 0)


class CompiledEngine(Engine):
    """Computes with `torch.compile`; pays off in long runs, because compiling takes tens of seconds."""

    name: ClassVar[str] = "compiled"

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Return why the model cannot be compiled: its forward pass communicates, or no C++ compiler works."""
        if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
            return "SyncBatchNorm looks at all workers' samples, which is no part of a program for one"
        return find_compiler_problem()

    def find_obstacle_on_device(self, device: str, model: nn.Module, loss: Any, inputs: Any, target: Any) -> str:
        """Return why the model cannot be compiled for ``device``, including missing GPU support; empty if it can."""
        return (find_gpu_problem() if device == "cuda" else "") or self.find_obstacle(model, loss, inputs)

    def start(self, model: nn.Module, loss: Any) -> Program:
        """Compile the model; the result shares the parameters and buffers of ``model``."""
        return Program(compile_call(model))


def compile_call(call: Callable[..., Any]) -> Callable[..., Any]:
    """Apply `torch.compile` to a callable such that module hooks added later still run; by default they are ignored."""
    compiled = torch.compile(call)

    def call_compiled(*args: Any, **kwargs: Any) -> Any:
        with guarding_module_hooks():
            return compiled(*args, **kwargs)

    return call_compiled


def find_gpu_problem() -> str:
    """Return why torch can compile for none of this machine's GPUs; empty if it can, or if there are none."""
    capabilities = [torch.cuda.get_device_capability(gpu) for gpu in range(torch.cuda.device_count())]
    if capabilities and max(capabilities) < MIN_COMPUTE_CAPABILITY:
        needed, newest = (f"{major}.{minor}" for major, minor in (MIN_COMPUTE_CAPABILITY, max(capabilities)))
        return f"torch.compile needs a GPU of compute capability {needed} or more, and this one has {newest}"
    if capabilities and importlib.util.find_spec("triton") is None:
        return "torch.compile needs Triton on a GPU, which is not installed (pip install triton)"
    return ""


@functools.cache
def find_compiler_problem() -> str:
    """Return why torch cannot compile here; empty if a small program compiles."""
    try:
        compiler = find_cpp_compiler()
    except Exception as e:  # torch raises another class for each thing that may be missing
        return f"torch.compile finds no C++ compiler ({' '.join(str(e).split()) or type(e).__name__})"
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder) / "tried.cpp"
        source.write_text(COMPILER_TEST_SOURCE, encoding="utf-8")
        headers = sysconfig.get_path("include")
        command = [compiler, f"-I{headers}", "-c", str(source), "-o", str(source.with_suffix(".o"))]
        try:
            result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
        except (OSError, subprocess.TimeoutExpired) as e:
            return f"the C++ compiler {compiler} does not run ({e})"
    if result.returncode:
        error = next((line for line in result.stderr.splitlines() if "error" in line), "it fails without a message")
        return f"the C++ compiler {compiler} cannot compile a small program with Python's headers ({error.strip()})"
    return ""
