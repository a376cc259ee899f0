"""Logging and recording a large step do not raise the process's peak by the holes of its heap."""

import os
import subprocess
import sys

import pytest

SCRIPT = """
import torch
import manyhands as mh
from benchmarks.models.unet import UNet
from manyhands._internal.host import process_memory

acceleration = mh.accelerate()
torch.manual_seed(0)
model, x = UNet((32, 64, 128, 256)), torch.rand(4, 3, 224, 224)
optimizer = torch.optim.AdamW(model.parameters())
print(process_memory.get_resident_B())
for _ in range(3):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    print(process_memory.get_peak_B())
print(acceleration.report())
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="the holes are glibc's")
def test_recording_a_u_net_takes_about_the_memory_of_torchs_first_step():
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT], env=environment, capture_output=True, text=True, timeout=280, check=True
    )
    before_B, first_B, _, last_B = map(int, done.stdout.split()[:4])
    assert "steps: 2 of 3 native" in done.stdout
    # Adam's moments and the gradients come on top. With the holes, it is half as much again.
    assert last_B - before_B < 1.25 * (first_B - before_B)


ENSEMBLE = """
import torch
import manyhands as mh
from torch import nn
from manyhands._internal.host import process_memory

mh.accelerate()
members = []
for _ in range(70):
    members.append(nn.Sequential(nn.Conv2d(3, 8, 3, 2), nn.ReLU(), nn.AdaptiveAvgPool2d(1), nn.Flatten()))
    optimizer = torch.optim.SGD(members[-1].parameters(), 0.1)
    for _ in range(3):
        members[-1](torch.randn(32, 3, 128, 128)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    print(process_memory.get_resident_B())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the holes are glibc's")
def test_models_that_are_kept_add_no_batch_each():
    done = subprocess.run([sys.executable, "-c", ENSEMBLE], capture_output=True, text=True, timeout=100, check=True)
    sizes_B = list(map(int, done.stdout.split()))
    assert max(sizes_B[-10:]) - max(sizes_B[:20]) < 2**26  # fifty batches are five times as much
