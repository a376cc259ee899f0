"""A U-Net segments blobs in noisy images, with cross-entropy plus Dice loss."""

import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset, random_split

from benchmarks.models.unet import UNet

from .data import draw_smooth_images


def make_scans(count):
    masks = (F.interpolate(draw_smooth_images(count, 1, 24), size=64, mode="bilinear") > 0.4).float()
    return TensorDataset(masks + draw_smooth_images(count, 3, 64) + 0.5 * torch.randn(count, 3, 64, 64), masks)


def compute_dice(predicted, masks):
    dims = (1, 2, 3)
    return (2 * (predicted * masks).sum(dims) + 1) / (predicted.sum(dims) + masks.sum(dims) + 1)


def train(run):
    epochs, train_size, val_size = run.scale_length(4, 172, 36)
    train_set, val_set = random_split(make_scans(train_size + val_size), [train_size, val_size])
    train_loader = DataLoader(train_set, batch_size=8, shuffle=True)
    val_loader = DataLoader(val_set, batch_size=8)
    model = UNet()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=run.fused)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        total_loss = 0.0
        for images, masks in train_loader:
            logits = model(images)
            loss = F.binary_cross_entropy_with_logits(logits, masks)
            loss += 1 - compute_dice(logits.sigmoid(), masks).mean()
            optimizer.zero_grad(set_to_none=True)
            loss.backward()
            optimizer.step()
            total_loss += loss.item()
        scheduler.step()

        model.eval()
        dice = 0.0
        with run.time_evaluation(), torch.inference_mode():
            for images, masks in val_loader:
                dice += compute_dice((model(images).sigmoid() > 0.5).float(), masks).sum().item()
        metrics = {"loss": total_loss / len(train_loader), "Dice": dice / val_size}
        print(epoch, metrics)
    return metrics
