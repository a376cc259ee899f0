"""A plain DDP script: trains a GPT on a text until its validation loss is low enough. It also runs by itself.

The recipe ``nanogpt`` follows the one that nanoGPT publishes for CPUs, but decays all weights. The recipe ``short`` has
a larger batch and a constant learning rate.

    python ddp_gpt.py TEXT LOSS RECIPE SEED
"""

import math
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from gpt import CONTEXT, GPT
from torch.nn.parallel import DistributedDataParallel

VALIDATION_WINDOWS, VALIDATE_EVERY, MAX_STEPS = 128, 48, 5000


def warm_up_and_decay(step):
    return (step + 1) / 101 if step < 100 else 0.55 + 0.45 * math.cos(math.pi * min((step - 100) / 1900, 1))


RECIPES = {"nanogpt": (12, 0.99, 0.1, warm_up_and_decay), "short": (32, 0.95, 0.01, lambda _: 1)}

text, target = Path(sys.argv[1]).read_bytes(), float(sys.argv[2])
batch, beta, decay, schedule = RECIPES[sys.argv[3]]
rank, size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).unique(return_inverse=True)[1]
training, validation = (x.unfold(0, CONTEXT + 1, 1) for x in tokens.tensor_split([len(tokens) * 9 // 10]))


def draw(windows, count):
    own = windows[torch.randint(len(windows), (count,))[rank::size]]
    return own[:, :-1].contiguous(), own[:, 1:].contiguous()


torch.manual_seed(int(sys.argv[4]))
model, held_out = GPT(), draw(validation, VALIDATION_WINDOWS)
if size > 1:
    dist.init_process_group("gloo")
    model = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, betas=(0.9, beta), weight_decay=decay)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)
for step in range(1, MAX_STEPS):
    optimizer.zero_grad()
    model(*draw(training, batch))[1].backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    scheduler.step()
    if step % VALIDATE_EVERY == 0:
        with torch.no_grad():
            loss = model(*held_out)[1] / size
        if size > 1:
            dist.all_reduce(loss)
        if rank == 0:
            print(f"step {step}: validation loss {loss:.4f}")
        if loss <= target:
            break
if size > 1:
    dist.destroy_process_group()
sys.exit(0 if loss <= target else "The loss was not reached.")
