"""Trainings whose loop belongs to a library end with torch's weights, optimizer state and generator under graphs."""

import contextlib
import importlib
import os
import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.engine.tape.backends.graph_program import GraphProgram
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_graphs import gpu, real_gpu  # noqa: F401

pytestmark = [needs_library, pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
STEPS = 200


def make_network():
    return nn.Sequential(
        nn.Linear(16, 32, bias=False), nn.BatchNorm1d(32), nn.GELU(), nn.Dropout(0.25), nn.Linear(32, 4)
    )


def make_loader():
    return DataLoader(TensorDataset(torch.randn(8 * STEPS, 16), torch.randint(4, (8 * STEPS,))), 8, shuffle=True)


def run_loop(model, optimizer, loader, device):
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(x.to(device)), y.to(device)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()


def train_with_ddp(device, folder, engine):
    importlib.import_module("torch.distributed.nn")  # whose default arguments would keep the group and its socket
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = make_network().to(device)
        optimizer = torch.optim.AdamW(model.parameters())
        with engine():
            run_loop(nn.parallel.DistributedDataParallel(model), optimizer, make_loader(), device)
    finally:
        dist.destroy_process_group()
    return model, optimizer


def train_with_worker(device, folder, engine):
    model = make_network().to(device)
    optimizer = torch.optim.AdamW(model.parameters())
    name = "eager" if engine is contextlib.nullcontext else "graph" if device.type == "cuda" else "auto"
    with mh.join(device=device.type, engine=name) as worker:
        run_loop(*worker.prepare(model, optimizer, make_loader()), device)
    return model, optimizer


def train_with_lightning(device, folder, engine):
    lightning = pytest.importorskip("lightning")

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.network = make_network()

        def training_step(self, batch):
            self.log("loss", loss := F.cross_entropy(self.network(batch[0]), batch[1]))
            return loss

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 3e-3, total_steps=STEPS)
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    from lightning.pytorch.plugins.environments import LightningEnvironment

    alone = LightningEnvironment()  # or it would start MPI
    trainer = lightning.Trainer(
        accelerator=device.type, devices=1, plugins=alone, max_epochs=1, gradient_clip_val=1.0, **quiet
    )
    with engine():
        trainer.fit(model := Classifier(), make_loader())
    return model, trainer.optimizers[0]


def train_with_transformers(device, folder, engine):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 1}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=50, **sizes))
    rows = [{"input_ids": x, "labels": x[0] % 2} for x in torch.randint(1, 50, (8 * STEPS, 8))]
    options = {"learning_rate": 1e-3, "adam_epsilon": 1e-5, "warmup_steps": 20, "max_steps": STEPS}
    quiet = {"report_to": [], "save_strategy": "no", "disable_tqdm": True}
    arguments = transformers.TrainingArguments(folder, use_cpu=device.type == "cpu", **options, **quiet)
    trainer = transformers.Trainer(model, arguments, train_dataset=rows)
    with engine():
        trainer.train()
    return model, trainer.optimizer


@mock.patch.dict(os.environ, GLOO_SOCKET_IFNAME="lo0" if sys.platform == "darwin" else "lo", NCCL_SOCKET_IFNAME="lo")
def observe(train, device, folder, engine):
    torch.manual_seed(0)
    model, optimizer = train(device, folder, engine)
    generator = torch.cuda.get_rng_state() if device.type == "cuda" else torch.get_rng_state()
    return model.state_dict(), optimizer.state_dict()["state"], generator


@pytest.mark.parametrize("train", [train_with_ddp, train_with_worker, train_with_lightning, train_with_transformers])
def test_a_training_ends_as_in_plain_torch(gpu, train, tmp_path, monkeypatch):  # noqa: F811
    expected = observe(train, gpu.device, tmp_path, contextlib.nullcontext)
    runs, begin = [], GraphProgram._begin_run
    monkeypatch.setattr(GraphProgram, "_begin_run", lambda self: runs.append(begin(self)))
    torch.testing.assert_close(observe(train, gpu.device, tmp_path, mh.accelerate), expected, rtol=1e-3, atol=1e-4)
    assert len(runs) >= 0.9 * STEPS
