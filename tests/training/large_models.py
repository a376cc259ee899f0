"""Models and data for `test_large_models`, and a script that fine-tunes a model under a memory limit.

python -m tests.training.large_models FOLDER PLAN MODEL LIMIT_B [TRANSPORT]
"""

import json
import os
import resource
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import manyhands as mh
from manyhands.api.train import deferred_model
from manyhands.tasks.models.weights import load_weights

WIDTH = 1024
OPTIMIZER = "sgd(lr=0.001, momentum=0.9)"
FOUR_WORKERS = {
    "shard": {"workers": 4, "shard": 3},
    "tensor": {"mesh": "tensor=4"},
    "pipeline": {"mesh": "pipeline=4"},
}


def small(dropout=0.0):
    hidden = (nn.Linear(16, 128), nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128), nn.Dropout(dropout))
    model = nn.Sequential(*hidden, nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128), nn.Linear(128, 3)).double()
    nn.init.trunc_normal_(model[1].weight, std=0.1)
    model[5].weight.requires_grad_(False)
    return model


def transposed():
    model = small()
    model[1].weight.data.t_()
    return model


def unseeded():
    model = small()
    nn.init.constant_(model[1].weight, 1 / os.getpid())
    return model


def small_data():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(32, 16, generator=generator, dtype=torch.float64)
    labels = inputs[:, :3].argmax(1)
    return TensorDataset(inputs[:24], labels[:24]), TensorDataset(inputs[24:], labels[24:])


class Residual(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(width, 2 * width), nn.ReLU(), nn.Linear(2 * width, width))

    def forward(self, x):
        return x + self.layers(x)


def pretrained(blocks, width=WIDTH, folder=None):
    """Return blocks with the weights in ``folder``, between two new layers."""
    model = nn.Sequential(nn.Linear(16, width), *(Residual(width) for _ in range(blocks)), nn.Linear(width, 3))
    if folder is not None:
        load_weights(model, sorted(Path(folder).glob("*.safetensors")))
    return model


def data():
    inputs, labels = small_data()[0].tensors
    return TensorDataset(inputs.float(), labels)


def texts():
    tokens = torch.randint(256, (16, 8), generator=torch.Generator().manual_seed(0))
    return [{"input_ids": row, "labels": row} for row in tokens]


def read_status_B(field):
    return 1024 * int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0])


class DataSegmentPeak:
    """A callback that notes the size of worker 0's private memory, which is what RLIMIT_DATA limits."""

    def on_checkpoint(self, moment):
        (Path(moment.checkpoint).parents[1] / "data_B").write_text(str(read_status_B("VmData")))


def main(folder, plan, model, limit_B, transport="gloo"):
    """Train one step, then resume for another; after each, print the peak memory of the workers and of this process."""
    deferred_model.LARGE_MODEL_B = 2**16  # so that a small model loads the same parts of torch
    if int(limit_B):  # the workers inherit it
        resource.setrlimit(resource.RLIMIT_DATA, (int(limit_B), int(limit_B)))
    layout = FOUR_WORKERS[plan] | {"transport": transport} if plan in FOUR_WORKERS else {"workers": 1}
    options = {"out": folder, "keep": 1, "log": "none", "progress": False, "callbacks": [DataSegmentPeak()]}
    for steps in (1, 2):
        task = mh.Task(model=model, data=f"{__spec__.name}:data", optimizer=OPTIMIZER, steps=steps, batch_size=16)
        summary = mh.train(task, mh.Plan(**layout, threads=1), resume=steps > 1, **options).summary
        peaks = {"worker_B": summary.peak_memory_B, "launcher_B": read_status_B("VmHWM")}
        sys.stdout.write(json.dumps(peaks | {"data_B": int(Path(folder, "data_B").read_text())}) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
