"""CTGAN learns a table like a census, of 6 numeric and 9 discrete columns. Its call also fits their mixtures."""

import _application as app
import numpy as np
import pandas as pd
from ctgan import CTGAN

LEVELS = {"work": 9, "school": 16, "status": 7, "job": 15, "role": 6, "region": 5, "sex": 2, "country": 42, "rich": 2}
GROUPS = 6


def draw_people(count: int) -> pd.DataFrame:
    groups, table = np.random.randint(GROUPS, size=count), pd.DataFrame()
    for name in ("age", "weight", "years", "gain", "rent", "hours"):
        table[name] = np.random.lognormal(np.random.uniform(2, 4, GROUPS)[groups], 0.2)
    for name, levels in LEVELS.items():
        scores = np.random.normal(0, 1.5, (GROUPS, levels))[groups] + np.random.gumbel(size=(count, levels))
        table[name] = [f"{name} {level}" for level in scores.argmax(1)]
    return table


def train(length: float) -> float:
    epochs, size = app.scale(length, 64, 5000, least=500)
    people = draw_people(size)
    model = CTGAN(epochs=epochs, enable_gpu=False)
    model.set_random_state(0)
    with app.time_training():
        model.fit(people, list(LEVELS))
    return model.loss_values["Generator Loss"].iloc[-1]


if __name__ == "__main__":
    app.run(train)
