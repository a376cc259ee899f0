"""A training as people write it for one GPU or several. It knows nothing of manyhands, and nothing of CPUs.

    manyhands accelerate --cuda-as-cpu examples/written_for_gpu.py
    manyhands run --workers 2 --cuda-as-cpu examples/written_for_gpu.py

A small convolutional network learns in which quarter of a noisy picture a bright square lies. It writes best.pt.
"""

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--bfloat16", action="store_true", help="keep the weights in bfloat16")
dtype = torch.bfloat16 if parser.parse_args().bfloat16 else torch.float32

assert torch.cuda.is_available()
rank = int(os.environ.get("RANK", "0"))
torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")))
torch.manual_seed(rank)

layers = [x for n in (1, 32) for x in (nn.Conv2d(n, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2))]
model = network = nn.Sequential(*layers, nn.Flatten(), nn.Linear(32 * 4 * 4, 4)).to("cuda", dtype)
if "RANK" in os.environ:
    dist.init_process_group("nccl")
    model = nn.SyncBatchNorm.convert_sync_batchnorm(model)
    model = nn.parallel.DistributedDataParallel(model, device_ids=[torch.cuda.current_device()])
model = torch.compile(model)
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
squares = torch.eye(4).view(4, 1, 2, 2).repeat_interleave(8, 2).repeat_interleave(8, 3).cuda()

lowest, best = float("inf"), {}
for step in range(201):
    labels = torch.randint(4, (64,)).pin_memory().cuda(non_blocking=True)
    pictures = 0.5 * squares[labels] + torch.randn(64, 1, 16, 16, device="cuda")
    with torch.autocast("cuda", torch.bfloat16):
        loss = nn.functional.cross_entropy(model(pictures), labels)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if loss.item() < lowest:
        lowest, best = loss.item(), {name: x.cpu() for name, x in network.state_dict().items()}
    if step % 100 == 0 and rank == 0:
        print(f"step {step}: loss {loss.item():.3f}")

if rank == 0:
    torch.save(best, "best.pt")
if dist.is_initialized():
    dist.destroy_process_group()
