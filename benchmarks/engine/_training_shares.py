"""Samples where the time of an accelerated training goes, and counts the operations of its programs' products."""

from __future__ import annotations

import collections
import dis
import functools
import signal
import traceback
from collections.abc import Callable
from pathlib import PurePath
from types import FrameType

import torch

from benchmarks.harness.stopwatch import read_clock

INTERVAL_S = 0.002
#: The engine's functions, by file and name, below which it prepares or checks programs.
PREPARING = {("endings", "run_logged"), ("endings", "_record"), ("tape", "recover"), ("steps", "_compare")}
PREPARING |= {("steps", "_compute_by_torch"), ("replay", "_run_segments")}
#: Those whose own time is that of native kernels.
KERNELS = {
    ("executable", "run_kernel"),
    ("kernels", "multiply"),
    ("executable", "run"),
    ("clipping", "_walk"),
    ("_training_shares", "run"),
}
SCRIPT = "the script and torch"


def classify(frame: FrameType) -> str:
    """Return to whom the time of a frame belongs. A signal arrives when the C function that it has called returns."""
    paths = [(f.f_code.co_filename, f.f_code.co_name) for f, _ in traceback.walk_stack(frame)]
    ours = [(PurePath(path).stem, name) for path, name in paths if "/manyhands/engine/" in path]
    if not PREPARING.isdisjoint(ours):
        return "recording and checking"
    passes_call_on = dis.opname[frame.f_code.co_code[frame.f_lasti]] == "CALL_FUNCTION_EX"
    if "/manyhands/engine/operators/" in paths[0][0] or (PurePath(paths[0][0]).stem, paths[0][1]) in KERNELS:
        return "kernels"
    is_engine = "/manyhands/engine/" in paths[0][0] or "/manyhands/_internal/" in paths[0][0]
    return "the engine's bookkeeping" if is_engine and not passes_call_on else SCRIPT


class ShareSampler:
    """Samples this process from now on, which slows it by a few per cent."""

    def __init__(self) -> None:
        from manyhands.engine.kernels.bindings import walker
        from manyhands.engine.tape.compile.executable import Executable
        from manyhands.engine.tape.ir.sizes import get_hint

        self._seconds = collections.Counter()
        self._flops = 0
        add_kernels = Executable._add_kernels

        # Tables run kernels without a frame of Python, so these get one that a sample can see.
        def run(table: Callable[..., object], flops: int, *arguments: object) -> None:
            self._flops += flops
            table(*arguments)

        def add_visible_kernels(executable: Executable, code: list) -> Callable[..., None]:
            return functools.partial(run, add_kernels(executable, code), sum(get_hint(x.flops) for x in code))

        Executable._add_kernels = add_visible_kernels
        update = walker.make_table("update", "abcdefg", walker.update(*map(walker.argument, range(7))))
        walker.update = functools.partial(walker.call, run, update, 0)
        self._last = read_clock()
        signal.signal(signal.SIGALRM, self._sample)
        signal.setitimer(signal.ITIMER_REAL, INTERVAL_S, INTERVAL_S)

    def _sample(self, _: int, frame: FrameType) -> None:
        # Signals merge during a long C function. Counting whole ticks keeps the Python before it out of its share.
        elapsed_s = (read_clock() - self._last) // INTERVAL_S * INTERVAL_S
        self._last += elapsed_s
        self._seconds[classify(frame)] += elapsed_s

    def stop(self) -> dict[str, float]:
        """Return the shares, and that which the products would take at 80 % of the peak, at their recorded sizes."""
        from manyhands.engine.tape.lower.rules.products import measure_peak_flops

        signal.signal(signal.SIGALRM, signal.SIG_IGN)
        products = {
            "products at 80 % of the peak": self._flops / (0.8 * measure_peak_flops() * torch.get_num_threads())
        }
        return {name: seconds / self._seconds.total() for name, seconds in (dict(self._seconds) | products).items()}
