"""No rank receives another's samples or their embeddings, unless the user allows factors."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from manyhands.engine.kernels.bindings import library
from tests.scripts.user_loop.launching import run

pytestmark = [pytest.mark.wide, pytest.mark.skipif(library.load() is None, reason="no native library")]

#: Each rank stores what its wide layer has seen in the last step, and all bytes that it holds.
SCRIPT = """
import gc, os, torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
table = nn.Embedding.from_pretrained(torch.randn(320, 512))
model = nn.Sequential(table, nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 512), nn.Linear(512, 1))
x, y = torch.arange(320), torch.ones(320, 1)
optimizer = torch.optim.SGD(model[1:].parameters(), lr=0.001)
loader = DataLoader(TensorDataset(x, y), 16)

def store_memory(rank):
    held = [x.flatten() for x in gc.get_objects() if type(x) is torch.Tensor and x.dtype is torch.uint8 and x.is_cpu]
    save_file({"memory": torch.cat([torch.zeros(1, dtype=torch.uint8), *held]), "table": table.weight}, f"rank{rank}")

%s
for tokens, target in loader:
    optimizer.zero_grad()
    nn.functional.mse_loss(model(tokens), target).backward()
    optimizer.step()
store_memory(rank)
"""
WAYS = {
    "ddp": """
torch.distributed.init_process_group("gloo")
rank, model = torch.distributed.get_rank(), nn.parallel.DistributedDataParallel(model)
loader = [[part.chunk(2)[rank] for part in batch] for batch in loader]
""",
    "join": """
import manyhands as mh
worker = mh.join()
rank, (model, optimizer, loader) = worker.rank, worker.prepare(model, optimizer, loader)
""",
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("options", "expected"), [({}, 0), ({"strategy": "synchronous(factors=True)"}, 8)])
def test_embeddings_of_samples_reach_another_rank_only_on_request(tmp_path, monkeypatch, way, options, expected):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT % WAYS[way])
    run("train.py", transport="gloo", **options)  # with which each rank counts as a machine
    stored = load_file("rank1")
    memory, rows = stored["memory"].numpy().tobytes(), stored["table"][torch.arange(304, 312)]
    assert sum(row.numpy().tobytes() in memory for row in rows) == expected
