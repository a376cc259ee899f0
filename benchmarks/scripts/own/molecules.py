"""A graph isomorphism network with bond features predicts a property of molecules, batched as in PyG."""

import random
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader

ATOM_TYPES = 20
BOND_TYPES = 4


@dataclass
class Graphs:
    x: torch.Tensor
    edge_index: torch.Tensor
    edge_attr: torch.Tensor
    y: torch.Tensor
    batch: torch.Tensor | None = None


def make_molecule(has_fixed_size):
    atoms = 23 if has_fixed_size else random.randint(9, 37)
    rings = 2 if has_fixed_size else random.randint(0, 4)
    bonds = [(i, random.randrange(max(0, i - 3), i)) for i in range(1, atoms)]
    bonds += [(i, i + 5) for i in random.sample(range(atoms - 5), rings)]
    edges = torch.tensor(bonds).t()
    x = torch.randint(ATOM_TYPES, (atoms,))
    orders = torch.randint(BOND_TYPES, (len(bonds),))
    y = x.sin().mean() + (orders * x[edges].cos().prod(0)).mean()
    return Graphs(x=x, edge_index=torch.cat([edges, edges.flip(0)], 1), edge_attr=orders.repeat(2), y=4 * y.view(1))


def collate(graphs):
    sizes = torch.tensor([len(graph.x) for graph in graphs])
    offsets = (sizes.cumsum(0) - sizes).tolist()
    return Graphs(
        x=torch.cat([graph.x for graph in graphs]),
        edge_index=torch.cat([graph.edge_index + offset for graph, offset in zip(graphs, offsets, strict=True)], 1),
        edge_attr=torch.cat([graph.edge_attr for graph in graphs]),
        y=torch.cat([graph.y for graph in graphs]),
        batch=torch.repeat_interleave(sizes),
    )


def scatter_sum(source, index, size):
    return source.new_zeros(size, source.size(1)).scatter_add_(0, index.view(-1, 1).expand_as(source), source)


def global_mean_pool(x, batch):
    size = int(batch.max()) + 1
    return scatter_sum(x, batch, size) / scatter_sum(x.new_ones(x.size(0), 1), batch, size).clamp(min=1)


class GINEConv(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.bond_encoder = nn.Embedding(BOND_TYPES, width)
        self.mlp = nn.Sequential(nn.Linear(width, 2 * width), nn.ReLU(), nn.Linear(2 * width, width))
        self.eps = nn.Parameter(torch.zeros(1))

    def forward(self, x, edge_index, edge_attr):
        messages = (x.index_select(0, edge_index[0]) + self.bond_encoder(edge_attr)).relu()
        return self.mlp((1 + self.eps) * x + scatter_sum(messages, edge_index[1], x.size(0)))


class Network(nn.Module):
    def __init__(self, width=64, layers=4):
        super().__init__()
        self.atom_encoder = nn.Embedding(ATOM_TYPES, width)
        self.convs = nn.ModuleList(GINEConv(width) for _ in range(layers))
        self.norms = nn.ModuleList(nn.BatchNorm1d(width) for _ in range(layers))
        self.head = nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 1))

    def forward(self, data):
        x = self.atom_encoder(data.x)
        for conv, norm in zip(self.convs, self.norms, strict=True):
            x = x + F.relu(norm(conv(x, data.edge_index, data.edge_attr)))
        return self.head(global_mean_pool(x, data.batch)).squeeze(-1)


def train(run):
    epochs, train_size, val_size = run.scale_length(9, 4500, 500)
    molecules = [make_molecule(run.has_fixed_shapes) for _ in range(train_size + val_size)]
    train_loader = DataLoader(molecules[:train_size], batch_size=64, shuffle=True, collate_fn=collate)
    val_loader = DataLoader(molecules[train_size:], batch_size=64, collate_fn=collate)
    model = Network()
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3, fused=run.fused)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=2)
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        total_loss = 0.0
        for data in train_loader:
            optimizer.zero_grad()
            loss = F.l1_loss(model(data), data.y)
            loss.backward()
            total_loss += loss.item() * len(data.y)
            optimizer.step()

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            error = sum((model(data) - data.y).abs().sum().item() for data in val_loader) / val_size
        scheduler.step(error)
        metrics = {"loss": total_loss / train_size, "MAE": error}
        print(epoch, metrics)
    return metrics
