"""A graph convolution classifies the nodes of one graph of Cora's size, full-batch and in the style of PyG."""

import torch
import torch.nn.functional as F
from torch import nn

NODES = 2708
LINKS = 5278
WORDS = 1433
CLASSES = 7


def make_graph():
    """Draw papers that prefer the words of their class, and mostly cite papers of their class."""
    y = torch.arange(NODES) % CLASSES
    x = torch.bernoulli(0.025 * torch.rand(CLASSES, WORDS)[y])
    source = torch.randint(NODES, (LINKS,))
    similar = CLASSES * torch.randint(NODES // CLASSES, (LINKS,)) + y[source]
    edges = torch.stack([source, torch.where(torch.rand(LINKS) < 0.8, similar, torch.randint(NODES, (LINKS,)))])
    return F.normalize(x, p=1), torch.cat([edges, edges.flip(0)], 1), y


def normalize_edges(edge_index, nodes):
    edge_index = torch.cat([edge_index, torch.arange(nodes).repeat(2, 1)], dim=1)
    row, col = edge_index
    scale = torch.zeros(nodes).scatter_add_(0, col, torch.ones(col.size(0))).pow(-0.5)
    return edge_index, scale[row] * scale[col]


class GCNConv(nn.Module):
    def __init__(self, inputs, outputs):
        super().__init__()
        self.linear = nn.Linear(inputs, outputs, bias=False)
        self.bias = nn.Parameter(torch.zeros(outputs))

    def forward(self, x, edge_index):
        edge_index, weight = normalize_edges(edge_index, x.size(0))
        x = self.linear(x)
        messages = weight.view(-1, 1) * x.index_select(0, edge_index[0])
        index = edge_index[1].view(-1, 1).expand_as(messages)
        return x.new_zeros(x.size()).scatter_add_(0, index, messages) + self.bias


class GCN(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv1 = GCNConv(WORDS, 64)
        self.conv2 = GCNConv(64, CLASSES)

    def forward(self, x, edge_index):
        x = F.dropout(self.conv1(x, edge_index).relu(), p=0.5, training=self.training)
        return self.conv2(x, edge_index)


def train(run):
    (epochs,) = run.scale_length(500)
    x, edge_index, y = make_graph()
    train_mask = torch.arange(NODES) < 20 * CLASSES
    val_mask = torch.arange(NODES) >= NODES - 500
    model = GCN()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01, weight_decay=5e-4, fused=run.fused)
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x, edge_index)[train_mask], y[train_mask])
        loss.backward()
        optimizer.step()

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            predicted = model(x, edge_index).argmax(dim=-1)
            accuracy = int((predicted[val_mask] == y[val_mask]).sum()) / int(val_mask.sum())
        metrics = {"loss": loss.item(), "accuracy": accuracy}
        if epoch % 20 == 0:
            print(epoch, metrics)
    return metrics
