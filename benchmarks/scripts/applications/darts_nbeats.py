"""Darts' N-BEATS predicts 12 values from 24 in two seasonal series. They are float32, as Darts advises for speed."""

import _application as app
import numpy as np
from darts import TimeSeries
from darts.dataprocessing.transformers import Scaler
from darts.models import NBEATSModel


def draw_series(count: int) -> TimeSeries:
    time = np.arange(count)
    season = np.sin(2 * np.pi * time / 12 + np.random.rand()) + 0.5 * np.sin(2 * np.pi * time / 84)
    values = 10 + season + np.random.normal(0.005, 0.05, count).cumsum() + np.random.normal(0, 0.1, count)
    return TimeSeries.from_values(values.astype(np.float32))


def train(length: float) -> float:
    epochs, size = app.scale(length, 15, 600, least=60)
    series = Scaler().fit_transform([draw_series(size), draw_series(size * 2 // 3)])
    model = NBEATSModel(
        input_chunk_length=24, output_chunk_length=12, random_state=0, pl_trainer_kwargs={"accelerator": "cpu"}
    )
    with app.time_training():
        model.fit(series, epochs=epochs)
    return model.trainer.callback_metrics["train_loss"].item()


if __name__ == "__main__":
    app.run(train)
