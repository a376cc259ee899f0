"""Metrics match their formulas on the whole test set, for any number of workers and chunks."""

import functools
import math

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Arrays
from manyhands.tasks.models import metric_functions
from manyhands.tasks.models.metrics import build, finalize_with, higher_is_better
from manyhands.training.evaluation.evaluator import MetricAccumulator, evaluate

N, CLASSES = 41, 7
G = torch.Generator().manual_seed(3)
SCORES = torch.randn(N, CLASSES, generator=G, dtype=torch.float64)
LABELS = torch.randint(0, CLASSES - 1, (N,), generator=G)  # the last class never comes up
NUMBERS, TARGETS = torch.randn(2, N, 2, generator=G, dtype=torch.float64)
HERE = "tests.tasks.models.test_metrics"


def evaluate_metrics(metrics, outputs, target, loss, *, workers=1, chunk=500):
    """Of a model that says ``outputs``; all workers find the same."""

    def run(comm):
        figures = MetricAccumulator(build(metrics))
        evaluate(nn.Identity(), loss, Arrays(outputs, target), comm, chunk=chunk, figures=figures)
        return figures.results

    first, *others = [run(SingleCommunicator())] if workers == 1 else SimulatedWorld(workers).run(run)
    assert all(other == first for other in others)
    return first


def compute_f1(guess, truth):
    right, guessed, true = (int(each.sum()) for each in (guess & truth, guess, truth))
    return 2 * right / (guessed + true)


@pytest.mark.parametrize(("workers", "chunk"), [(1, 500), (1, 6), (2, 500), (3, 6), (4, 1)])
def test_classification_metrics_match_their_formulas(workers, chunk):
    values = evaluate_metrics(
        "accuracy, top5,f1,perplexity", SCORES, LABELS, F.cross_entropy, workers=workers, chunk=chunk
    )
    guess = SCORES.argmax(1)
    ranks = SCORES.argsort(1, descending=True).argsort(1)[range(N), LABELS]
    there = sorted({*guess.tolist(), *LABELS.tolist()})
    expected = {
        "accuracy": float((guess == LABELS).double().mean()),
        "top5": float((ranks < 5).double().mean()),
        "f1": sum(compute_f1(guess == k, LABELS.eq(k)) for k in there) / len(there),
        "perplexity": math.exp(F.cross_entropy(SCORES, LABELS)),
    }
    assert values == pytest.approx(expected, rel=1e-12)
    assert list(values) == list(expected)


@pytest.mark.parametrize(("workers", "chunk"), [(1, 500), (3, 6)])
def test_regression_metrics_match_their_formulas(workers, chunk):
    values = evaluate_metrics(["rmse", "mae", "r2"], NUMBERS, TARGETS, F.mse_loss, workers=workers, chunk=chunk)
    off, spread = NUMBERS - TARGETS, TARGETS - TARGETS.mean(0)
    expected = {
        "rmse": math.sqrt(off.square().mean()),
        "mae": float(off.abs().mean()),
        "r2": float((1 - off.square().sum(0) / spread.square().sum(0)).mean()),
    }
    assert values == pytest.approx(expected, rel=1e-12)
    flat = evaluate_metrics("rmse", NUMBERS[:, :1], TARGETS[:, 0], lambda o, t: F.mse_loss(o[:, 0], t))
    assert flat["rmse"] == pytest.approx(math.sqrt(off[:, 0].square().mean()), rel=1e-12)


def test_r2_of_constant_targets_is_0_unless_exact():
    same = torch.ones(N, 2, dtype=torch.float64)
    assert evaluate_metrics("r2", NUMBERS, same, F.mse_loss) == {"r2": 0.0}
    assert evaluate_metrics("r2", same, same, F.mse_loss) == {"r2": 1.0}


def test_f1_of_one_output_is_that_of_the_positive_class():
    yes = (TARGETS[:, 0] > 0).double()
    values = evaluate_metrics("f1, top5", NUMBERS[:, 0], yes, F.binary_cross_entropy_with_logits, workers=2)
    assert values == {"f1": pytest.approx(compute_f1(NUMBERS[:, 0] > 0, yes == 1), rel=1e-12), "top5": None}


def test_ignored_labels_are_excluded_from_metrics():
    some = LABELS.clone()
    some[::3] = -100
    kept = some >= 0
    names = "accuracy, top5, f1, perplexity"
    assert evaluate_metrics(names, SCORES, some, F.cross_entropy) == pytest.approx(
        evaluate_metrics(names, SCORES[kept], LABELS[kept], F.cross_entropy), rel=1e-12
    )


# -- of one's own ------------------------------------------------------------------------------------------------------


def largest(outputs, targets):
    """A mean over these samples."""
    return outputs.amax(1).mean()


def of_class_one(outputs, targets):
    """A ratio of sums: the mean over the samples of one class."""
    return outputs[targets == 1].sum(), (targets == 1).sum() * outputs.shape[1]


@finalize_with(lambda total, squares, count: squares / count - (total / count) ** 2)
def variance(outputs, targets):
    return outputs.sum(), outputs.square().sum(), outputs.numel()


class Median:
    """Counts by itself, in a way that no sums can tell."""

    higher_is_better = False

    def __init__(self):
        self.seen = [torch.tensor([[1e9]])]

    def reset(self):
        self.seen = []

    def update(self, outputs, targets):
        self.seen.append(outputs[range(len(targets)), targets])

    def compute(self):
        seen = torch.cat(self.seen)
        return {"median": seen.median(), "samples": len(seen)}


@pytest.mark.parametrize(("workers", "chunk"), [(1, 500), (2, 6), (3, 6), (4, 1)])
def test_user_metric_is_exact(workers, chunk):
    own = [largest, f"{HERE}:of_class_one", variance, counting := Median()]
    values = evaluate_metrics(own, SCORES, LABELS, F.cross_entropy, workers=workers, chunk=chunk)
    expected = {
        "largest": float(SCORES.amax(1).mean()),
        "of_class_one": float(SCORES[LABELS == 1].mean()),
        "variance": float(SCORES.var(correction=0)),
        "median": float(SCORES[range(N), LABELS].median()),
        "samples": N,
    }
    assert values == pytest.approx(expected, rel=1e-10)
    assert len(counting.seen) == 1, "the user's object is left as it was"


def test_metric_may_declare_lower_is_better():
    assert [higher_is_better(metric) for metric in (largest, Median(), *build("f1, rmse, perplexity").values())] == [
        *(True, False),
        *(True, False, False),
    ]


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("acuracy", "Did you mean 'accuracy'"),
        ("f1, f1", "two metrics have this name"),
        ([3], "is a int; a metric is a name"),
        ("f1(", "cannot be read"),
    ],
)
def test_invalid_metric_is_rejected(spec, message):
    with pytest.raises(BadInput, match=message.replace("(", r"\(")):
        build(spec)


@pytest.mark.parametrize(
    ("metric", "message"),
    [
        ("rmse", r"outputs \(41, 7\) and targets \(41,\)"),
        (lambda outputs, targets: None, "metric lambda returned None"),
        (lambda outputs, targets: (1, 2, 3), "figure"),
    ],
)
def test_invalid_metric_inputs_or_results_are_rejected(metric, message):
    with pytest.raises(BadInput, match=message):
        evaluate_metrics(metric, SCORES, LABELS, F.cross_entropy)


def test_every_registered_metric_declares_its_direction():
    for name in metric_functions:
        assert isinstance(metric_functions.load(name).higher_is_better, bool)


def test_metric_factory_is_called_with_options():
    (name, metric), *_ = build(f"{HERE}:power(by=3)").items()
    assert (name, float(metric(2 * torch.ones(4), None))) == ("power", 8.0)


def power(by):
    return functools.partial(_power, by)


def _power(by, outputs, targets):
    return outputs.pow(by).mean()
