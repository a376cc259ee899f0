"""Compare `manyhands train` on your files, with its recipes, against the usual tools on the same test samples.

python -m benchmarks.commands.user_files --tables a.csv:Churn b.csv:5    against a linear model of scikit-learn
python -m benchmarks.commands.user_files --images photos                 with train/ and val/, against a loop with timm
python -m benchmarks.commands.user_files --text reviews.csv              with text and label, against Trainer
python -m benchmarks.commands.user_files --lora pairs.jsonl              with prompt and completion, against PEFT
"""

import argparse
import csv
import itertools
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

import manyhands as mh

MODELS = {
    "images": "timm:resnet18.a1_in1k",
    "text": "hf:sentence-transformers/all-MiniLM-L6-v2",
    "lora": "hf:distilbert/distilgpt2",
}


def run_python(*arguments: object) -> tuple[float, str]:
    """Run a fresh interpreter, and return its seconds and its last line."""
    start = time.perf_counter()
    done = subprocess.run([sys.executable, *map(str, arguments)], capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(done.stderr)
    return time.perf_counter() - start, done.stdout.splitlines()[-1]


def compare_table(spec: str) -> bool:
    """Return whether the default training is within 2 points, or 5 % of the error, of a linear model."""
    from sklearn.linear_model import LogisticRegression, Ridge

    path, _, column = spec.rpartition(":")
    task = mh.Task(data=path, target_column=column)
    splits = mh.data.load(task.data)
    last = mh.train(task, mh.Plan(workers=1), evaluate="end", progress=False).history[-1]
    train, test = ((part.inputs.numpy(), part.target.numpy().ravel()) for part in (splits.train, splits.test))
    if splits.class_names:
        ours, linear = last["test_accuracy"], LogisticRegression(max_iter=1000).fit(*train).score(*test)
        is_close = ours >= linear - 0.02
    else:
        ours, linear = last["test_loss"] ** 0.5, np.mean((Ridge().fit(*train).predict(test[0]) - test[1]) ** 2) ** 0.5
        is_close = ours <= 1.05 * linear
    print(
        f"{Path(path).name}: {'accuracy' if splits.class_names else 'RMSE'} {ours:.3f}, linear {linear:.3f}",
        "" if is_close else "worse",
    )
    return bool(is_close)


def compare_fine_tuning(kind: str, data: Path, folder: Path) -> None:
    """Time the library's usual script and our command, each from its start to its end."""
    split = data
    if kind != "images":
        with data.open(newline="", encoding="utf-8") as file:
            rows = list(csv.DictReader(file) if kind == "text" else map(json.loads, file))
        is_test = np.isin(np.arange(len(rows)), mh.data.load(mh.Task(model=MODELS[kind], data=data).data).test_places)
        split = folder / "split.json"
        split.write_text(json.dumps([list(itertools.compress(rows, mask)) for mask in (~is_test, is_test)]))
    usual_s, usual = run_python(
        "-m", "benchmarks.scripts.usual_recipes", kind, MODELS[kind].partition(":")[2], split, folder / "usual"
    )
    options = ["--model", MODELS[kind], "--data", data, "--out", folder / "run", *["--lora", 8] * (kind == "lora")]
    our_s, _ = run_python("-m", "manyhands", "train", *options)
    metric = "test_loss" if kind == "lora" else "test_accuracy"
    events = map(json.loads, (folder / "run" / "events.jsonl").read_text().splitlines())
    ours = [event[metric] for event in events if metric in event][-1]
    print(f"{kind}, {metric}: usual {float(usual):.4f} in {usual_s:.1f} s, ours {ours:.4f} in {our_s:.1f} s")


def main() -> None:
    """Run the comparisons whose files are named."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tables", nargs="+", default=[])
    for kind in MODELS:
        parser.add_argument(f"--{kind}", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    kinds = [kind for kind in MODELS if getattr(args, kind)]
    if not (args.tables or kinds):
        print(__doc__)
    if args.tables:
        print(f"{sum(map(compare_table, args.tables))} of {len(args.tables)} are close to a linear model or better")
    for kind in kinds * args.rounds:
        with tempfile.TemporaryDirectory() as folder:
            compare_fine_tuning(kind, getattr(args, kind), Path(folder))


if __name__ == "__main__":
    main()
