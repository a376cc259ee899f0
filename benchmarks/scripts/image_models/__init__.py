"""The scripts of ``trainings.py --image-models``: 50 steps on random images of 224 pixels, with no loader."""

IMAGE_MODELS = {
    "resnet50": "ResNet-50",
    "efficientnet_b0": "EfficientNet-B0",
    "convnext_tiny": "ConvNeXt-T",
    "large_unet": "U-Net of 32 to 512 channels",
}
