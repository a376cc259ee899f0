"""PyTorch Forecasting's Temporal Fusion Transformer predicts 6 months of sales from 12 to 24, in batches of 128."""

import _application as app
import numpy as np
import pandas as pd
from lightning.pytorch import Trainer
from pytorch_forecasting import GroupNormalizer, TemporalFusionTransformer, TimeSeriesDataSet

MONTHS, HORIZON = 60, 6


def draw_sales(index: int) -> pd.DataFrame:
    time = np.arange(np.random.randint(20), MONTHS)
    price, discount = np.random.lognormal(0, 0.1, len(time)), np.random.beta(1, 8, len(time))
    season = 1 + 0.3 * np.sin(2 * np.pi * time / 12 + index % 10)
    volume = np.random.lognormal(4, 1) * season * (1 + discount) / price * np.random.lognormal(0, 0.05, len(time))
    names = {"shop": str(index // 10), "product": str(index % 10), "month": (time % 12).astype(str)}
    return pd.DataFrame({**names, "time": time, "price": price, "discount": discount, "volume": volume})


def train(length: float) -> float:
    epochs, size = app.scale(length, 6, 100, least=5)
    sales = pd.concat(map(draw_sales, range(size)), ignore_index=True)
    training = TimeSeriesDataSet(
        sales[sales.time < MONTHS - HORIZON],
        time_idx="time",
        target="volume",
        group_ids=["shop", "product"],
        min_encoder_length=12,
        max_encoder_length=24,
        min_prediction_length=1,
        max_prediction_length=HORIZON,
        static_categoricals=["shop", "product"],
        time_varying_known_categoricals=["month"],
        time_varying_known_reals=["time", "price", "discount"],
        time_varying_unknown_reals=["volume"],
        target_normalizer=GroupNormalizer(groups=["shop", "product"], transformation="softplus"),
        add_relative_time_idx=True,
        add_target_scales=True,
    )
    validation = TimeSeriesDataSet.from_dataset(training, sales, predict=True, stop_randomization=True)
    loaders = training.to_dataloader(batch_size=128), validation.to_dataloader(train=False, batch_size=128)
    model = TemporalFusionTransformer.from_dataset(training, learning_rate=0.03)
    trainer = Trainer(max_epochs=epochs, accelerator="cpu", gradient_clip_val=0.1)
    with app.time_training():
        trainer.fit(model, *loaders)
    return trainer.callback_metrics["train_loss_epoch"].item()


if __name__ == "__main__":
    app.run(train)
