"""Rows of numbers: a CSV file with gaps, several inputs, two classes, many labels, classes that are rare."""

import csv
import random

import torch
from torch import nn
from torch.nn import functional as F

from tests.projects.layers import X, Y, perceptron
from tests.projects.project import ADAM, Project


class Houses:
    """A file's columns, scaled; where a value is missing, the column's mean and a 1 beside it."""

    def __init__(self, path):
        with path.open(newline="") as file:
            rows = [[float(v) if v else float("nan") for v in row.values()] for row in csv.DictReader(file)]
        table = torch.tensor(rows)
        missing = table[:, :-1].isnan()
        x = (table[:, :-1] - table[:, :-1].nanmean(0)) / 50
        self.x = torch.cat([x.nan_to_num(0.0), missing.float()], dim=1)
        self.price = table[:, -1:]

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i], self.price[i]


def one_price():
    return nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 1))


def csv_with_gaps(folder):
    draw = random.Random(5)
    with (folder / "houses.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["area", "age", "rooms", "price"])
        for _ in range(50):
            area, age, rooms = draw.uniform(40, 200), draw.uniform(0, 90), draw.randint(1, 7)
            values = [None if draw.random() < 0.2 else round(v, 1) for v in (area, age, rooms)]
            writer.writerow([*values, round(area / 50 - age / 90 + draw.gauss(0, 0.1), 3)])
    return Project(one_price, Houses(folder / "houses.csv"), loss=nn.MSELoss(), optimizer=ADAM, batch_size=16, epochs=3)


class Purchase(nn.Module):
    """Takes numbers and a category."""

    def __init__(self):
        super().__init__()
        self.category, self.last = nn.Embedding(4, 5), nn.Linear(11, 3)

    def forward(self, numbers, category):
        return self.last(torch.cat([numbers, self.category(category)], dim=1))


def several_inputs():
    return Project(Purchase, ({"numbers": X, "category": torch.arange(24) % 4}, Y))


def one_output():
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 1), nn.Flatten(0))


def two_classes():
    return Project(one_output, (X, (Y > 0).float()), loss=nn.BCEWithLogitsLoss())


def many_labels():
    return Project(perceptron, (X, (X[:, :3] > X[:, 3:]).float()), loss=nn.BCEWithLogitsLoss(), optimizer=ADAM)


def rare_classes():
    return Project(perceptron, (X, Y), loss=nn.CrossEntropyLoss(weight=torch.tensor([1.0, 5.0, 0.5])))


def of_the_measured(outputs, target):
    """Return the squared error of the values that are not missing, as ``(total, count)``."""
    there = ~target.isnan()
    return F.mse_loss(outputs[there], target[there], reduction="sum"), there.sum()


def loss_with_a_count():
    target = X[:, :3].where(X[:, 3:] > 0, float("nan"))
    return Project(perceptron, (X, target), loss=of_the_measured)


class Visits:
    """Items as dicts: a class and a number to learn from the same inputs."""

    def __len__(self):
        return len(X)

    def __getitem__(self, i):
        return X[i], {"kind": Y[i], "minutes": X[i, :1]}


class TwoHeads(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.kind, self.minutes = nn.Linear(6, 8), nn.Linear(8, 3), nn.Linear(8, 1)

    def forward(self, x):
        x = self.body(x).tanh()
        return {"kind": self.kind(x), "minutes": self.minutes(x)}


def of_both(outputs, target):
    return F.cross_entropy(outputs["kind"], target["kind"]) + F.mse_loss(outputs["minutes"], target["minutes"])


def by_name(outputs, target):
    """Return the same loss as named terms."""
    kind, minutes = (outputs[name] for name in ("kind", "minutes"))
    return {"kind": F.cross_entropy(kind, target["kind"]), "minutes": F.mse_loss(minutes, target["minutes"])}


def named_terms():
    return Project(TwoHeads, Visits(), loss=by_name, batch_size=9)


class WithTerms(TwoHeads):
    def forward(self, x, target):
        return by_name(super().forward(x), target)


def own_named_terms():
    return Project(WithTerms, Visits(), loss=None, batch_size=9)


def several_outputs():
    return Project(TwoHeads, Visits(), loss=of_both, batch_size=9)
