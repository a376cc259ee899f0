"""PyTorch Geometric's graph convolution classifies the nodes of one graph of Cora's size."""

import torch
import torch.nn.functional as F
from torch_geometric.data import Data
from torch_geometric.nn import GCNConv
from torch_geometric.transforms import RandomNodeSplit

from benchmarks.scripts.own.gcn import CLASSES, WORDS, make_graph


class NodeClassifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first = GCNConv(WORDS, 16)
        self.second = GCNConv(16, CLASSES)

    def forward(self, graph):
        hidden = F.dropout(self.first(graph.x, graph.edge_index).relu(), training=self.training)
        return self.second(hidden, graph.edge_index).log_softmax(dim=1)


def train(run):
    (epochs,) = run.scale_length(400)
    x, edge_index, y = make_graph()
    graph = RandomNodeSplit("random")(Data(x, edge_index, y=y))
    model = NodeClassifier()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01, weight_decay=5e-4)
    run.start()

    for epoch in range(epochs):
        model.train()
        optimizer.zero_grad()
        loss = F.nll_loss(model(graph)[graph.train_mask], graph.y[graph.train_mask])
        loss.backward()
        optimizer.step()

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            accuracy = (model(graph).argmax(dim=1) == graph.y)[graph.val_mask].float().mean().item()
        metrics = {"loss": loss.item(), "accuracy": accuracy}
        print(epoch, metrics)
    return metrics
