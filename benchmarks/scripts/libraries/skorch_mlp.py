"""skorch builds and fits a perceptron on a table, and validates on a fifth of it."""

from skorch import NeuralNetClassifier
from torch import nn

from .data import draw_table


class Perceptron(nn.Module):
    def __init__(self, width=100):
        super().__init__()
        self.first = nn.Linear(20, width)
        self.dropout = nn.Dropout(0.5)
        self.second = nn.Linear(width, width)
        self.head = nn.Linear(width, 2)

    def forward(self, rows):
        hidden = self.dropout(self.first(rows).relu())
        return self.head(self.second(hidden).relu()).softmax(dim=-1)


def train(run):
    epochs, size = run.scale_length(18, 20_000)
    features, labels = draw_table(size, 20)
    net = NeuralNetClassifier(Perceptron, max_epochs=epochs, lr=0.1, iterator_train__shuffle=True)
    run.start()
    net.fit(features, labels)
    return {"loss": float(net.history[-1, "train_loss"]), "accuracy": float(net.history[-1, "valid_acc"])}
