"""Makes the files of a comparison: ``inputs FUNCTION COUNT``, in the working folder."""

import sys
from pathlib import Path

import numpy as np

RANDOM = np.random.default_rng(0)


def make_table(rows: int) -> None:
    """Write 8 measurements, 4 counts, 4 categories and a label."""
    import pyarrow as pa
    from pyarrow import csv

    columns = {f"measure{i}": RANDOM.normal(size=rows).round(4) for i in range(8)}
    columns |= {f"count{i}": RANDOM.integers(100_000, size=rows) for i in range(4)}
    columns |= {f"kind{i}": RANDOM.choice(["red", "green", "blue"], rows) for i in range(4)}
    columns["label"] = (columns["measure0"] + RANDOM.normal(size=rows) > (columns["kind0"] == "red")).astype(int)
    csv.write_csv(pa.table(columns), "table.csv", csv.WriteOptions(quoting_style="none"))


def make_models(rows: int) -> None:
    """Write a table, and each side's logistic regression on a small one."""
    import manyhands as mh
    from benchmarks.scripts.features.usual import fit_table

    make_table(1000)
    fit_table("table.csv", "model.joblib")
    task = mh.Task(model="logistic", data="table.csv", target_column="label")
    mh.train(task, mh.Plan(workers=1), out="run", log="none")
    make_table(rows)


def make_text(words: int) -> None:
    """Write random words."""
    known = ["".join(RANDOM.choice(list("abcdefghijklmnopqrstuvwxyzé"), RANDOM.integers(2, 9))) for _ in range(5000)]
    Path("text.txt").write_text(" ".join(known[n] for n in RANDOM.integers(len(known), size=words)), encoding="utf-8")


def make_images(count: int) -> None:
    """Write smooth JPEG files of 128 pixels, in two classes."""
    from PIL import Image

    for number in range(count):
        (folder := Path("images", "ab"[number % 2])).mkdir(parents=True, exist_ok=True)
        pixels = RANDOM.integers(60 * (number % 2), 256, (8, 8, 3), np.uint8)
        Image.fromarray(pixels).resize((128, 128), Image.Resampling.BILINEAR).save(folder / f"{number}.jpg")


def make_checkpoints(hidden: int) -> None:
    """Write a run of a wide perceptron, and the same weights as torch saves them."""
    import torch

    import manyhands as mh

    task = mh.Task(model=f"perceptron(hidden={hidden})", data="digits", steps=1, batch_size=2)
    plan = mh.Plan(workers=1, engine="eager")
    torch.save(mh.train(task, plan, out="run", evaluate="end", log="none").model.state_dict(), "model.pt")


if __name__ == "__main__":
    globals()[sys.argv[1]](int(sys.argv[2]))
