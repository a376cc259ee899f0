"""fastai's tabular learner on categorical and continuous columns, with the one-cycle schedule."""

import tempfile

import pandas as pd

from .data import draw_table

CATEGORICAL = [f"category {i}" for i in range(6)]
CONTINUOUS = [f"amount {i}" for i in range(4)]


def make_frame(size):
    features, labels = draw_table(size, len(CATEGORICAL + CONTINUOUS))
    frame = pd.DataFrame(features, columns=CATEGORICAL + CONTINUOUS)
    frame[CATEGORICAL] = (2 * frame[CATEGORICAL]).astype(int).astype(str)
    frame["answer"] = ["yes" if label else "no" for label in labels]
    return frame


def train(run):
    # This import patches torch, so it has to follow whatever a launcher has done, as it does in a script.
    from fastai.tabular.all import Categorify, FillMissing, Normalize, TabularDataLoaders, accuracy, tabular_learner

    epochs, size = run.scale_length(3, 17_000)
    with tempfile.TemporaryDirectory() as folder:
        loaders = TabularDataLoaders.from_df(
            make_frame(size),
            path=folder,
            procs=[Categorify, FillMissing, Normalize],
            cat_names=CATEGORICAL,
            cont_names=CONTINUOUS,
            y_names="answer",
            device="cpu",
        )
        learner = tabular_learner(loaders, metrics=accuracy)
        run.start()
        learner.fit_one_cycle(epochs)
    return dict(zip(("loss", "validation loss", "accuracy"), learner.recorder.values[-1], strict=True))
