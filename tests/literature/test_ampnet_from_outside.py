"""The command trains a plain chain on the real MNIST files by its nodes."""

import json
import subprocess
import sys

import pytest

from tests.data.mnist_files import REAL, needs_mnist

pytestmark = pytest.mark.slow


@needs_mnist
def test_a_perceptron_learns_digits_while_its_layers_update_by_themselves():
    said = ["--model", "perceptron", "--data", "mnist", "--data-dir", str(REAL), "--optimizer", "sgd(lr=0.1)"]
    said += ["--strategy", "ampnet(samples=10)", "--mesh", "pipeline=2", "--steps", "40", "--batch-size", "100"]
    command = [sys.executable, "-m", "manyhands", "train", *said, "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found["test_accuracy"] > 0.6  # 0.76 to 0.86, as the race goes; at lr=0.3 what is three updates old diverges
    assert 0 < found["staleness_max"] <= 4
    assert found["sent_B_per_step"] == 100 * 50 * 4  # worker 0: the hidden layer's activations of each sample
