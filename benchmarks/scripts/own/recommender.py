"""Neural collaborative filtering predicts clicks, with as many users and items as MovieLens 1M."""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

USERS = 6040
ITEMS = 3706


def make_clicks(count):
    users = (USERS * torch.rand(count) ** 2).long()
    items = (ITEMS * torch.rand(count) ** 3).long()
    affinity = (torch.randn(USERS, 4)[users] * torch.randn(ITEMS, 4)[items]).sum(1) + 2 * torch.randn(ITEMS)[items]
    return TensorDataset(users, items, torch.bernoulli(affinity.sigmoid()))


class NeuMF(nn.Module):
    def __init__(self):
        super().__init__()
        self.user_factors = nn.Embedding(USERS, 32)
        self.item_factors = nn.Embedding(ITEMS, 32)
        self.user_features = nn.Embedding(USERS, 64)
        self.item_features = nn.Embedding(ITEMS, 64)
        for table in self.children():
            nn.init.normal_(table.weight, std=0.01)
        self.mlp = nn.Sequential(nn.Linear(128, 64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 32), nn.ReLU())
        self.head = nn.Linear(64, 1)

    def forward(self, users, items):
        product = self.user_factors(users) * self.item_factors(items)
        hidden = self.mlp(torch.cat([self.user_features(users), self.item_features(items)], dim=-1))
        return self.head(torch.cat([product, hidden], dim=-1)).view(-1)


def train(run):
    epochs, train_size, val_size = run.scale_length(3, 81_000, 9000)
    train_set, val_set = random_split(make_clicks(train_size + val_size), [train_size, val_size])
    train_loader = DataLoader(train_set, batch_size=256, shuffle=True)
    val_loader = DataLoader(val_set, batch_size=1024)
    model = NeuMF()
    criterion = nn.BCEWithLogitsLoss()
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3, fused=run.fused)
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        total_loss = 0.0
        for users, items, clicks in train_loader:
            optimizer.zero_grad()
            loss = criterion(model(users, items), clicks)
            loss.backward()
            optimizer.step()
            total_loss += loss.item()

        model.eval()
        correct = 0
        with run.time_evaluation(), torch.no_grad():
            for users, items, clicks in val_loader:
                correct += (model(users, items).sigmoid().round() == clicks).sum().item()
        metrics = {"loss": total_loss / len(train_loader), "accuracy": correct / val_size}
        print(epoch, metrics)
    return metrics
