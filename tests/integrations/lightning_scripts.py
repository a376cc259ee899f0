"""Scripts for Lightning. Each is a function of its worker, and runs as plain Lightning with a `NoWorker`."""

import gc
import weakref
from pathlib import Path
from unittest.mock import patch

import torch
from lightning import Fabric, LightningModule, Trainer
from lightning.pytorch import callbacks
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.tuner import Tuner
from torch import nn
from torch.nn.functional import cross_entropy, softplus
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, random_split
from torchmetrics import SumMetric

from manyhands.errors import BadInput
from manyhands.integrations.lightning import ManyhandsFabricStrategy, ManyhandsStrategy
from tests.scripts.user_loop.running import NoWorker, network, samples, weights
from tests.waiting import perturb_order


def on(worker, strategy, **options):
    """Arguments for Trainer or Fabric. Without an environment, plain Lightning would start MPI to look for ranks."""
    chosen = (
        {"plugins": [LightningEnvironment()]} if isinstance(worker, NoWorker) else {"strategy": strategy(**options)}
    )
    return {"accelerator": "cpu", **chosen}


def trainer_for(worker, **options):
    quiet = dict.fromkeys(["logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"], False)
    return Trainer(**on(worker, ManyhandsStrategy) | quiet | {"max_epochs": 3} | options)


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return iter(self.data)


class Classifier(LightningModule):
    def __init__(self, *, reduction="mean", stream=False, shuffle=True, sync=True):
        super().__init__()
        self.net, self.data, self.held_out = network(), samples(60), DataLoader(samples(27), 13)
        self.trained_labels, self.validated_labels = SumMetric(), SumMetric()
        self.reduction, self.stream, self.shuffle, self.sync = reduction, stream, shuffle, sync
        self.figures, self.validated, self.loaders = [], [], []

    def prepare_data(self):
        torch.rand(3)  # on worker 0 alone

    def setup(self, stage):
        self.part = random_split(self.data, [53, 7])[0] if self.shuffle else self.data

    def train_dataloader(self):
        loader = DataLoader(Stream(self.part), 13) if self.stream else DataLoader(self.part, 13, shuffle=self.shuffle)
        self.loaders.append(weakref.ref(loader))
        return loader

    def val_dataloader(self):
        return self.held_out

    test_dataloader = predict_dataloader = val_dataloader

    def training_step(self, batch):
        x, y = batch
        logits = self.net(x)
        self.trained_labels.update(y + 1.0)
        self.log("loss", cross_entropy(logits, y), on_epoch=True, sync_dist=self.sync)
        self.log("trained", float(len(y)), on_epoch=True, reduce_fx="sum", sync_dist=self.sync)
        self.log("trained_labels", self.trained_labels, on_step=False, on_epoch=True)
        return cross_entropy(logits, y, reduction=self.reduction)

    def validation_step(self, batch):
        x, y = batch
        self.validated_labels.update(y + 1.0)
        self.log("val_loss", cross_entropy(self.net(x), y))
        self.log("validated", float(len(y)), reduce_fx="sum", sync_dist=True)
        self.log("validated_labels", self.validated_labels)

    test_step = validation_step

    def predict_step(self, batch):
        return self.net(batch[0])

    def on_validation_start(self):
        self.validated.append(weights(self))

    def on_train_batch_end(self, *_):
        self.figures.append({name: float(x) for name, x in self.trainer.callback_metrics.items()})

    on_train_end = on_train_batch_end

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.9), "interval": "step"}]


class OneCycle(Classifier):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        cycle = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": cycle, "interval": "step"}]


class Plateau(Classifier):
    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), lr=0.02)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
        return [optimizer], [{"scheduler": plateau, "monitor": "val_loss"}]


class Growing(Classifier):
    def configure_optimizers(self):
        self.net[0].requires_grad_(False)
        return torch.optim.SGD(self.net[2].parameters(), lr=0.1)

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.optimizers().add_param_group({"params": self.net[0].requires_grad_(True).parameters()})


class LateMetrics(Classifier):
    def on_validation_epoch_end(self):
        if self.trainer.validating:
            self.log("so_far", self.trained_labels.compute())

    def validation_step(self, batch):
        self.validated_labels.update(batch[1])

    def on_train_epoch_end(self):
        self.log("late", self.validated_labels.compute())


class Averaged(Classifier):
    def configure_callbacks(self):
        return callbacks.WeightAveraging()


class TwoLoaders(Classifier):
    def train_dataloader(self):
        return [DataLoader(self.data, 12), DataLoader(self.held_out.dataset, 6, drop_last=True)]

    def training_step(self, batch):
        return sum(cross_entropy(self.net(x), y) for x, y in batch)


class Normalized(Classifier):
    def __init__(self, **options):
        super().__init__(**options)
        self.net.insert(1, nn.BatchNorm1d(24))


class Stateful(Classifier):
    def train_dataloader(self):
        return type("Resumable", (DataLoader,), {"state_dict": dict})(self.data, 13)


class Adversaries(Classifier):
    def __init__(self, **options):
        super().__init__(**options)
        self.critic, self.automatic_optimization = nn.Linear(4, 1), False

    def training_step(self, batch):
        x = batch[0]
        for optimizer, sign in zip(self.optimizers(), (-1, 1), strict=True):
            with self.toggled_optimizer(optimizer):
                optimizer.zero_grad()
                self.manual_backward(softplus(sign * self.critic(self.net(x) - x[:, :4])).mean())
                self.clip_gradients(optimizer, 0.3, "norm")
                optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters(), lr=0.01) for part in (self.net, self.critic)]


def fit(worker, module="Classifier", reduction="mean", stream=False, shuffle=True, **options):
    model = globals()[module](reduction=reduction, stream=stream, shuffle=shuffle)
    trainer = trainer_for(worker, **options)
    trainer.fit(model)
    return weights(model), model.figures, trainer.test(model, verbose=False), trainer.predict(model)


def fit_again(worker):
    other = Classifier(sync=False, shuffle=False)
    model, trainer = Classifier(sync=False, shuffle=False), trainer_for(worker, max_epochs=1)
    trainer.fit(model)
    trainer.fit_loop.max_epochs = 2
    trainer.fit(model)
    trainer_for(worker).fit(other)
    return weights(model, other)


def tune(worker, folder):
    model, trainer = Classifier(shuffle=False), trainer_for(worker, default_root_dir=folder)
    with patch("lightning.pytorch.tuner.lr_finder.tqdm"):  # a bar leaves a thread behind
        Tuner(trainer).lr_find(model, num_training=12, update_attr=False, early_stop_threshold=None)
    trainer.fit(model)
    return weights(model)


def loaders_alive(worker):
    model, trainer = Classifier(), trainer_for(worker, max_epochs=5, reload_dataloaders_every_n_epochs=1)
    trainer.fit(model)
    gc.collect()
    return sum(loader() is not None for loader in model.loaders)


def divided_validation(worker):
    model = Classifier()
    data = model.held_out.dataset
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, worker.size, worker.rank, shuffle=False))
    figures = trainer_for(worker).validate(model, loader, verbose=False)[0]
    return figures["validated"], figures["validated_labels"]


def stop_early(worker, folder):
    best = callbacks.ModelCheckpoint(folder, monitor="val_loss")
    stop = callbacks.EarlyStopping("val_loss", min_delta=10, patience=2)
    model, trainer = Classifier(), trainer_for(worker, max_epochs=9, enable_checkpointing=True, callbacks=[best, stop])
    io, written = trainer.strategy.checkpoint_io, []
    save = io.save_checkpoint
    io.save_checkpoint = lambda *args, **kwargs: written.append(save(*args, **kwargs))
    trainer.fit(model)
    return (trainer.current_epoch, trainer.test(ckpt_path="best", verbose=False), weights(model)), len(written)


def resume(worker, folder, epochs):
    path, model = Path(folder, "last.ckpt"), Classifier(shuffle=False)
    trainer = trainer_for(worker, max_epochs=epochs)
    trainer.fit(model, ckpt_path=path if path.exists() else None)
    trainer.save_checkpoint(path)
    return weights(model)


def relaxed(worker, folder, module="Classifier", watched=True):
    """The weights at each validation, in each checkpoint, and at the end."""
    model = globals()[module](sync=False)
    every = 2 if model.automatic_optimization else 4
    saver = callbacks.ModelCheckpoint(folder, "{step:02}", every_n_train_steps=every, save_top_k=-1)
    watching = {"callbacks": [saver], "enable_checkpointing": True, "val_check_interval": 2}
    options = watching | {"check_val_every_n_epoch": None} if watched else {"limit_val_batches": 0}
    trainer_for(worker, max_steps=7 * every, num_sanity_val_steps=0, **options).fit(model)
    states = [torch.load(path)["state_dict"] for path in sorted(Path(folder).iterdir())]
    return model.validated, [torch.cat([x.flatten() for x in state.values()]) for state in states], weights(model)


def raise_on_one(worker, folder):
    def fail(trainer, *_):
        if trainer.global_rank == 1 and trainer.global_step == 2:
            raise ValueError("bad sample")

    hooks = [callbacks.LambdaCallback(on_train_batch_start=fail), callbacks.OnExceptionCheckpoint(folder)]
    trainer_for(worker, callbacks=hooks, enable_checkpointing=True).fit(Classifier())


def refusal(worker, **options):
    try:
        fit(worker, **options)
    except BadInput as e:
        return str(e)
    return ""


def fabric_loop(worker, folder, clip="max_norm", epochs=2):
    model, loader = network(), DataLoader(samples(), 13)
    fabric = Fabric(**on(worker, ManyhandsFabricStrategy, example=torch.zeros(2, 8)))
    fabric.launch()
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9))
    loader, path = fabric.setup_dataloaders(loader), Path(folder, "last.ckpt")
    state = {"model": model, "optimizer": optimizer}
    if path.exists():
        fabric.load(path, state)
    for _ in range(epochs):
        for i, (x, y) in enumerate(loader):
            with fabric.no_backward_sync(model, enabled=i % 2 == 1):
                fabric.backward(cross_entropy(model(x), y))
            if i % 2 == 0:
                fabric.clip_gradients(model, optimizer, **{clip: 0.1})
                optimizer.step()
                optimizer.zero_grad()
    fabric.save(path, state)
    return weights(model)


def fabric_collectives(worker, folder):
    fabric, file, metric = Fabric(**on(worker, ManyhandsFabricStrategy)), Path(folder, "download"), SumMetric()
    fabric.launch()
    rank = fabric.global_rank
    with fabric.rank_zero_first():
        if rank == 0:
            perturb_order(0.2)
            file.write_text("data")
        text = file.read_text()
    metric.update(rank)
    refused = []
    for tensor in torch.zeros(rank + 1), torch.zeros(1, requires_grad=True):
        try:
            fabric.all_gather(tensor, sync_grads=True)
        except BadInput:
            refused.append(True)
    operations = "mean", "sum", torch.distributed.ReduceOp.MAX
    return {
        "first": text,
        "reduced": [fabric.all_reduce(rank, reduce_op=op).item() for op in operations],
        "gathered": fabric.all_gather(fabric.local_rank).tolist(),
        "broadcast": fabric.broadcast(Path(str(rank)), src=2).name,
        "metric": metric.compute().item(),
        "refused": len(refused),
    }
