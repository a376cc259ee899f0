"""A plain DDP script that trains one of five models on random data, and prints its median step. It also runs by itself.

python ddp_steps.py MODEL STEPS
"""

import os
import statistics
import sys
import time

import torch
import torch.distributed as dist
from gpt import CONTEXT, GPT
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel


def make_transformer():
    tokens = torch.randint(65, (2, 24, CONTEXT))
    return GPT(), tokens, lambda model, x, y: model(x, y)[1]


def make_encoder():
    import transformers

    sizes = {"hidden_size": 384, "num_hidden_layers": 6, "num_attention_heads": 12, "intermediate_size": 1536}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(**sizes))
    batch = torch.randint(30522, (32, 32)), torch.randint(2, (32,))
    return model, batch, lambda model, x, y: model(x, labels=y).loss


def make_adapters():
    import peft

    model, batch, compute_loss = make_encoder()
    return peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS")), batch, compute_loss


def make_resnet():
    import torchvision

    batch = torch.randn(64, 3, 64, 64), torch.randint(10, (64,))
    return torchvision.models.resnet18(num_classes=10), batch, lambda model, x, y: cross_entropy(model(x), y)


def make_perceptron():
    model = nn.Sequential(nn.Linear(784, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU(), nn.Linear(1024, 10))
    return model, (torch.randn(256, 784), torch.randint(10, (256,))), lambda model, x, y: cross_entropy(model(x), y)


MODELS = {
    "transformer": make_transformer,
    "encoder": make_encoder,
    "resnet": make_resnet,
    "perceptron": make_perceptron,
    "adapters": make_adapters,
}


def main():
    rank, size = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
    torch.manual_seed(0)
    model, batch, compute_loss = MODELS[sys.argv[1]]()
    if size > 1:
        dist.init_process_group("gloo")
        model = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    times_s = []
    for _ in range(int(sys.argv[2])):
        began_s = time.perf_counter()
        own = torch.randperm(len(batch[0]))[rank::size]
        optimizer.zero_grad()
        compute_loss(model, batch[0][own], batch[1][own]).backward()
        optimizer.step()
        times_s.append(time.perf_counter() - began_s)
    if rank == 0:
        print("median step", statistics.median(times_s[len(times_s) // 2 :]))
    if size > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
