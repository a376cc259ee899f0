"""A frozen ResNet-18 gets a new last layer from JPEG files, 4 at a time. The first run downloads 47 MB."""

import _application as app
import torch
from _data import SHAPES, write_photos
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from torch.utils.data import DataLoader
from torchvision import datasets, models, transforms


def make_loader(folder: str, count: int, *steps: torch.nn.Module) -> DataLoader:
    write_photos(folder, count)
    normalize = transforms.Normalize([0.485, 0.456, 0.406], [0.229, 0.224, 0.225])
    photos = datasets.ImageFolder(folder, transforms.Compose([*steps, transforms.ToTensor(), normalize]))
    return DataLoader(photos, batch_size=4, shuffle=True)


def train(length: float) -> float:
    epochs, size = app.scale(length, 4, 248, least=12)
    training = make_loader("train", size, transforms.RandomResizedCrop(224), transforms.RandomHorizontalFlip())
    validation = make_loader("val", size // 4, transforms.Resize(256), transforms.CenterCrop(224))
    model = models.resnet18()
    model.load_state_dict(load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")))
    model.requires_grad_(False)
    model.fc = torch.nn.Linear(model.fc.in_features, len(SHAPES))
    criterion = torch.nn.CrossEntropyLoss()
    optimizer = torch.optim.SGD(model.fc.parameters(), lr=0.001, momentum=0.9)
    with app.time_training():
        for epoch in range(epochs):
            model.train()
            total = 0.0
            for photos, labels in training:
                optimizer.zero_grad()
                loss = criterion(model(photos), labels)
                loss.backward()
                optimizer.step()
                total += loss.item() * len(labels)
            model.eval()
            with torch.no_grad():
                right = sum((model(photos).argmax(1) == labels).sum().item() for photos, labels in validation)
            print(f"epoch {epoch}: loss {total / size:.4f}, accuracy {right / len(validation.dataset):.3f}")
    return total / size


if __name__ == "__main__":
    app.run(train)
