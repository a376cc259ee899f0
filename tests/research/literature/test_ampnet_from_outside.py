"""AMPNet trains a perceptron on the real MNIST files."""

import json
import subprocess
import sys

import pytest
import torch
from torch.utils.data import default_collate

from manyhands.parallel.interfaces import Batch
from manyhands.research.literature.ampnet.strategy import AMPNet
from manyhands.tasks.data.loading import load
from manyhands.tasks.models.architectures.perceptron import perceptron
from manyhands.testing import run_ranks
from tests.research.literature.ampnets import build_replica
from tests.tasks.data.mnist_files import REAL, needs_mnist

pytestmark = [pytest.mark.slow, needs_mnist]


def run_command(*arguments: str) -> dict:
    options = ["--model", "perceptron", "--data", "mnist", "--data-dir", str(REAL)]
    options += ["--mesh", "pipeline=2", "--steps", "40", "--batch-size", "100", "--json"]
    command = [sys.executable, "-m", "manyhands", *arguments, *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_perceptron_learns_mnist_with_one_instance_in_flight():
    """With one active key, no race decides which parameters a gradient uses."""
    summary = run_command("train", "--strategy", "ampnet(samples=10, max_active_keys=1)", "--optimizer", "sgd(lr=0.3)")
    assert summary["test_accuracy"] > 0.85
    assert summary["sent_B_per_step"] == 100 * 50 * 4  # worker 0: the hidden layer's activations of each sample


def train_with_stale_gradients(comm) -> tuple[float, int]:
    """Return the test accuracy after 4,000 samples, and the greatest staleness of this rank's updates."""
    splits = load("mnist", folder=REAL)
    torch.manual_seed(0)  # each simulated rank has its own generator
    model = perceptron((1, 28, 28), 10)
    inputs, labels = default_collate([splits.train[i] for i in range(4000)])
    strategy = AMPNet(samples=10)
    replica = build_replica(comm, model, strategy, inputs[:10])
    worker = strategy.start(replica, comm)
    for x, y in zip(inputs.split(100), labels.split(100), strict=True):
        worker.step(Batch(x, y, 100))
    inputs, labels = default_collate([splits.test[i] for i in range(2000)])
    model.eval()
    with torch.no_grad():
        accuracy = (replica.inference_model(inputs).argmax(1) == labels).double().mean()
    return float(accuracy), max(update.staleness for update in replica.runtime.updates)


def test_perceptron_learns_mnist_from_stale_gradients():
    """In virtual time the order of messages is fixed, so the result does not depend on the machine's load."""
    accuracies, staleness = zip(*run_ranks(train_with_stale_gradients, 2, on="simulated", timeout_s=50), strict=True)
    assert staleness == (3, 3)
    assert accuracies == pytest.approx((0.85, 0.85), abs=0.01)  # other processors round differently
