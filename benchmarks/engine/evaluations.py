"""A model's first evaluation, in PyTorch and with `mh.accelerate`: 100 batches without gradients, and their losses.

The models are those in the mean of steps.py, except the PINN, whose loss needs gradients. Each has trained for 20
steps, which are not timed. The time includes logging, recording and checking the evaluation. The candidates run in
alternating slices (see `harness.stopwatch`).

    python -m benchmarks.engine.evaluations [--cases resnet20,gpt] [--against COMMIT] [--json FILE]
"""

from __future__ import annotations

import itertools
from functools import partial

import torch

from benchmarks.harness.cases import compare_cases, make_parser
from benchmarks.harness.stopwatch import read_clock, wait_for_rivals
from benchmarks.models.families import FAMILIES

CASES = [name for name, family in FAMILIES.items() if family.in_mean and name != "pinn"]
TRAINING_STEPS = 20


def time_evaluation(name: str, count: int) -> float:
    """Return the time of an evaluation of ``count`` batches in this process."""
    family = FAMILIES[name]
    model, batches = family.build_model(), family.draw_batches(min(count, TRAINING_STEPS))
    optimizer = family.optimizer(model.parameters())
    for batch in batches:
        optimizer.zero_grad()
        family.loss(model, *batch).backward()
        optimizer.step()
    wait_for_rivals()
    began_s = read_clock()
    model.eval()
    with torch.no_grad():
        for batch in itertools.islice(itertools.cycle(batches), count):
            family.loss(model, *batch).item()
    return read_clock() - began_s


def main() -> None:
    """Measure and print."""
    parser = make_parser(__doc__, CASES)
    parser.add_argument("--batches", type=int, default=100, help="of each evaluation (default: 100)")
    parser.add_argument("--quick", dest="batches", action="store_const", const=2, help="a smoke test")
    options = parser.parse_args()
    titles = {name: FAMILIES[name].title for name in CASES}
    compare_cases(
        "evaluations", titles, options, partial(time_evaluation, count=options.batches), unit="ms", has_mean=True
    )


if __name__ == "__main__":
    main()
