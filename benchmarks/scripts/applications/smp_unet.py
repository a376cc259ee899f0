"""Segmentation Models trains its U-Net with a ResNet-34 encoder from scratch, on 8 pictures of 128 pixels at a time."""

import _application as app
import segmentation_models_pytorch as smp
import torch
from _data import draw_labels, draw_scene
from torch.utils.data import DataLoader
from torchvision.transforms.functional import pil_to_tensor, to_tensor


def train(length: float) -> float:
    epochs, size = app.scale(length, 3, 160)
    scenes = (draw_scene(128, 128, draw_labels()) for _ in range(size))
    loader = DataLoader([(to_tensor(x), pil_to_tensor(mask)) for x, mask, _ in scenes], batch_size=8, shuffle=True)
    model = smp.Unet(encoder_weights=None)
    criterion = smp.losses.DiceLoss(smp.losses.BINARY_MODE)
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * len(loader))
    with app.time_training():
        for epoch in range(epochs):
            scores = []
            for pictures, masks in loader:
                optimizer.zero_grad()
                logits = model(pictures)
                loss = criterion(logits, masks)
                loss.backward()
                optimizer.step()
                scheduler.step()
                counts = smp.metrics.get_stats((logits > 0).long(), masks.long(), mode="binary")
                scores.append(smp.metrics.iou_score(*counts, reduction="micro").item())
            print(f"epoch {epoch}: loss {loss.item():.4f}, IoU {sum(scores) / len(scores):.3f}")
    return loss.item()


if __name__ == "__main__":
    app.run(train)
