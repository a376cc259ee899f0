"""What `mh.operators.replace` gains on whole networks that no kernel or rule was tuned to.

steps      forward, backward and update, against torch in its better layout; on one thread and on two
predicted  `mh.predict` against `mh.train`, with the native engine
deadline   the setting that `meet_deadline` finds for a trained perceptron, against the best batch of plain torch

python benchmarks/replace.py [--quick] [--json FILE] [--rounds N]
"""

from __future__ import annotations

import contextlib
import copy
import statistics
from collections.abc import Callable

import torch
from _measure import Group, Report, Spread, Target, alternate, arguments
from torch import Tensor, nn
from torch.nn import functional as F

import manyhands as mh
from manyhands import data
from manyhands._internal.host import process_memory
from manyhands._internal.timing import time_call

TORCH, LAST, RULE, MEASURED = "torch", "torch, channels last", "replace(model)", "replace(model, inputs)"


def block(inputs: int, outputs: int) -> nn.Module:
    """Two convolutions, each normalised."""
    layers = [(nn.Conv2d(n, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU()) for n in (inputs, outputs)]
    return nn.Sequential(*layers[0], *layers[1])


class UNet(nn.Module):
    """Gives each pixel one of five classes."""

    def __init__(self) -> None:
        super().__init__()
        self.down = nn.ModuleList([block(3, 24), block(24, 48), block(48, 96)])
        self.up, self.output = nn.ModuleList([block(144, 48), block(72, 24)]), nn.Conv2d(24, 5, 1)

    def forward(self, x: Tensor) -> Tensor:
        """Scores of shape (samples, classes, height, width)."""
        levels = [self.down[0](x)]
        for layer in self.down[1:]:
            levels.append(layer(F.max_pool2d(levels[-1], 2)))
        x = levels.pop()
        for layer in self.up:
            x = layer(torch.cat((F.interpolate(x, scale_factor=2), levels.pop()), 1))
        return self.output(x)

    @staticmethod
    def batch() -> tuple[Tensor, Tensor]:
        """Inputs and targets."""
        return torch.randn(6, 3, 48, 64), torch.randint(5, (6, 48, 64))


class Tagger(nn.Module):
    """Gives each word one of 17 tags, by a bidirectional LSTM."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.output = nn.Embedding(5000, 100), nn.Linear(300, 17)
        self.lstm = nn.LSTM(100, 150, 2, batch_first=True, bidirectional=True, dropout=0.2)

    def forward(self, x: Tensor) -> Tensor:
        """Scores of shape (samples, tags, words)."""
        return self.output(self.lstm(self.words(x))[0]).transpose(1, 2)

    @staticmethod
    def batch() -> tuple[Tensor, Tensor]:
        """Inputs and targets."""
        return torch.randint(5000, (12, 40)), torch.randint(17, (12, 40))


def candidate(rank: int, network: type[UNet | Tagger], how: str, threads: int) -> Callable[[], None]:
    """A training step."""
    process_memory.tune_allocator()
    torch.set_num_threads(threads)
    torch.manual_seed(0)
    model, (x, target) = network(), network.batch()
    if how == LAST:
        model, x = (value.to(memory_format=torch.channels_last) for value in (model, x))
    elif how == RULE:
        mh.operators.replace(model)
    elif how == MEASURED:
        mh.operators.replace(model, algorithms=mh.operators.tune(model, x, fresh=True).algorithms)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)

    def step() -> None:
        optimizer.zero_grad()
        F.cross_entropy(model(x), target).backward()
        optimizer.step()

    return step


def steps(report: Report, network: type[UNet | Tagger], threads: int, turns: int) -> None:
    """Time the steps of one network."""
    rivals = (TORCH, LAST) if network is UNet else (TORCH,)
    with contextlib.ExitStack() as stack:
        groups = {
            how: stack.enter_context(contextlib.closing(Group(1, candidate, network, how, threads)))
            for how in (*rivals, RULE, MEASURED)
        }
        rounds = alternate(groups, lambda: None, rounds=turns, burst_s=0.2)
    best = rounds.fastest(rivals)
    targets = [Target(f"{best} / {how}", rounds.ratio(best, how), "≥", 1) for how in (RULE, MEASURED)]
    report.row(f"{network.__name__}, threads={threads}", rounds, targets)


def predicted(report: Report, network: type[UNet | Tagger], turns: int) -> None:
    """Predict and train in turns."""
    batch = network.batch()
    task = mh.Task(model=network, data=batch, loss=nn.CrossEntropyLoss(), batch_size=len(batch[0]), steps=20)
    plan = mh.Plan(workers=1, threads=1, engine="native")
    ratios = [
        mh.predict(task, plan, fresh=True).step_s / mh.train(task, plan, progress=False).summary.step_s.median
        for _ in range(turns)
    ]
    report.note("{}: predicted / trained step {:.2f} ({:.2f} – {:.2f})".format(network.__name__, *Spread.of(ratios)))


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
    report.note(
        f"batch {ours[1]}, {statistics.fmean(s <= deadline_s for s in times[ours]):.1%} in time, {rates[ours]:,.0f} "
        f"samples/s (torch {torchs:,.0f}), accuracy {result.best.accuracy:.2%} (float32 {result.full_accuracy:.2%})"
    )


def main() -> None:
    """Measure and report."""
    args, report = arguments(__doc__), Report("replace")
    process_memory.tune_allocator()
    for network in (UNet, Tagger):
        for threads in (1, 2):
            steps(report, network, threads, args.rounds or (2 if args.quick else 9))
        predicted(report, network, 1 if args.quick else 3)
    deadline(report, "digits" if args.quick else "auto")
    report.finish(args.json)


if __name__ == "__main__":
    main()
