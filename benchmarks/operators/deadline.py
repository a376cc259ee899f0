"""The setting that `meet_deadline` finds for a trained perceptron, against the best batch of plain torch.

python -m benchmarks.operators.deadline [--quick] [--json FILE]
"""

from __future__ import annotations

import copy
import statistics

import torch

import manyhands as mh
from benchmarks.harness.reporting import Report, arguments
from manyhands._internal.host import process_memory
from manyhands._internal.timing import time_call
from manyhands.tasks import data


def deadline(report: Report, source: str, deadline_s: float = 5e-3) -> None:
    """Choose a setting, then measure it anew in turns with torch at several batch sizes."""
    task = mh.Task(model="perceptron(hidden=(2048, 2048))", data=source, steps=300)
    model, test = mh.train(task, mh.Plan(workers=1), progress=False).model.eval(), data.load(source).test
    x, labels = test.rows(torch.arange(len(test)))
    torch.set_num_threads(1)
    result = mh.operators.meet_deadline(
        model.requires_grad_(False),
        x[:256],
        deadline=deadline_s,
        accuracy_loss=0.5,
        accuracy=lambda model: (model(x).argmax(1) == labels).float().mean(),
        fresh=True,
    )
    ours = mh.operators.replace(copy.deepcopy(model), algorithms=result.algorithms), result.best.batch_size
    times = {setting: [] for setting in (ours, *((model, n) for n in (1, 4, 8, 12, 16, 20, 24, 32, 48)))}
    for _ in range(10):
        for (network, n), seconds in times.items():
            seconds += [time_call(lambda: network(x[:n])) for _ in range(21)][1:]  # noqa: B023
    rates = {setting: setting[1] / statistics.median(seconds) for setting, seconds in times.items()}
    # Torch's setting need only be in time at the median.
    torchs = max((rate for (m, n), rate in rates.items() if m is model and n / rate <= deadline_s), default=0)
    report.heading(f"{task.model} within {1e3 * deadline_s:g} ms")
    report.record(task.model, {"ours": rates[ours], "torch": torchs})
    report.note(
        f"batch {ours[1]}, {statistics.fmean(s <= deadline_s for s in times[ours]):.1%} in time, {rates[ours]:,.0f} "
        f"samples/s (torch {torchs:,.0f}), accuracy {result.best.accuracy:.2%} (float32 {result.full_accuracy:.2%})"
    )


def main() -> None:
    """Measure and report."""
    args, report = arguments(__doc__), Report("deadline")
    process_memory.tune_allocator()
    deadline(report, "digits" if args.quick else "auto")
    report.finish(args.json)


if __name__ == "__main__":
    main()
