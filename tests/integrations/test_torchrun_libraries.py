"""The libraries' own data parallelism, unedited, gives under ``manyhands run`` the weights that PyTorch alone gives."""

import importlib.util
import re
import subprocess

import pytest
import torch
from safetensors.torch import load_file

from tests.integrations import torchrun_scripts
from tests.scripts.user_loop.launching import PATIENCE_S, RUN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def train(launcher, library, folder):
    folder.mkdir()
    line = [*launcher, torchrun_scripts.__file__, library, folder]
    done = subprocess.run(line, cwd=folder, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, done.stderr
    first, second = (load_file(folder / f"weights-{rank}") for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    return first, done.stderr


@pytest.mark.parametrize(
    ("library", "package"),
    [
        pytest.param("accelerate", "accelerate", marks=pytest.mark.e2e("accelerate")),
        ("trainer", "transformers"),
        ("lightning", "lightning"),
    ],
)
def test_weights_are_those_of_torch(library, package, tmp_path):
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"needs {package}")
    expected, _ = train([*RUN, "--workers=2", "--engine=eager"], library, tmp_path / "torch")
    actual, report = train([*RUN, "--workers=2"], library, tmp_path / "ours")
    torch.testing.assert_close(actual, expected, rtol=0, atol=2e-6)  # 40 steps in float32
    assert int(re.search(r"(\d+) of \d+ steps were replayed", report)[1]) >= 30, report
    assert "times through shared memory" in report
