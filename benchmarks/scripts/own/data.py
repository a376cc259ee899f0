"""Generated data with something to learn, drawn from torch's and NumPy's global generators."""

import numpy as np
import torch
import torch.nn.functional as F


def draw_lengths(count, *, median, longest):
    """Draw log-normal lengths, like those of sentences."""
    return np.random.lognormal(np.log(median), 0.45, count).astype(int).clip(4, longest).tolist()


def draw_words(length, vocabulary):
    """Draw independent tokens by Zipf's law. Token 0 is left for padding."""
    return torch.from_numpy((vocabulary ** np.random.rand(length)).astype(np.int64))


def draw_text(length, vocabulary):
    """Draw tokens of which most follow from the one before."""
    tokens = draw_words(length, vocabulary).tolist()
    for i in np.flatnonzero(np.random.rand(length - 1) < 0.6):
        tokens[i + 1] = 1 + 7 * tokens[i] % (vocabulary - 1)
    return torch.tensor(tokens)


def draw_smooth_images(count, channels, size):
    """Draw noise with features of about four pixels."""
    return F.interpolate(torch.randn(count, channels, size // 4, size // 4), size=size, mode="bilinear")


def draw_labeled_images(count, channels, size):
    """Draw byte images of ten classes: the class's color and pattern plus a pattern of the image's own."""
    patterns = draw_smooth_images(10, channels, size) + 0.5 * torch.randn(10, channels, 1, 1)
    labels = torch.randint(10, (count,))
    chunks = (patterns[part] + draw_smooth_images(len(part), channels, size) for part in labels.split(256))
    return torch.cat([(255 * chunk.sigmoid()).byte() for chunk in chunks]), labels


class Images(torch.utils.data.Dataset):
    """Byte images that are converted and transformed one by one, as in torchvision."""

    def __init__(self, images, labels, transform=None):
        self.images = images
        self.labels = labels.tolist()
        self.transform = transform

    def __len__(self):
        return len(self.images)

    def __getitem__(self, index):
        image = self.images[index].float() / 255
        return self.transform(image) if self.transform else image, self.labels[index]
