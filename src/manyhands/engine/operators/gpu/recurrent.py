"""One recurrent layer on a GPU, forward and backward, in as few launches as its size allows.

With a = W_ih x + b_ih and b = W_hh h + b_hh, both split into gates, a step is:

    LSTM    c' = σ(a₁ + b₁) c + σ(a₀ + b₀) tanh(a₂ + b₂),    h' = σ(a₃ + b₃) tanh(c')
    GRU     n = tanh(a₂ + σ(a₀ + b₀) b₂),                     h' = n + σ(a₁ + b₁) (h − n)
    plain   h' = tanh(a + b) or max(a + b, 0)

One product gives a for all steps, and one each the gradients of x and of the weights (Appleyard, Kočiský and Blunsom
2016, arXiv:1604.01946). The rest is sequential, and in a small layer launching it costs more than computing it.
`choose_launch` picks one of three forms:

    resident   One launch runs all steps, with W_hh in registers (Diamos et al. 2016, "Persistent RNNs"). Unlike in the
               paper a program owns a whole sample, so there is no barrier across the device.
    streamed   The same, but W_hh is read from the caches in every step.
    stepwise   Two launches a step: torch's product, and the whole cell.

For each step and sample, backward keeps 6 H numbers of an LSTM with H units, 5 H of a GRU and H of a plain layer.
Results equal torch's up to rounding and repeat bit for bit. The kernels compute in float32; the products left to torch
follow its setting for TF32. Triton compiles once for each mode and H, whatever the length and the batch.
"""

import contextlib
import functools
import importlib
import os
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import linear

from manyhands.engine.kernels.bindings.kernels import is_plain, is_torch_tracing
from manyhands.engine.operators.recurrence.stack import GATES, backward_by_autograd, step_cell
from manyhands.errors import BadInput, UnknownName

#: The version that the tests compile with. An older torch brings an older one along, and computes by itself.
MIN_TRITON_VERSION = (3, 7)

#: The most weights, with padding, that stay in a multiprocessor's 65,536 registers without spills.
MAX_RESIDENT_WEIGHTS = 3 * 128 * 128
#: The most that one program, and all together, may stream in a step. Estimates, not measurements: at 64 B a cycle and
#: 2 TB/s from the second-level cache these take 12 and 30 µs, and two launches from Python take about 30 µs.
MAX_STREAMED_B, MAX_TOTAL_STREAMED_B = 2**20, 2**26

#: The interpreter keeps the running program's number in a global.
_INTERPRETER_LOCK = threading.Lock()


@dataclass(frozen=True)
class LaunchConfig:
    """How the Triton kernels of a recurrent layer are launched: kernel variant, grid, constants and compiler
    options.
    """

    form: Literal["resident", "streamed", "stepwise"]
    grid: tuple[int, int]
    options: dict[str, int | str]


def choose_launch(mode: str, batch: int, hidden: int) -> LaunchConfig:
    """Choose the Triton kernel variant and launch options for a recurrent layer's cell type, batch and hidden size."""
    gates = GATES[mode]
    block = max(16, 1 << (hidden - 1).bit_length())
    weights_B = 4 * gates * hidden**2
    # One stage: Triton must not move a load to an earlier step, in front of the store that it depends on.
    options: dict[str, int | str] = {"MODE": mode, "G": gates, "H": hidden, "BLOCK": block, "num_stages": 1}
    options["maxnreg"] = 255  # all that a thread can have; otherwise ptxas spills some to fit more programs
    options["enable_fp_fusion"] = True  # Triton's default changes in 3.10, and 3.9 warns if it is left open
    if gates * block**2 <= MAX_RESIDENT_WEIGHTS:
        return LaunchConfig("resident", (batch, 1), options | {"CHUNK": 0, "num_warps": min(8, block**2 // 256)})
    if weights_B <= MAX_STREAMED_B and batch * weights_B <= MAX_TOTAL_STREAMED_B:
        return LaunchConfig(
            "streamed", (batch, 1), options | {"CHUNK": 4096 // block, "num_warps": 8}
        )  # 16 numbers a thread
    block = min(block, 256)
    return LaunchConfig("stepwise", (batch, -(-hidden // block)), options | {"BLOCK": block, "num_warps": 4})


def supports_tensors(*tensors: Tensor | None) -> bool:
    """Return whether these are dense float32 tensors on one device where Triton runs, and torch is not tracing.

    The CPU is such a device if TRITON_INTERPRET=1 was set before Triton was imported. That is slow, and for tests.
    """
    present = [x for x in tensors if x is not None]
    if is_torch_tracing() or not present or not all(is_plain(x) and x.device == present[0].device for x in present):
        return False
    return _can_run_on(present[0].device) and not torch.is_autocast_enabled(present[0].device.type)


def run_layer(
    mode: str,
    x: Tensor,
    h0: Tensor,
    c0: Tensor | None,
    w_ih: Tensor,
    w_hh: Tensor,
    b_ih: Tensor | None,
    b_hh: Tensor | None,
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Run one layer on x [T, B, I]; return the outputs [T, B, H] and the last h and c [B, H]. Only an LSTM has c.

    ``mode`` and the parameters are those of ``nn.RNNBase``. `reference` computes a call that `supports_tensors`
    rejects.
    """
    _check_shapes(mode, x, h0, c0, w_ih, w_hh, b_ih, b_hh)
    if not supports_tensors(x, h0, c0, w_ih, w_hh, b_ih, b_hh):
        return reference(mode, x, h0, c0, w_ih, w_hh, b_ih, b_hh)
    inputs = (x, h0, c0, w_ih, w_hh, b_ih, b_hh)
    keep = torch.is_grad_enabled() and any(t is not None and t.requires_grad for t in inputs)
    y, h, c = _TritonLayerFunction.apply(mode, keep, *inputs)
    return y, h, c


def reference(
    mode: str,
    x: Tensor,
    h0: Tensor,
    c0: Tensor | None,
    w_ih: Tensor,
    w_hh: Tensor,
    b_ih: Tensor | None,
    b_hh: Tensor | None,
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Compute `run_layer` in plain torch, operation by operation. Unlike cuDNN, this has second derivatives."""
    state = [h0] if c0 is None else [h0, c0]
    outputs = []
    for a in linear(x, w_ih, b_ih).unbind():
        state = step_cell(mode, a, linear(state[0], w_hh, b_hh), state)
        outputs.append(state[0])
    return torch.stack(outputs), state[0].clone(), state[1] if mode == "LSTM" else c0


def _check_shapes(mode: str, x: Tensor, h0: Tensor, *others: Tensor | None) -> None:
    """Check the mode and the shapes, which the kernels rely on."""
    if mode not in GATES:
        raise UnknownName("mode of a recurrent layer", mode, GATES)
    if x.dim() != 3 or h0.dim() != 2 or len(x) == 0:
        raise BadInput(
            f"A recurrent layer got x as {list(x.shape)} and h0 as {list(h0.shape)}. "
            "It needs [steps, batch, inputs] with at least one step, and [batch, hidden]."
        )
    _, batch, inputs = x.shape
    hidden = h0.shape[1]
    rows = GATES[mode] * hidden
    state = [batch, hidden]
    shapes = (state, state if mode == "LSTM" else None, [rows, inputs], [rows, hidden], [rows], [rows])
    for name, tensor, expected in zip(("h0", "c0", "w_ih", "w_hh", "b_ih", "b_hh"), (h0, *others), shapes, strict=True):
        actual = None if tensor is None else list(tensor.shape)
        if actual != expected and not (actual is None and name.startswith("b_")):
            raise BadInput(
                f"A layer of mode {mode} got {name} as {actual}. "
                f"With x as {list(x.shape)} and {hidden} hidden units it must be {expected}."
            )


class _TritonLayerFunction(torch.autograd.Function):
    """The autograd function of one recurrent layer on Triton; ``recurrent_kernels.py`` describes its arrays."""

    @staticmethod
    def forward(ctx: Any, mode: str, keep: bool, *inputs: Any) -> tuple[Tensor, Tensor, Tensor | None]:
        x, h0, c0, w_ih, w_hh, b_ih, b_hh = inputs
        steps = len(x)
        batch, hidden = h0.shape
        hs = _allocate_states(h0, steps)
        cs = None if c0 is None else _allocate_states(c0, steps)
        kept = x.new_empty(steps, batch, 4 * hidden) if keep and GATES[mode] > 1 else None
        ctx.mode = mode
        ctx.launch = choose_launch(mode, batch, hidden)
        with _launch_context(x.device):
            _run_forward(ctx.launch, linear(x.flatten(0, 1), w_ih, b_ih).contiguous(), w_hh, b_hh, hs, cs, kept)
        ctx.save_for_backward(*inputs, hs, cs, kept)
        # Copies, because the caller may change them in place.
        return hs[1:].clone(), hs[-1].clone(), None if cs is None else cs[-1].clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Tensor | None, ...]:
        *inputs, hs, cs, kept = ctx.saved_tensors
        x, _, _, w_ih, w_hh, _, _ = inputs
        needed = ctx.needs_input_grad[2:]
        with torch.autocast(x.device.type, enabled=False):  # as in forward
            if torch.is_grad_enabled() or not supports_tensors(*gradients, w_hh, hs, cs, kept):
                forward = functools.partial(reference, ctx.mode)
                return None, None, *backward_by_autograd(forward, inputs, gradients, needed)
            arrays: list[Any] = [None if t is None else _make_aligned(t) for t in (*gradients, w_hh, hs, cs, kept)]
            with _launch_context(x.device):
                d_from_x, d_from_h, dh0, dc0 = _run_backward(ctx.mode, ctx.launch, *arrays)
            dx = (d_from_x @ w_ih).view(x.shape) if needed[0] else None
            dw_ih = d_from_x.T @ x.flatten(0, 1) if needed[3] else None
            dw_hh = d_from_h.T @ hs[:-1].flatten(0, 1) if needed[4] else None
            db_ih = d_from_x.sum(0) if needed[5] else None
            db_hh = d_from_h.sum(0) if needed[6] else None
        return None, None, dx, dh0, dc0, dw_ih, dw_hh, db_ih, db_hh


def _run_forward(
    launch: LaunchConfig,
    from_x: Tensor,
    w_hh: Tensor,
    b_hh: Tensor | None,
    hs: Tensor,
    cs: Tensor | None,
    kept: Tensor | None,
) -> None:
    """Run the forward kernels over all time steps, writing hidden states, cell states and the gates saved for backward.

    They go to ``hs`` and ``cs``, after the initial states, and to ``kept``.
    """
    steps, batch, hidden = hs[1:].shape
    bias = hs.new_zeros(len(w_hh)) if b_hh is None else _make_aligned(b_hh)
    if launch.form == "stepwise":
        cell = _load_kernels().forward_step[launch.grid]
        weights = _make_aligned(w_hh.T)
        from_h = hs.new_empty(batch, len(w_hh))
        for step in range(steps):
            torch.addmm(bias, hs[step], weights, out=from_h)
            cell(from_x, from_h, hs, cs, kept, step, batch, **launch.options)
    else:
        weights = _make_aligned(w_hh.reshape(-1, hidden, hidden).mT)
        _load_kernels().forward_all[launch.grid](from_x, weights, bias, hs, cs, kept, steps, batch, **launch.options)


def _run_backward(
    mode: str, launch: LaunchConfig, dy: Tensor, dh: Tensor, dc: Tensor | None, w_hh: Tensor, *saved: Tensor | None
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """Run the backward kernels; return the gradients of the input and hidden projections, and of the initial states.

    The first two have shape [T·B, G·H]. ``saved`` is hs, cs and kept.
    """
    steps, batch, _ = dy.shape
    d_from_x = dy.new_empty(steps, batch, len(w_hh))
    d_from_h = torch.empty_like(d_from_x) if mode == "GRU" else d_from_x
    arrays = (*saved, d_from_x, d_from_h)
    # Steps write to these in turn, since a kernel must not write where it reads.
    states = [(torch.empty_like(dh), None if dc is None else torch.empty_like(dc)) for _ in range(2)]
    if launch.form == "stepwise":
        cell = _load_kernels().backward_step[launch.grid]
        for step in reversed(range(steps)):
            cell(dy, dh, dc, *states[step % 2], *arrays, step, batch, **launch.options)
            dh, dc = states[step % 2]
            dh.addmm_(d_from_h[step], w_hh)
    else:
        _load_kernels().backward_all[launch.grid](dy, dh, dc, *states[0], w_hh, *arrays, steps, batch, **launch.options)
    return d_from_x.flatten(0, 1), d_from_h.flatten(0, 1), *states[0]


def _allocate_states(first: Tensor, steps: int) -> Tensor:
    states = first.new_empty(steps + 1, *first.shape)
    states[0] = first
    return states


def _make_aligned(x: Tensor) -> Tensor:
    """Make ``x`` contiguous and 16-byte aligned. Otherwise Triton would compile another kernel, with narrow loads."""
    return x if x.is_contiguous() and x.data_ptr() % 16 == 0 else x.clone(memory_format=torch.contiguous_format)


@contextlib.contextmanager
def _launch_context(device: torch.device) -> Iterator[None]:
    if _load_kernels().INTERPRETED:
        with _INTERPRETER_LOCK, np.errstate(all="ignore"):  # it computes by NumPy, which warns of overflow and NaN
            yield
    else:
        with torch.cuda.device(device):  # Triton launches on the current device, wherever the tensors lie
            yield


def _can_run_on(device: torch.device) -> bool:
    if device.type == "cpu":  # the first condition saves ordinary calls the import of Triton
        return "TRITON_INTERPRET" in os.environ and _load_kernels() is not None and _load_kernels().INTERPRETED
    return device.type == "cuda" and _is_supported(device) and _load_kernels() is not None


@functools.cache
def _is_supported(device: torch.device) -> bool:
    """Return whether the device is an NVIDIA GPU of Ampere or later. Torch calls AMD's "cuda" too; their warps are
    wider.
    """
    return torch.version.hip is None and torch.cuda.get_device_capability(device) >= (8, 0)


@functools.cache
def _load_kernels() -> Any:
    """Return the module of the kernels, or None without a recent Triton."""
    try:
        import triton
    except ImportError:
        return None
    if tuple(map(int, triton.__version__.split(".")[:2])) < MIN_TRITON_VERSION:
        return None
    return importlib.import_module("manyhands.engine.operators.gpu.recurrent_kernels")
