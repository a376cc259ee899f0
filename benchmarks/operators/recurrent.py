"""Recurrent layers against torch's: on one core, within a memory budget, and as a wavefront on two cores.

    python -m benchmarks.operators.recurrent [--only wavefront]

A step is forward and backward, with the gradients of the input and of all parameters. Torch has time first, oneDNN for
its LSTM, and the allocator's settings of our workers. Inputs have as many features as the layers have units.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import Tensor, nn

from benchmarks.harness import measure
from benchmarks.harness.measure import Rounds, Spread
from benchmarks.harness.reporting import Report, Target, arguments
from manyhands._internal.host.process_memory import tune_allocator
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.recurrence.modules import GRU, LSTM, RNN

HIDDEN = 128
#: Module, batch, and the target for torch / ours.
ONE_CORE = [(GRU, 8, 4.0), (LSTM, 8, 1.3), (GRU, 32, 1.9), (LSTM, 32, 1.15), (RNN, 8, None)]
BUDGET_TARGET, WAVEFRONT_TARGET = 1.35, 1.3
#: Module, units, steps and batch. In the last row a step is too small to share, so only a wavefront can use both cores.
TWO_CORES = [(LSTM, HIDDEN, 64, 8), (GRU, HIDDEN, 64, 8), (LSTM, HIDDEN, 512, 1), (LSTM, 64, 512, 1)]

Race = Callable[[Mapping[str, nn.Module], Tensor], Rounds]


def race(
    modules: Mapping[str, nn.Module], x: Tensor, *, probe: measure.PingPong, rounds: int, burst_s: float
) -> Rounds:
    """Time training steps of the modules on ``x``, in alternating rounds."""
    dy = torch.randn_like(x.requires_grad_())

    def candidate(module: nn.Module) -> measure.Candidate:
        leaves = [x, *module.parameters()]
        return lambda steps, warm: [
            measure.burst(lambda: torch.autograd.grad(module(x)[0], leaves, dy), steps, warm, 0.0)
        ]

    candidates = {name: candidate(module) for name, module in modules.items()}
    return measure.alternate(candidates, probe, rounds=rounds, burst_s=burst_s, least=1)


def one_core(report: Report, run: Race) -> None:
    """The algorithm that the rule chooses against torch."""
    for kind, batch, target in ONE_CORE:
        modules = {"torch": kind.replaces(HIDDEN, HIDDEN, 2), "ours": kind(HIDDEN, HIDDEN, 2)}
        rounds = run(modules, torch.randn(64, batch, HIDDEN))
        title = f"one core, {kind.__name__}, 2 layers of {HIDDEN}, 64 steps, batch {batch}"
        ratio = rounds.ratio("torch", "ours")
        if target is None:
            report.row(title, rounds, figures={"torch / ours": ratio})
        else:
            report.row(title, rounds, [Target("torch / ours", ratio, "≥", target)])


def budget(report: Report, run: Race) -> None:
    """A tenth of the memory against keeping everything, with the same kernels and with torch's."""
    x, whole = torch.randn(2000, 8, HIDDEN), LSTM(HIDDEN, HIDDEN, 2)
    whole_B = whole.plan(x).peak_B
    tenth = LSTM(HIDDEN, HIDDEN, 2, memory=whole_B // 10)
    rounds = run({"torch": nn.LSTM(HIDDEN, HIDDEN, 2), "keeping all": whole, "a tenth": tenth}, x)
    assert tenth.usage is not None
    targets = [
        Target("time, a tenth / keeping all", rounds.ratio("a tenth", "keeping all"), "≤", BUDGET_TARGET),
        Target("memory, a tenth / keeping all", Spread.of([tenth.usage.peak_B / whole_B]), "≤", 0.1),
    ]
    title = f"budget, LSTM, 2 layers of {HIDDEN}, 2,000 steps, batch 8"
    report.row(title, rounds, targets, {"time, a tenth / torch": rounds.ratio("a tenth", "torch")})
    plan = tenth.plan(x)
    report.note(f"planned: {plan}")
    report.note(f"recomputed cells: {plan.recomputed_cells} planned, {tenth.usage.recomputed_cells} counted")


def wavefront(report: Report, run: Race) -> None:
    """Against layer by layer with both cores: torch's, and our own."""
    if len(os.sched_getaffinity(0)) < 2:
        report.note("the wavefront needs two cores")
        return
    for kind, hidden, steps, batch in TWO_CORES:
        modules = {"torch": kind.replaces(hidden, hidden, 4)}
        modules |= {name: kind(hidden, hidden, 4, algorithm=name) for name in ("fused", "wavefront")}
        rounds = run(modules, torch.randn(steps, batch, hidden))
        targets = [
            Target(f"{name} / wavefront", rounds.ratio(name, "wavefront"), "≥", WAVEFRONT_TARGET)
            for name in ("torch", "fused")
        ]
        report.row(f"two cores, {kind.__name__}, 4 layers of {hidden}, {steps} steps, batch {batch}", rounds, targets)


def main() -> None:
    """The parts whose name contains the text of --only."""
    options = arguments(__doc__ or "", only="one of 'one_core', 'budget' and 'wavefront'")
    if library.load() is None:
        raise SystemExit(library.explain_missing())
    tune_allocator()
    torch.manual_seed(0)
    report = Report("recurrent")
    with contextlib.closing(measure.PingPong()) as probe:
        rounds, burst_s = (1, 0.01) if options.quick else (11, 0.15)
        for part, threads in ((one_core, 1), (budget, 1), (wavefront, 2)):
            if (options.only or "") in part.__name__:
                torch.set_num_threads(threads)
                part(report, partial(race, probe=probe, rounds=options.rounds or rounds, burst_s=burst_s))
    report.finish(options.json)


if __name__ == "__main__":
    main()
