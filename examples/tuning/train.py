"""An ordinary training script, to run for many seeds and learning rates. The tuners in this folder import it.

The digits come with manyhands (Alpaydin and Kaynak, UCI Machine Learning Repository, CC BY 4.0).
"""

import argparse

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import default_collate

import manyhands as mh


def load_digits(device="cpu"):
    digits = mh.data.load("digits")
    parts = [default_collate([part[i] for i in range(len(part))]) for part in (digits.train, digits.test)]
    return [(images.to(device), labels.to(device)) for images, labels in parts]


def build_model():
    return nn.Sequential(
        nn.Conv2d(1, 32, 3), nn.ReLU(), nn.Conv2d(32, 32, 3), nn.ReLU(), nn.Flatten(), nn.Linear(512, 10)
    )


def train(lr, seed=0, epochs=30, device="cpu"):
    """Return a trained model and its accuracy on the held-out digits."""
    torch.manual_seed(seed)
    (images, labels), (held_images, held_labels) = load_digits(device)
    model = build_model().to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
    for _ in range(epochs):
        for batch in torch.randperm(len(images)).to(device).split(64):
            optimizer.zero_grad()
            F.cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()
    with torch.no_grad():
        accuracy = (model(held_images).argmax(1) == held_labels).float().mean().item()
    print(f"lr {lr:.3g}, threads {torch.get_num_threads()}: accuracy {accuracy:.4f}")
    return model, accuracy


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lr", type=float, default=0.03)
    parser.add_argument("--epochs", type=int, default=30)
    parser.add_argument("--device", default="cpu")
    model, _ = train(**vars(parser.parse_args()))
    torch.save(model.state_dict(), "model.pt")
