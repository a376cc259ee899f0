"""MONAI's U-Net segments discs in noisy images. Its transforms make batches that carry metadata."""

import torch
from monai import transforms
from monai.data import DataLoader, Dataset, create_test_image_2d
from monai.inferers import sliding_window_inference
from monai.losses import DiceLoss
from monai.metrics import DiceMetric
from monai.networks.nets import UNet
from monai.utils import set_determinism

KEYS = ("image", "label")
WINDOW = (96, 96)


def make_dataset(count, *augmentations):
    pairs = [create_test_image_2d(128, 128, num_seg_classes=1, noise_max=0.5) for _ in range(count)]
    preparation = [transforms.EnsureChannelFirstd(KEYS, channel_dim="no_channel"), transforms.ScaleIntensityd(KEYS)]
    rows = [dict(zip(KEYS, pair, strict=True)) for pair in pairs]
    return Dataset(rows, transforms.Compose([*preparation, *augmentations]))


def train(run):
    epochs, train_size, val_size = run.scale_length(3, 40, 5)
    set_determinism(0)
    crop = transforms.RandCropByPosNegLabeld(KEYS, "label", WINDOW, num_samples=4)
    train_set = make_dataset(train_size, crop, transforms.RandRotate90d(KEYS, prob=0.5))
    train_loader = DataLoader(train_set, batch_size=2, shuffle=True)
    val_loader = DataLoader(make_dataset(val_size))
    model = UNet(2, 1, 1, channels=(16, 32, 64, 128, 256), strides=(2, 2, 2, 2), num_res_units=2)
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    criterion = DiceLoss(sigmoid=True)
    run.start()

    for epoch in range(epochs):
        model.train()
        total_loss = 0
        for batch in train_loader:
            optimizer.zero_grad()
            loss = criterion(model(batch["image"]), batch["label"])
            loss.backward()
            optimizer.step()
            total_loss += loss.item()

        model.eval()
        dice = DiceMetric()
        with run.time_evaluation(), torch.no_grad():
            for batch in val_loader:
                logits = sliding_window_inference(batch["image"], WINDOW, sw_batch_size=4, predictor=model)
                dice(logits > 0, batch["label"])
        metrics = {"loss": total_loss / len(train_loader), "Dice": dice.aggregate().item()}
        print(epoch, metrics)
    return metrics
