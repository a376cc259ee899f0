"""One recurrent layer on a GPU: our Triton kernels against cuDNN and against a loop of torch's operations.

    python -m benchmarks.gpu.operators [--quick] [--json FILE]

A burst is timed by the host between two waits for the device, so launches count. cuDNN has its weights in one block,
and runs both in float32, as the others do, and with TF32, which is torch's default. Where a layer runs in one launch,
our stepwise form is measured too: that shows whether the limits of `recurrent.choose_launch` suit the device.

With TRITON_INTERPRET=1 and no device, tiny layers run on the CPU. That tries this file; its figures mean nothing.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from functools import partial
from unittest import mock

import torch
from torch import Tensor, nn

from benchmarks.harness.measure import Burst, alternate
from benchmarks.harness.reporting import Report, arguments, describe_machine
from manyhands.engine.operators.gpu import recurrent

#: Steps, batch and hidden units, on both sides of the limits between the forms.
SIZES = ((64, 8, 64), (64, 8, 128), (64, 32, 128), (512, 32, 128), (64, 256, 128), (64, 32, 256), (64, 64, 1024))
MODULES = {"LSTM": nn.LSTM, "GRU": nn.GRU, "RNN_TANH": nn.RNN}
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def timed(
    step: Callable[[], object], setting: Callable[[], contextlib.AbstractContextManager[object]], calls: int, warm: int
) -> list[Burst]:
    """One burst. Only its mean is known, since the host does not wait for single calls."""
    synchronize = torch.get_device_module(DEVICE).synchronize
    with setting():
        for _ in range(warm):
            step()
        synchronize()
        start = time.perf_counter()
        for _ in range(calls):
            step()
        synchronize()
        mean_s = (time.perf_counter() - start) / calls
    return [Burst(mean_s, mean_s)]


def measure(report: Report, mode: str, size: tuple[int, int, int], *, training: bool, rounds: int) -> None:
    """One row, after a check that we compute what cuDNN does."""
    steps, batch, hidden = size
    module = MODULES[mode](hidden, hidden).to(DEVICE).train(training)
    parameters = list(module.parameters())
    x = torch.randn(steps, batch, hidden, device=DEVICE, requires_grad=True)
    dy, h0 = torch.randn_like(x), x.new_zeros(batch, hidden)
    c0 = torch.zeros_like(h0) if mode == "LSTM" else None

    def step(forward: Callable[..., tuple[Tensor, ...]], *inputs: object) -> tuple[Tensor, ...]:
        with torch.set_grad_enabled(training):
            y = forward(*inputs)[0]
        return (y, *torch.autograd.grad(y, [x, *parameters], dy)) if training else (y,)

    ours, loop = (partial(step, f, mode, x, h0, c0, *parameters) for f in (recurrent.run_layer, recurrent.reference))
    cudnn = partial(step, module, x, h0[None] if c0 is None else (h0[None], c0[None]))
    float32, tf32 = (partial(torch.backends.cudnn.flags, enabled=True, allow_tf32=allow) for allow in (False, True))
    with float32():
        for result, expected in zip(ours(), cudnn(), strict=True):
            torch.testing.assert_close(result, expected, rtol=0, atol=1e-3 * expected.abs().max().item())

    candidates = {
        "ours": partial(timed, ours, contextlib.nullcontext),
        "cuDNN": partial(timed, cudnn, float32),
        "cuDNN with TF32": partial(timed, cudnn, tf32),
        "loop": partial(timed, loop, contextlib.nullcontext),
    }
    form = recurrent.choose_launch(mode, batch, hidden).form
    if form != "stepwise":
        stepwise = partial(mock.patch.multiple, recurrent, RESIDENT_WEIGHTS=0, STREAMED_B=0)
        candidates["stepwise"] = partial(timed, ours, stepwise)
    measured = alternate(candidates, lambda: None, rounds=rounds, burst_s=0.02, least=1)
    passes = "forward and backward" if training else "forward"
    ratios = {f"{name} / ours": measured.ratio(name, "ours") for name in candidates if name != "ours"}
    report.row(f"{mode}, {steps} steps, batch {batch}, hidden {hidden} ({form}), {passes}", measured, figures=ratios)


def main() -> None:
    """Measure, or print in one line why that is impossible."""
    options = arguments(__doc__)
    if not recurrent.supports_tensors(torch.ones(1, device=DEVICE)):
        print(
            f"No CUDA device is visible to torch {torch.__version__}, so nothing ran. "
            "This needs an NVIDIA GPU and a build of torch for CUDA."
            if DEVICE == "cpu"
            else "Nothing ran: this needs an NVIDIA GPU of compute capability 8.0 or more, and the extra triton."
        )
        return
    torch.manual_seed(0)
    report = Report("gpu_operators", machine=describe_machine("triton"))
    if DEVICE == "cpu":
        report.note("Triton's interpreter, and torch on the CPU in place of cuDNN: the figures mean nothing")
        sizes = ((2, 2, 8),)
    else:
        report.note(
            f"{torch.cuda.get_device_name()}, CUDA {torch.version.cuda}, cuDNN {torch.backends.cudnn.version()}"
        )
        sizes = SIZES[:2] if options.quick else SIZES
    for mode in MODULES:
        for size in sizes:
            for training in (True, False):
                measure(report, mode, size, training=training, rounds=options.rounds or (2 if options.quick else 7))
    report.finish(options.json)


if __name__ == "__main__":
    main()
