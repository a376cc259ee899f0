"""Compare `manyhands train` on your files, with its recipes, against the usual tools on the same test samples.

python -m benchmarks.commands.user_files --rows 1000000                  reading a CSV file, against pandas
python -m benchmarks.commands.user_files --tables a.csv:Churn b.csv:5    against a linear model of scikit-learn
python -m benchmarks.commands.user_files --images photos                 with train/ and val/, against a loop with timm
python -m benchmarks.commands.user_files --text reviews.csv              with text and label, against Trainer
python -m benchmarks.commands.user_files --lora pairs.jsonl              with prompt and completion, against PEFT
"""

import argparse
import csv
import itertools
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np

import manyhands as mh
from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import Report

MODELS = {
    "images": "timm:resnet18.a1_in1k",
    "text": "hf:sentence-transformers/all-MiniLM-L6-v2",
    "lora": "hf:distilbert/distilgpt2",
}
READERS = {
    "pandas.read_csv": "pd.read_csv(path)",
    "pandas, with encoding": "x = pd.get_dummies(pd.read_csv(path)).to_numpy('float32'); (x - x.mean(0)) / x.std(0)",
    "manyhands, with encoding": "load(path)",
}
READING_SCRIPT = """
import sys, time, pandas as pd, manyhands.tasks.data.user_files.tables
from manyhands.tasks.data import load
def get_peak_kB(): return int(open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
path, before_kB, start = sys.argv[1], get_peak_kB(), time.perf_counter()
{}
print([time.perf_counter() - start, (get_peak_kB() - before_kB) / 1000])
"""


def run_python(*arguments: object) -> tuple[float, str]:
    """Run a fresh interpreter, and return its seconds and its last line."""
    start = time.perf_counter()
    done = subprocess.run([sys.executable, *map(str, arguments)], capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(done.stderr)
    return time.perf_counter() - start, done.stdout.splitlines()[-1]


def compare_reading(report: Report, rows: int, rounds: int, folder: Path) -> None:
    """Read a table of 8 measurements, 4 counts, 4 categories and a label."""
    import pandas as pd

    random, path = np.random.default_rng(0), folder / "table.csv"
    columns = {f"measure{i}": random.normal(size=rows).round(4) for i in range(8)}
    columns |= {f"count{i}": random.integers(100_000, size=rows) for i in range(4)}
    columns |= {f"kind{i}": random.choice(["red", "green", "blue"], rows) for i in range(4)}
    pd.DataFrame(columns | {"label": random.integers(2, size=rows)}).to_csv(path, index=False)
    results: dict[str, list[list[float]]] = {name: [] for name in READERS}
    for _, (name, code) in itertools.product(range(rounds), READERS.items()):
        results[name].append(json.loads(run_python("-c", READING_SCRIPT.format(code), path)[1]))
    for name, measured in results.items():
        seconds, memory = zip(*measured, strict=True)
        report.record(name, {"rows": rows, "seconds": Spread.of(seconds), "peak_B": 1e6 * max(memory)})
        print(
            f"{rows:,} rows, {name}: {statistics.median(seconds):.2f} s "
            f"({min(seconds):.2f}–{max(seconds):.2f}), {max(memory):.0f} MB"
        )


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
    parser.add_argument("--rows", type=int, nargs="+", default=[])
    parser.add_argument("--tables", nargs="+", default=[])
    for kind in MODELS:
        parser.add_argument(f"--{kind}", type=Path)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--quick", action="store_true", help="one round of reading 1,000 rows")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the times of reading there")
    if parser.parse_args().quick:
        parser.set_defaults(rounds=1, rows=[1000])
    args, report = parser.parse_args(), Report("user_files")
    kinds = [kind for kind in MODELS if getattr(args, kind)]
    if not (args.rows or args.tables or kinds):
        print(__doc__)
    for rows in args.rows:
        with tempfile.TemporaryDirectory() as folder:
            compare_reading(report, rows, args.rounds, Path(folder))
    if args.tables:
        print(f"{sum(map(compare_table, args.tables))} of {len(args.tables)} are close to a linear model or better")
    for kind in kinds * args.rounds:
        with tempfile.TemporaryDirectory() as folder:
            compare_fine_tuning(kind, getattr(args, kind), Path(folder))
    report.finish(args.json)


if __name__ == "__main__":
    main()
