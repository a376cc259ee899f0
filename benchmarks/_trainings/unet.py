"""A U-Net segments blobs in noisy images, with cross-entropy plus Dice loss."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from .data import draw_smooth_images


def make_scans(count):
    masks = (F.interpolate(draw_smooth_images(count, 1, 24), size=64, mode="bilinear") > 0.4).float()
    return TensorDataset(masks + draw_smooth_images(count, 3, 64) + 0.5 * torch.randn(count, 3, 64, 64), masks)


def double_conv(inputs, outputs):
    layers = []
    for width in (inputs, outputs):
        layers += [nn.Conv2d(width, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU(inplace=True)]
    return nn.Sequential(*layers)


class UNet(nn.Module):
    def __init__(self, widths=(16, 32, 64)):
        super().__init__()
        self.encoders = nn.ModuleList(map(double_conv, (3, *widths), widths))
        self.bottleneck = double_conv(widths[-1], 2 * widths[-1])
        self.ups = nn.ModuleList(nn.ConvTranspose2d(2 * width, width, 2, stride=2) for width in reversed(widths))
        self.decoders = nn.ModuleList(double_conv(2 * width, width) for width in reversed(widths))
        self.head = nn.Conv2d(widths[0], 1, 1)

    def forward(self, x):
        skips = []
        for encoder in self.encoders:
            skips.append(encoder(x))
            x = F.max_pool2d(skips[-1], 2)
        x = self.bottleneck(x)
        for up, decoder in zip(self.ups, self.decoders, strict=True):
            x = decoder(torch.cat([skips.pop(), up(x)], dim=1))
        return self.head(x)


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
