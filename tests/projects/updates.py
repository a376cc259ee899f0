"""Optimizers by factories, schedules and clipping."""

import functools

import torch

from tests.projects.layers import X, Y, perceptron
from tests.projects.project import Project


def slower_first(params):
    """A learning rate for each layer."""
    weight, bias, *others = params
    return torch.optim.SGD([{"params": [weight, bias], "lr": 0.01}, {"params": others}], lr=0.2, momentum=0.9)


def groups():
    return Project(perceptron, (X, Y), optimizer=slower_first)


def biases_stay(named_parameters):
    """Exclude biases from weight decay."""
    groups = {True: [], False: []}
    for name, p in named_parameters:
        groups[name.endswith("bias")].append((name, p))
    decays = [{"params": groups[False], "weight_decay": 0.1}, {"params": groups[True], "weight_decay": 0.0}]
    return torch.optim.AdamW(decays, lr=0.01, eps=1e-4)


def named():
    return Project(perceptron, (X, Y), optimizer=biases_stay)


def schedule():
    one_cycle = functools.partial(torch.optim.lr_scheduler.OneCycleLR, max_lr=0.3, total_steps=12)
    return Project(perceptron, (X, Y), schedule=one_cycle, batch_size=8, epochs=4)


def clipping():
    return Project(perceptron, (10 * X, Y), clip=0.05, batch_size=10, epochs=3)
