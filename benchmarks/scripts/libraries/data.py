"""Generated sentences and tables with something to learn, drawn from the global generators."""

import random

from sklearn.datasets import make_classification
from sklearn.preprocessing import scale

from benchmarks.scripts.own.data import draw_lengths

THINGS = ("lamp", "kettle", "ladder", "blanket", "hammer", "clock", "chair", "radio", "mirror", "basket", "pan", "tent")
COLORS = ("red", "green", "blue", "white", "black", "yellow", "gray", "brown")
OPINIONS = (("awful", "broken", "useless", "disappointing"), ("great", "lovely", "excellent", "reliable"))
REMARKS = ("It arrived on Monday.", "My sister chose it.", "We keep it upstairs.", "I paid by card.", "It was a gift.")


def draw_product():
    return f"{random.choice(COLORS)} {random.choice(THINGS)}"


def draw_review(product, label):
    """Draw an opinion, negative for label 0, followed by a varying number of neutral words."""
    (length,) = draw_lengths(1, median=8, longest=60)
    words = " ".join(random.choices(REMARKS, k=length)).split()[:length]
    return " ".join([f"The {product} is {random.choice(OPINIONS[label])}.", *words])


def draw_table(rows, columns):
    """Draw standardized features, half of them informative, and labels of two classes."""
    features, labels = make_classification(rows, columns, n_informative=columns // 2)
    return scale(features).astype("float32"), labels
