"""The time to a good setting of your own programs: a full grid in a shell's loop, Optuna's loop, and `manyhands sweep`.

The TOML file is as for `benchmarks.engine.programs`. A setting is a placeholder, or a key as in ``a.yaml:lr``:

    ["pygcn"]
    command = "train.py --seed {seed} --lr {lr}"
    metric = 'acc_val: (\\S+)'        # in the output after each epoch
    goal = "maximize"
    seed = "seed"                     # the setting that takes the seed
    grid = { lr = ["0.001", "0.01", "0.1"] }
    search = { lr = "0.001..0.1:log" }

The grid runs one trial after the other on all cores. Its best score, less the deviation of three seeds there, is the
score to reach. A search is timed until a trial has run to its end with that score. Optuna starts the script in plain
Python on each core, reads its output, and has the same sampler, sampler's seeds and pruner as the sweep. Each plain
trial runs in a copy of the program's repository, so keep large data behind a link.

    python -m benchmarks.commands.searches FILE [--json FILE]
"""

import argparse
import contextlib
import math
import os
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import optuna

from benchmarks.harness.reporting import Report
from manyhands.scripts.sweep.configuration import set_values
from manyhands.scripts.sweep.folder import read_record
from manyhands.scripts.sweep.metrics import TrialMetric
from manyhands.scripts.sweep.optimizer import TrialPruner, make_distribution, make_seed
from manyhands.scripts.sweep.settings import SettingsGrid, SettingsTable, fill_words
from manyhands.scripts.sweep.space import parse_range

SEARCH_SEEDS = 1, 2, 3
#: A search that has not reached the score after so many trials counts with the time of those.
MAX_TRIALS = 40
TRIAL_TIMEOUT_S = 3600.0


class SearchedProgram:
    """A table of the file. Its scores are losses, so lower is better."""

    def __init__(self, table: Mapping[str, Any], root: Path) -> None:
        self.table = table
        self.folder = root / table.get("folder", ".")
        self.sign = -1 if table["goal"] == "maximize" else 1
        self.variables = os.environ | {"PYTHONDONTWRITEBYTECODE": "", **table.get("variables", {})}
        self.words = shlex.split(table["command"])
        self.seed: str = table.get("seed", "seed")

    @contextlib.contextmanager
    def copy(self) -> Iterator[Path]:
        """Yield the program's folder in a copy of its repository, so that no trial finds another's files."""
        top = next(x for x in (self.folder, *self.folder.parents) if (x / ".git").exists())
        with tempfile.TemporaryDirectory() as temporary:
            copy = shutil.copytree(top, Path(temporary, "copy"), symlinks=True, ignore=shutil.ignore_patterns(".git"))
            yield copy / self.folder.relative_to(top)

    @contextlib.contextmanager
    def start(self, settings: Mapping[str, str], variables: Mapping[str, str]) -> Iterator[subprocess.Popen[str]]:
        """Start a trial in plain Python, with its values in its command and its files."""
        with self.copy() as folder:
            for name in (name for name in settings if ":" in name):
                path, _, key = name.rpartition(":")
                (folder / path).write_bytes(set_values(path, (folder / path).read_bytes(), {key: settings[name]}))
            words = [sys.executable, "-u", *fill_words(self.words, settings)]
            pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
            with subprocess.Popen(words, cwd=folder, env={**self.variables, **variables}, **pipes) as process:
                yield process

    def run(
        self, settings: Mapping[str, str], should_stop: Callable[[list[float]], bool], **variables: str
    ) -> tuple[list[float], bool]:
        """Run a trial in plain Python. Return its losses, and whether it has come to its end."""
        losses = list[float]()
        with self.start({self.seed: "1", **settings}, variables) as process:
            (timer := threading.Timer(TRIAL_TIMEOUT_S, process.kill)).start()
            for line in process.stdout or ():
                if found := re.search(self.table["metric"], line):
                    losses.append(self.sign * float(found[1]) if math.isfinite(float(found[1])) else math.inf)
                if should_stop(losses):
                    process.kill()
                    break
            timer.cancel()
        return losses or [math.inf], not process.returncode


def time_grid(program: SearchedProgram) -> dict[str, float]:
    """Return the time of the whole grid, its best score and the deviation of that."""
    grid = SettingsGrid([SettingsTable([name], [[x] for x in own]) for name, own in program.table["grid"].items()])
    began = time.perf_counter()
    losses = [program.run(settings, lambda _: False)[0][-1] for settings in grid]
    grid_s, best = time.perf_counter() - began, grid[losses.index(min(losses))]
    others = [program.run({**best, program.seed: seed}, lambda _: False)[0][-1] for seed in "23"]
    deviation = statistics.stdev([min(losses), *others])
    good = sum(x <= min(losses) + deviation for x in losses)
    return {"grid": grid_s, "points": grid.size, "good points": good, "loss": min(losses), "deviation": deviation}


def time_optuna(program: SearchedProgram, goal: float, seed: int) -> tuple[float, bool]:
    """Return the time until Optuna's loop has reached a loss, and whether it has."""
    ranges = [parse_range(f"{name}={text}") for name, text in program.table["search"].items()]
    study, lock, reached = optuna.create_study(), threading.Lock(), list[float]()
    pruners: list[TrialPruner] = []

    def run_trial(_: int) -> None:
        with lock:
            if reached:
                return
            study.sampler = optuna.samplers.TPESampler(seed=make_seed(seed, len(study.trials)))
            trial = study.ask({x.name: make_distribution(x) for x in ranges})

        began, starts_s = time.perf_counter(), list[float]()

        def should_stop(losses: list[float]) -> bool:
            starts_s[:] = starts_s or [time.perf_counter() - began] * bool(losses)
            with lock:
                return bool(reached) or any(x.judge(str(trial.number), losses) for x in pruners)

        settings = {x.name: x.format(trial.params[x.name]) for x in ranges}
        losses, has_ended = program.run(settings, should_stop, OMP_NUM_THREADS="1")
        with lock:
            if not has_ended:
                trial.report(losses[-1], len(losses))
                study.tell(trial, state=optuna.trial.TrialState.PRUNED)
                return
            study.tell(trial, losses[-1])
            pruners[:] = pruners or [
                TrialPruner(len(losses), start_s=sum(starts_s), total_s=time.perf_counter() - began)
            ]
            pruners[0].judge(str(trial.number), losses)
            reached.extend([time.perf_counter()] * (losses[-1] <= goal))

    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        began = time.perf_counter()
        list(pool.map(run_trial, range(MAX_TRIALS)))
        return min(reached, default=time.perf_counter()) - began, bool(reached)


def time_sweep(program: SearchedProgram, goal: float, seed: int) -> tuple[float, bool]:
    """Return the same for `manyhands sweep`."""
    metric = f"score={program.table['metric']}"
    words = [sys.executable, "-m", "manyhands", "sweep", "--out=out", f"--trials={MAX_TRIALS}", "--stop-early"]
    words += [f"--sampler-seed={seed}", f"--{program.table['goal']}={metric}"]
    words += [f"--search={name}={text}" for name, text in program.table["search"].items()]
    words += [f"--over={program.seed}=1", *program.words]
    with program.copy() as folder, open(folder / "sweep.log", "w") as log:
        began, seen = time.perf_counter(), set[Path]()
        with subprocess.Popen(words, cwd=folder, env=program.variables, stdout=log, stderr=log) as process:
            while process.returncode is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(0.1)
                for trial in set(folder.glob("out/trials/*")) - seen:
                    seen.add(trial)
                    record, last = read_record(trial), TrialMetric.parse(metric).read(trial)
                    if record and record.status == "done" and last and program.sign * last.value <= goal:
                        time_s = time.perf_counter() - began
                        process.terminate()  # after which it waits for its trials
                        return time_s, True
        if len(seen) < MAX_TRIALS:
            raise SystemExit(f"The sweep has failed:\n{(folder / 'sweep.log').read_text()[-3000:]}")
        return time.perf_counter() - began, False


def measure(program: SearchedProgram) -> dict[str, float]:
    """Return the figures of one program. The two searches take turns, and their times are means over the seeds."""
    figures = time_grid(program)
    print(figures, flush=True)
    goal, rivals = figures["loss"] + figures["deviation"], {"optuna": time_optuna, "ours": time_sweep}
    runs: dict[str, list[tuple[float, bool]]] = {name: [] for name in rivals}
    for seed in SEARCH_SEEDS:
        for name in sorted(rivals, reverse=seed % 2 == 0):
            runs[name].append(rivals[name](program, goal, seed))
            print(f"{name}, seed {seed}: {runs[name][-1]}", flush=True)
    for name, own in runs.items():
        figures[name] = statistics.fmean(time_s for time_s, _ in own)
        figures[f"{name} reached"] = sum(has_reached for _, has_reached in own)
    return figures | {f"{name} / ours": figures[name] / figures["ours"] for name in ("grid", "optuna")}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", type=Path)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options, report = parser.parse_args(), Report("searches")

    def show(title: str, figures: Mapping[str, float]) -> None:
        report.record(title, figures)
        print(f"{title}: {'; '.join(f'{name} {x:.4g}' for name, x in figures.items())}", flush=True)
        report.finish(options.json)

    for title, table in tomllib.loads(options.file.read_text(encoding="utf-8")).items():
        show(title, measure(SearchedProgram(table, options.file.resolve().parent)))
    rows, ratios = report.figures.values(), ["grid / ours", "optuna / ours"]
    show("geometric mean", {name: statistics.geometric_mean(row[name] for row in rows) for name in ratios})


if __name__ == "__main__":
    main()
