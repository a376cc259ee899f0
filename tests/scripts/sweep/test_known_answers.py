"""On generated logs and tables, a sweep finds the right best setting and epoch, or none with the reason."""

import json
import math
import random
import statistics
from typing import NamedTuple

import pytest

from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.ranking import SweepRanking
from manyhands.scripts.sweep.results import SweepResults
from manyhands.scripts.sweep.settings import SettingsGrid, parse_values
from manyhands.scripts.sweep.sweep import ScriptSweep
from tests.launch.hosts.fake_ssh import write_files


class Epoch(NamedTuple):
    number: int
    val: float
    test: float | None


def print_lines(template, epochs):
    """Format each epoch. What follows a ``|`` is left out if it has no test score."""
    return "".join((template if x.test else template.partition("|")[0]).format(*x) + "\n" for x in epochs)


def write_rows(epochs):
    return "epoch,val,test\n" + "".join(f"{n},{val},\n" + f"{n},,{test}\n" * bool(test) for n, val, test in epochs)


def list_entries(epochs):
    return [{"epoch": n, name: x} for n, val, test in epochs for name, x in (("val", val), ("test", test)) if x]


#: How an output has the two scores, whether it names their epoch, and whether it shows that they belong together.
OUTPUTS = {
    "one line": ("epoch {}: val {} | test {}", True, True),
    "two lines": ("Epoch {0}/99 val={1}|\nEpoch {0}/99 test={2}", True, True),
    "steps": ("step {} val: {} | test: {}", True, True),
    "best so far": ("best epoch 0, epoch {}: val {} | test {}", True, True),
    "heading": ("Epoch {}\n-----\nscore on val: {}|\nscore on test: {}", True, True),
    "no epoch, one line": ("scores: val {1} | test {2}", False, True),
    "no epoch, two lines": ("val {1}|\ntest {2}", False, False),
    "epoch comes last": ("val {1}\nepoch {0} is done|\ntest {2}", False, False),
}
TABLES = {
    "log.csv": write_rows,
    "log.jsonl": lambda epochs: "\n".join(map(json.dumps, list_entries(epochs))),
    "log.json": lambda epochs: json.dumps(list_entries(epochs)),
}
OPENINGS = (
    "",
    "before training: val 0.01\n",
    "untrained test 0.02\n",
    "Namespace(epochs=9)\ninitial val 0.01 test 0.02\n",
)
CLOSINGS = "", "final model: test 0.03\n", "Best val: {1}\n", "Best val: {1} at epoch {0}\nlast model's test: 0.03\n"


def draw_epochs(rng, level):
    """Return epochs with gaps, whose best score is ``level``. The first two have a test score."""
    numbers = sorted(rng.sample(range(1, 12), rng.randint(3, 8)))
    scores = [round(level - x / 100, 4) for x in rng.sample(range(len(numbers)), len(numbers))]
    tests = [x / 1000 if n < 2 or rng.random() < 0.8 else None for n, x in enumerate(rng.sample(range(100, 999), 8))]
    return list(map(Epoch, numbers, scores, tests))


def generate(rng, path):
    """Write a sweep; return it with each trial's best epoch, or what has happened instead."""
    style = rng.choice([*OUTPUTS, *TABLES])
    grid = SettingsGrid([parse_values(f"model=1..{rng.randint(2, 4)}"), parse_values(f"fold=1..{rng.randint(1, 4)}")])
    metrics = [f"{style}:{name}" if style in TABLES else name for name in ("val", "test")]
    options = {"objective": "val", "is_maximized": True, "at_best_epoch": True, "mean_over": ["fold"]}
    sweep = ScriptSweep(id="", words=["a.py"], grid=grid, metrics=metrics, **options)
    (folder := SweepFolder(path)).store(sweep)
    # A fold matters more than a model, and the order of the models is the same on each.
    models, folds = rng.sample(range(10, 20), 4), rng.sample(range(20, 80, 10), 4)
    opening, closing, truth = rng.choice(OPENINGS), rng.choice(CLOSINGS), {}
    for settings in grid:
        model, fold = int(settings["model"]), int(settings["fold"])
        fate = rng.choices(["done", "failed", "silent", "missing"], [16, 2, 1, 1])[0]
        epochs = draw_epochs(rng, (models[model - 1] + folds[fold - 1]) / 100)
        best = max(epochs, key=lambda x: x.val)
        truth[model, fold] = best if fate == "done" else fate
        if fate == "missing":
            continue
        attempt = folder.begin("any")
        if fate != "silent" and style in TABLES:
            write_files({attempt / "files" / style: TABLES[style](epochs)})
        elif fate != "silent":
            (attempt / "output.log").write_text(
                opening + print_lines(OUTPUTS[style][0], epochs) + closing.format(*best)
            )
        TrialRecord(settings=settings, status="failed" if fate == "failed" else "done", seconds=1).store(attempt)
        folder.settle(attempt)
    return sweep, folder, style, truth, models


def find_best(truth, models):
    """Return the strongest model that has a score, if the evidence shows that; otherwise None."""
    scored, failed = {model: set() for model, _ in truth}, {model: set() for model, _ in truth}
    for (model, fold), outcome in truth.items():
        if outcome != "missing":
            (scored if isinstance(outcome, Epoch) else failed)[model].add(fold)
    rivals = [model for model in scored if scored[model]]
    best = max(rivals, key=lambda model: models[model - 1], default=None)
    return best if all(scored[best] & scored[x] and failed[best] <= failed[x] for x in rivals) else None


@pytest.mark.wide
def test_best_setting_and_epoch_are_right_or_missing_for_a_reason(tmp_path):
    named = paired = 0
    for seed in range(200):
        sweep, folder, style, truth, models = generate(random.Random(seed), tmp_path / str(seed))
        _, has_epochs, is_pairable = OUTPUTS.get(style, ("", True, True))
        results = SweepResults(sweep, folder)
        for row in results.rows:
            expected = truth[tuple(map(int, row.record.settings.values()))]
            if not isinstance(expected, Epoch):
                assert row.values == {"val": None, "test": None}, seed
                continue
            assert row.values == {"val": expected.val, "test": expected.test if is_pairable else None}, (seed, style)
            assert (row.best.axis != "value" and row.best.position) == (has_epochs and expected.number), (seed, style)
            assert ["test is left empty" in x for x in row.remarks] == [True] * (row.values["test"] is None), seed
            paired += row.values["test"] is not None
        ranking = SweepRanking(sweep, results.names, results.rows)
        if (best := find_best(truth, models)) is None:
            assert ranking.as_dict() is None, seed
            assert ranking.explain()[0].startswith("No setting is best, since "), seed
            continue
        verdict = ranking.as_dict()
        assert verdict["settings"] == {"model": str(best)}, seed
        second = int((verdict["runner_up"] or verdict)["settings"]["model"])
        pairs = [(truth[best, fold], truth[second, fold]) for model, fold in truth if model == best]
        common = [own.val for own, other in pairs if isinstance(own, Epoch) and isinstance(other, Epoch)]
        assert math.isclose(verdict["mean"], statistics.fmean(common)), seed
        named += 1
    assert (named, paired) == (147, 784)  # so that both kinds of answer occur
