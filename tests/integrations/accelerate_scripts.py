"""Scripts for Accelerate. Each is a function of its worker, and uses the stock Accelerator with a `NoWorker`."""

from pathlib import Path

import accelerate
import torch
from accelerate.state import AcceleratorState, GradientState
from accelerate.utils import DataLoaderConfiguration
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset

from manyhands.errors import BadInput
from manyhands.integrations.accelerate import Accelerator
from tests.scripts.user_loop.running import NoWorker, network, samples, weights


class Stream(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        return iter(self.data)


def start(worker, *, stock=False, **options):
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    return (accelerate.Accelerator if stock or isinstance(worker, NoWorker) else Accelerator)(cpu=True, **options)


def parts(*, stream=False):
    data, model = samples(), network()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    loader = DataLoader(Stream(data), 13) if stream else DataLoader(data, 13, shuffle=True)
    return optimizer, model, loader, torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.9)


def train_epoch(accelerator, optimizer, model, loader, scheduler, *, by_value=False):
    for x, y in loader:
        with accelerator.accumulate(model):
            accelerator.backward(cross_entropy(model(x), y))
            if accelerator.sync_gradients:
                clip = accelerator.clip_grad_value_ if by_value else accelerator.clip_grad_norm_
                clip(model.parameters(), 0.02 if by_value else 0.3)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()


def fit(worker, order=("accelerator",), accumulation=1, stream=False, seedable=False, by_value=False):
    config = DataLoaderConfiguration(use_seedable_sampler=seedable)
    accelerator = start(worker, gradient_accumulation_steps=accumulation, dataloader_config=config)
    objects, held_out = parts(stream=stream), DataLoader(samples(27), 13)
    for name in order:
        objects = {"worker": worker, "accelerator": accelerator}[name].prepare(*objects)
    held_out, model, outputs = accelerator.prepare(held_out), objects[1], []
    for _ in range(2):
        train_epoch(accelerator, *objects, by_value=by_value)
        with torch.no_grad():
            outputs += [accelerator.gather_for_metrics((model(x), {"labels": y})) for x, y in held_out]
    return weights(model), outputs


def resume(worker, folder):
    accelerator = start(worker)
    optimizer, model, loader, scheduler = accelerator.prepare(*parts())
    train_epoch(accelerator, optimizer, model, loader, scheduler)
    accelerator.save_state(folder)
    saved = weights(model)
    train_epoch(accelerator, optimizer, model, loader, scheduler)
    accelerator.load_state(folder)
    assert torch.equal(weights(model), saved)
    train_epoch(accelerator, optimizer, model, accelerator.skip_first_batches(loader, 2), scheduler)
    train_epoch(accelerator, optimizer, model, loader, scheduler)
    return weights(model)


def collectives(worker, folder):
    accelerator, file, calls = start(worker), Path(folder, "download"), []
    rank = accelerator.process_index
    with accelerator.main_process_first():
        if accelerator.is_main_process:
            file.write_text("data")
        text = file.read_text()
    accelerator.on_main_process(calls.append)(rank)
    if rank:
        accelerator.set_trigger()
    padded = accelerator.pad_across_processes(torch.ones(1, rank + 1), dim=1, pad_index=7)
    return {
        "first": text,
        "calls": calls,
        "triggers": [accelerator.check_trigger(), accelerator.check_trigger()],
        "reduced": [accelerator.reduce(torch.tensor(rank + 1.0), how).item() for how in ("sum", "mean", "max")],
        "padded": accelerator.gather(padded).tolist(),
        "objects": accelerator.gather_for_metrics([str(rank)]),
    }


def stock_optimizer(worker):
    """Only model and optimizer go through the stock Accelerator, which skips every other step."""
    accelerator = start(worker, stock=True, gradient_accumulation_steps=2)
    optimizer, model, loader, scheduler = parts()
    optimizer, model, scheduler = accelerator.prepare(optimizer, model, scheduler)
    train_epoch(accelerator, *worker.prepare(optimizer, model, loader, scheduler))
    return weights(model)


def stock_loader(worker, is_accelerator_first):
    accelerator = start(worker, stock=True)
    first, second = (accelerator, worker) if is_accelerator_first else (worker, accelerator)
    objects = first.prepare(*parts())
    before = weights(objects[1])
    try:
        train_epoch(accelerator, *second.prepare(*objects))
    except BadInput as e:
        return str(e), torch.equal(weights(objects[1]), before)
    return None
