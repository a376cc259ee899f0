"""PyOD's autoencoder finds the outliers in a table of 30 columns. It keeps no loss, so its mean score stands in."""

import _application as app
import numpy as np
from pyod.models.auto_encoder import AutoEncoder


def draw_rows(count: int) -> np.ndarray:
    """Draw rows near a surface of six dimensions, and a tenth far from it."""
    noise = np.where(np.random.rand(count, 1) < 0.1, 1.0, 0.1) * np.random.randn(count, 30)
    return np.tanh(np.random.randn(count, 6) @ np.random.normal(0, 0.4, (6, 30))) + noise


def train(length: float) -> float:
    epochs, size = app.scale(length, 10, 42_000, least=64)
    rows = draw_rows(size)
    model = AutoEncoder(epoch_num=epochs, device="cpu")
    with app.time_training():
        model.fit(rows)
    return model.decision_scores_.mean()


if __name__ == "__main__":
    app.run(train)
