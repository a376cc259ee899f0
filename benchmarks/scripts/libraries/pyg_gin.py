"""PyTorch Geometric's GIN classifies small graphs. Each batch has its own numbers of nodes and edges."""

import torch
import torch.nn.functional as F
from torch_geometric.data import Data
from torch_geometric.loader import DataLoader
from torch_geometric.nn import MLP, GINConv, global_add_pool
from torch_geometric.utils import to_undirected

from benchmarks.scripts.own.data import draw_lengths

KINDS = 7
WIDTH = 32


def make_graphs(count):
    """Draw graphs of the size of molecules. In those of class 1, many edges join nodes of the same kind."""
    graphs = []
    for index, nodes in enumerate(draw_lengths(count, median=18, longest=60)):
        label = index % 2
        kinds = torch.randint(KINDS, (nodes,))
        if label:
            kinds[: nodes // 2] = kinds[: nodes // 2].sort().values
        chain = torch.stack([torch.arange(nodes - 1), torch.arange(1, nodes)])
        edges = to_undirected(torch.cat([chain, torch.randint(nodes, (2, nodes // 6))], dim=1))
        graphs.append(Data(F.one_hot(kinds, KINDS).float(), edges, y=torch.tensor([label])))
    return graphs


class GraphClassifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.ModuleList(GINConv(MLP([inputs, WIDTH, WIDTH])) for inputs in [KINDS] + 4 * [WIDTH])
        self.head = MLP([WIDTH, WIDTH, 2], norm=None, dropout=0.5)

    def forward(self, x, edge_index, batch):
        for layer in self.layers:
            x = layer(x, edge_index).relu()
        return self.head(global_add_pool(x, batch))


def train(run):
    epochs, train_size, val_size = run.scale_length(15, 2000, 200)
    train_loader = DataLoader(make_graphs(train_size), batch_size=64, shuffle=True)
    val_loader = DataLoader(make_graphs(val_size), batch_size=64)
    model = GraphClassifier()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    run.start()

    for epoch in range(epochs):
        model.train()
        total_loss = 0
        for graphs in train_loader:
            optimizer.zero_grad()
            loss = F.cross_entropy(model(graphs.x, graphs.edge_index, graphs.batch), graphs.y)
            loss.backward()
            optimizer.step()
            total_loss += loss.item() * graphs.num_graphs

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            correct = sum(int((model(g.x, g.edge_index, g.batch).argmax(1) == g.y).sum()) for g in val_loader)
        metrics = {"loss": total_loss / train_size, "accuracy": correct / val_size}
        print(epoch, metrics)
    return metrics
