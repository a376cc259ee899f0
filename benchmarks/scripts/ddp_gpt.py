"""A plain DDP script: trains a GPT on a text until its validation loss is low enough. It also runs by itself."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from gpt import CONTEXT, GPT
from torch.nn.parallel import DistributedDataParallel

BATCH, VALIDATION_WINDOWS, VALIDATE_EVERY, MAX_STEPS = 32, 128, 48, 5000

text, target = Path(sys.argv[1]).read_bytes(), float(sys.argv[2])
rank, size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
tokens = torch.frombuffer(bytearray(text), dtype=torch.uint8).unique(return_inverse=True)[1]
training, validation = (x.unfold(0, CONTEXT + 1, 1) for x in tokens.tensor_split([len(tokens) * 9 // 10]))


def draw(windows, count):
    own = windows[torch.randint(len(windows), (count,))[rank::size]]
    return own[:, :-1].contiguous(), own[:, 1:].contiguous()


torch.manual_seed(0)
model, held_out = GPT(), draw(validation, VALIDATION_WINDOWS)
if size > 1:
    dist.init_process_group("gloo")
    model = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, betas=(0.9, 0.95))
for step in range(1, MAX_STEPS):
    optimizer.zero_grad()
    model(*draw(training, BATCH))[1].backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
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
