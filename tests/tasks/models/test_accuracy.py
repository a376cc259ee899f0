"""Accuracy: the target format is inferred from the loss, else from the targets; a regression has none."""

import functools

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.tasks.data.dataset import Arrays
from manyhands.tasks.models.losses import SquaredError
from manyhands.training.evaluation.evaluator import evaluate

OUTPUTS = torch.tensor([2.0, -1.0, 0.3, -0.4, 0.2])  # three times yes as logits, once as probabilities
TARGETS = torch.tensor([1.0, 0.0, 0.0, 0.0, 1.0])
TABLE = torch.tensor([[0.1, 3.0, 0.2], [2.0, 0.1, 0.1], [0.3, 0.2, 0.1], [0.1, 0.2, 0.3]])
LABELS = torch.tensor([1, 0, 2, 2])


def accuracy(outputs, target, loss):
    """Of a model that says ``outputs``, whatever it is asked."""
    return evaluate(nn.Identity(), loss, Arrays(outputs, target), SingleCommunicator())[0]


def own_logits(outputs, target):
    return F.binary_cross_entropy_with_logits(outputs.squeeze(), target.squeeze())


def own_sigmoid(outputs, target):
    return F.binary_cross_entropy(outputs.sigmoid().squeeze(), target.squeeze())


def own_distance(outputs, target):
    return (outputs.squeeze() - target.squeeze()).abs().mean()


def own_labels(outputs, target):
    return F.cross_entropy(outputs.flatten(0, -2), target.flatten().long(), ignore_index=2)


@pytest.mark.parametrize("loss", [nn.BCEWithLogitsLoss(), own_logits, own_sigmoid, own_distance])
@pytest.mark.parametrize("columns", [1, 2])
def test_binary_logits_are_thresholded_at_zero(loss, columns):
    outputs, targets = (x if columns == 1 else x[:, None] for x in (OUTPUTS, TARGETS))
    assert accuracy(outputs, targets, loss) == 4 / 5
    if loss in (own_logits, own_distance):
        assert accuracy(outputs, TARGETS, loss) == 4 / 5


def test_logits_between_0_and_1_are_still_logits():
    assert accuracy(OUTPUTS[2:] + 0.5, TARGETS[2:], nn.BCEWithLogitsLoss()) == 1 / 3
    assert accuracy(OUTPUTS[2:] + 0.5, TARGETS[2:], own_sigmoid) == 1 / 3


@pytest.mark.parametrize("loss", [nn.BCELoss(), F.binary_cross_entropy, own_distance])
def test_probabilities_are_thresholded_at_one_half(loss):
    assert accuracy(OUTPUTS.sigmoid(), TARGETS, loss) == 4 / 5


def test_multi_label_counts_each_label():
    targets = torch.tensor([[0.0, 1.0, 1.0], [1.0, 0.0, 0.0], [0.0, 0.0, 0.0], [0.0, 0.0, 0.0]])
    assert accuracy(TABLE - 0.25, targets, nn.BCEWithLogitsLoss()) == 9 / 12
    assert accuracy(TABLE - 0.25, targets.long(), lambda o, t: own_logits(o, t.float())) == 9 / 12


@pytest.mark.parametrize("loss", [nn.BCEWithLogitsLoss(), nn.MSELoss(), F.cross_entropy, SquaredError(), own_distance])
def test_one_hot_targets_are_compared_with_the_argmax(loss):
    assert accuracy(TABLE, F.one_hot(LABELS).float(), loss) == 3 / 4


def test_soft_labels_are_classes_only_for_a_classification_loss():
    soft = F.one_hot(LABELS).float() * 0.7 + 0.1
    assert accuracy(TABLE, soft, nn.CrossEntropyLoss()) == 3 / 4
    assert accuracy(TABLE, soft, nn.MSELoss()) is None


@pytest.mark.parametrize("loss", [nn.MSELoss(), nn.L1Loss(), F.huber_loss, SquaredError(), own_distance])
@pytest.mark.parametrize("columns", [1, 3])
def test_a_regression_has_no_accuracy(loss, columns):
    generator = torch.Generator().manual_seed(0)
    outputs, targets = torch.randn(2, 10, columns, generator=generator)
    assert accuracy(outputs, targets, loss) is None


def test_binary_targets_of_a_regression_loss_have_no_accuracy():
    assert accuracy(OUTPUTS, TARGETS, nn.MSELoss()) is None


def test_integer_counts_are_not_classes():
    assert accuracy(OUTPUTS[:, None], torch.tensor([3, 0, 1, 5, 2]), lambda o, t: own_distance(o, t.float())) is None


@pytest.mark.parametrize("loss", [nn.CrossEntropyLoss(), F.cross_entropy])
def test_ignored_labels_are_not_counted(loss):
    left_out = torch.tensor([1, 0, -100, 2])
    assert accuracy(TABLE, left_out, loss) == 1.0
    two = functools.partial(F.cross_entropy, ignore_index=2)
    assert accuracy(TABLE, LABELS, nn.CrossEntropyLoss(ignore_index=2)) == accuracy(TABLE, LABELS, two) == 1.0


def test_classes_may_come_last_and_labels_as_floating_point():
    texts, labels = TABLE.reshape(2, 2, 3), LABELS.reshape(2, 2)
    assert accuracy(texts, labels, own_labels) == 1.0
    assert accuracy(texts, labels.float(), own_labels) == 1.0
    assert accuracy(TABLE, LABELS[:, None], own_labels) == 1.0


def test_mismatched_shapes_have_no_accuracy():
    assert accuracy(TABLE, torch.rand(4), lambda o, t: o.sum()) is None
    assert accuracy(TABLE, {"a": LABELS}, lambda o, t: o.sum()) is None


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_all_workers_infer_the_same_format(workers):
    """The first half of the targets, alone, would be yes and no."""
    rain = torch.cat([TARGETS, TARGETS * 2.5])
    data = Arrays(torch.cat([OUTPUTS, OUTPUTS]), rain)
    accuracies = SimulatedWorld(workers).run(lambda comm: evaluate(nn.Identity(), own_distance, data, comm)[0])
    assert accuracies == [None] * workers
    probable = torch.tensor([0.9, 0.1, 0.3, 0.2, 0.4])  # alone, these would be probabilities
    data = Arrays(torch.cat([OUTPUTS, probable]), torch.cat([TARGETS, TARGETS]))
    accuracies = SimulatedWorld(workers).run(lambda comm: evaluate(nn.Identity(), own_distance, data, comm)[0])
    assert accuracies == [6 / 10] * workers


def test_targets_decide_the_format_for_an_unknown_loss():
    assert accuracy(TABLE, LABELS, lambda o, t: o.sum()) == 3 / 4
    assert accuracy(TABLE, F.one_hot(LABELS).float(), lambda o, t: o.sum()) == 3 / 4
