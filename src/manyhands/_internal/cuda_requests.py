"""What the commands know of `scripts.cuda_as_cpu` without loading it: its switch, its counts, and errors of CUDA."""

import collections
import os
import re
import traceback

from manyhands._internal.call_stack import CodeOwner, get_module_name, get_owner

#: With the value 1, the start-up hook translates CUDA. Child processes and other hosts inherit it.
VARIABLE = "MANYHANDS_CUDA_AS_CPU"
#: The function that does so. It lies above the engine and the hook, which therefore know only its name.
TRANSLATOR = "manyhands.scripts.cuda_as_cpu.translations:translate_cuda"
#: How often this process has translated each kind of request.
counts: collections.Counter[str] = collections.Counter()

_MISSING_GPU = re.compile(
    r"not compiled with CUDA|no NVIDIA driver|No CUDA GPUs|CUDA (is )?(not |un)available|cuda\.is_available\(\)"
    r"|no GPUs? |NCCL built in|attribute '_cuda_|ATen_cuda|dummy base class|torch\.cuda\.\w+Tensor|CUDA driver"
    r"|supported gpu backend|CUDAAccelerator|support bf16/gpu|support for cuda devices|'CUDA' backend"
    r"|access accelerator device|requires Ampere|nvidia-smi|NVML|assert .*\.is_cuda"
    r"|ProcessGroupNCCL|non-CPU accelerator|at least one CUDA device",
    re.IGNORECASE,
)
_EXTENSION = re.compile(
    r"CUDA_HOME|nvcc|libcuda|\bflash_attn|FlashAttention ?\d|\b(apex|cupy|xformers|\w+_cuda)'|be a CUDA tensor"
)
_MISSING_KERNEL = re.compile(
    r"not implemented for '(Half|BFloat16|Float8|UInt)|arguments from the 'CPU' backend"
    r"|Unsupported dtype (Half|BFloat16)"
)
_CANNOT = "which --cuda-as-cpu cannot translate"


def note_cuda_error(error: BaseException) -> None:
    """Add a note to an error that comes from the want of a GPU, which Python prints below it."""
    text = _explain(error) if isinstance(error, Exception) else ""
    if text and (note := f"manyhands: {text}") not in getattr(error, "__notes__", ()):
        error.add_note(note)


def _explain(error: Exception) -> str:
    entries = list(traceback.walk_tb(error.__traceback__))
    text = "".join(traceback.format_exception(error, limit=-isinstance(error, AssertionError), chain=False))
    text = text.partition("from user code:")[0]  # torch's compiler quotes lines that are not the cause
    if _CANNOT in text:
        return ""
    if os.environ.get(VARIABLE) != "1" and not counts:
        hint = "the script asks for a GPU. To run it on the CPU as it is, put --cuda-as-cpu before its name."
        return hint if _MISSING_GPU.search(text) else ""
    lines = [f"{frame.f_code.co_filename}:{line}" for frame, line in entries if get_owner(frame) is CodeOwner.USER]
    if "'triton'" in text or any(get_module_name(frame).partition(".")[0] == "triton" for frame, _ in entries):
        need = "a Triton kernel"
    elif _EXTENSION.search(text):
        need = "a CUDA extension"
    elif _MISSING_KERNEL.search(text):
        need = "a kernel that PyTorch lacks on the CPU"
    elif _MISSING_GPU.search(text):
        need = "a part of CUDA"
    else:
        return ""
    return describe_need(lines[-1] if lines else "", need)


def describe_need(line: str, need: str) -> str:
    """Return the message for a line of the script that needs a real GPU."""
    return (
        f"{line or 'the script'} needs {need}, {_CANNOT}. "
        "Look for an option of the script that uses PyTorch's own operators instead."
    )
