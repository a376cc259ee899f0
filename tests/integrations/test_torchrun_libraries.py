"""The libraries' own data parallelism, unedited, gives under ``manyhands run`` the weights that PyTorch alone gives."""

import importlib.util
import re
import subprocess

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import DataLoader, DistributedSampler

from tests.integrations import torchrun_scripts
from tests.scripts.user_loop.launching import PATIENCE_S, RUN

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def train_in_plain_torch(library):
    """Train on the joined batches of two ranks. Accelerate's script accumulates two of them, and Lightning shuffles."""
    with torch.random.fork_rng():
        model, optimizer, data = torchrun_scripts.make_task()
        order = DistributedSampler(data, num_replicas=1, rank=0, shuffle=library == "lightning")
        for batch in DataLoader(data, 32 if library == "accelerate" else 16, sampler=order):
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
    return dict(model.state_dict())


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
    line = [*RUN, "--workers=2", torchrun_scripts.__file__, library, tmp_path]
    done = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S)
    report = done.stderr
    assert done.returncode == 0, report
    first, second = (load_file(tmp_path / f"weights-{rank}") for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    torch.testing.assert_close(first, train_in_plain_torch(library), rtol=0, atol=2e-6)  # 40 steps in float32
    assert int(re.search(r"(\d+) of \d+ steps were replayed", report)[1]) >= 30, report
    assert "times through shared memory" in report
