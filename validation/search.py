"""`search` on the frozen networks: how soon it answers, and how much time is lost by taking its choice.

    python -m validation.search [--turns 1] [--machines quiet busy] [--networks bag wide …] [--write]

Each turn searches every network on both kinds of machine, by the command and with its defaults. Then the chosen plans
are trained in turns beside every plan of workers, threads, engine and update. The regret of a choice is its step over
that of the fastest. The fastest is picked by the odd rounds and compared on the even ones, and the other way round;
picked and compared on the same rounds, it would only be the luckiest.
"""

from __future__ import annotations

import argparse
import dataclasses
import itertools
import json
import logging
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import manyhands as mh
from manyhands._internal.host import cpus
from manyhands.api import resolve_for_machine
from manyhands.errors import BadInput
from manyhands.training.plan import ResolvedPlan
from validation import page, unseen
from validation.scores import table
from validation.trials import CLAIMS, apply_machine_load, build_task

#: The seconds of a run, the rounds that find the plans within `NEAR` of the fastest, and the rounds of those.
RUN_S, FIRST_ROUNDS, NEAR, ROUNDS = 0.25, 2, 1.5, 16
REGRET, SLOWER = "time lost by the choice of `search`", "its choice over one worker"


class Answer(NamedTuple):
    """What a search chose, and the seconds from the command to its first answer and to its end."""

    plan: ResolvedPlan
    first_s: float
    whole_s: float


def batch_size(network: str) -> int:
    """Return a network's batch size; the networks cycle through the frozen sizes."""
    return unseen.BATCH_SIZES[list(unseen.NETWORKS).index(network) % len(unseen.BATCH_SIZES)]


def run_search(task: mh.Task) -> Answer:
    """Run the search command as a user would."""
    options = [f"--{name}={getattr(task, name)}" for name in ("model", "data", "loss", "optimizer", "epochs")]
    command = [sys.executable, "-m", "manyhands", "search", *options, f"--batch-size={task.batch_size}", "--json"]
    start = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as search:
        assert search.stderr is not None
        first_s = next(time.monotonic() - start for line in search.stderr if "best after" in line)
        choice = json.loads(search.communicate()[0])["choice"]
    plan = mh.Plan(**choice | {"fetchers": "auto"})
    return Answer(resolve_for_machine(task, plan).plan, first_s, time.monotonic() - start)


def list_rival_plans(task: mh.Task) -> list[ResolvedPlan]:
    """List the plans that a patient user would try."""
    cores, updates = cpus.count_usable_cores(), ("synchronous", "synchronous(update='replicated')")
    alone = (mh.Plan(workers=1, threads=threads) for threads in {1, cores})
    together = (mh.Plan(workers=cores, threads=1, strategy=strategy) for strategy in updates)
    plans = itertools.product((*alone, *together), ("eager", "native"))
    return [resolve_for_machine(task, dataclasses.replace(plan, engine=engine)).plan for plan, engine in plans]


def step_s(task: mh.Task, plan: ResolvedPlan, about_s: float) -> float:
    """Measure the mean step of a real run, without its first quarter."""
    quarter = max(4, round(RUN_S / about_s / 4))
    run = mh.train(dataclasses.replace(task, epochs=None, steps=4 * quarter), plan, evaluate=quarter, progress=False)
    return float(run.history[-1]["train_s"] - run.history[0]["train_s"]) / (3 * quarter)


def time_plans(task: mh.Task, chosen: Sequence[ResolvedPlan]) -> dict[ResolvedPlan, list[float]]:
    """Time `ROUNDS` runs of the chosen plans, the best single-worker plan, and all that are near the fastest."""
    about_s = {}
    for plan in dict.fromkeys((*chosen, *list_rival_plans(task))):
        try:
            about_s[plan] = step_s(task, plan, RUN_S)
        except BadInput:  # the native engine does not compute every network
            continue
    first = [{plan: step_s(task, plan, s) for plan, s in about_s.items()} for _ in range(FIRST_ROUNDS)]
    about_s = {plan: min(times[plan] for times in first) for plan in about_s}
    alone = min((plan for plan in about_s if plan.workers == 1), key=about_s.__getitem__)
    near = [plan for plan, s in about_s.items() if s <= NEAR * min(about_s.values()) or plan in (*chosen, alone)]
    rounds = [{plan: step_s(task, plan, about_s[plan]) for plan in near} for _ in range(ROUNDS)]
    return {plan: [times[plan] for times in rounds] for plan in near}


def compute_regret(
    plan: ResolvedPlan, times_s: dict[ResolvedPlan, list[float]], among: Sequence[ResolvedPlan]
) -> float:
    """Compute the step time of ``plan`` relative to the fastest of ``among``, minus 1."""
    ratios = []
    for half in (0, 1):
        fastest = min(among, key=lambda other: statistics.geometric_mean(times_s[other][half::2]))
        pairs = zip(times_s[plan][1 - half :: 2], times_s[fastest][1 - half :: 2], strict=True)
        ratios += [own / other for own, other in pairs]
    return statistics.median(ratios) - 1


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--machines", nargs="+", choices=CLAIMS, default=["quiet"])
    parser.add_argument("--networks", nargs="+", choices=unseen.NETWORKS, default=list(unseen.NETWORKS))
    parser.add_argument("--write", action="store_true", help="put the figures into docs/results.md")
    args = parser.parse_args()
    logging.disable(logging.WARNING)
    tasks, answers = {name: build_task(name, batch_size(name)) for name in args.networks}, defaultdict(list)
    for _, kind, name in itertools.product(range(args.turns), args.machines, tasks):
        with apply_machine_load(kind):
            answers[kind, name].append(answer := run_search(tasks[name]))
        print(kind, name, answer.plan, f"{answer.first_s:.1f} s, {answer.whole_s:.1f} s", file=sys.stderr)
    regrets, slower, lines = defaultdict(list), [], []
    for (kind, name), of_case in answers.items():
        chosen = [answer.plan for answer in of_case]
        with apply_machine_load(kind):
            times_s = time_plans(tasks[name], chosen)
        alone = [plan for plan in times_s if plan.workers == 1]
        regrets[kind] += (own := [max(compute_regret(plan, times_s, list(times_s)), 0.0) for plan in chosen])
        slower += [compute_regret(plan, times_s, alone) for plan in chosen if plan.workers > 1]
        choices = " ".join(f"{plan.workers}×{plan.threads}{plan.engine[0]}" for plan in chosen)
        lines.append([kind, name, choices, " ".join(f"{100 * regret:.0f}" for regret in own)])
    print(*table(["machine", "network", "workers × threads, engine", "regret, %"], lines), sep="\n")
    every = [answer for of_case in answers.values() for answer in of_case]
    first_s, whole_s = (max(getattr(answer, name) for answer in every) for name in ("first_s", "whole_s"))
    lost = {kind: (statistics.fmean(own), max(own)) for kind, own in regrets.items()}
    results = {
        **{
            f"{REGRET}, {kind} machine": (f"{100 * mean:.1f} %, at most {100 * most:.0f} %", mean <= 0.02)
            for kind, (mean, most) in lost.items()
        },
        SLOWER: (f"at most {1 + max(slower):.2f} times" if slower else "always one", max(slower, default=0) <= 0),
        "its first answer": (f"at most {first_s:.1f} s", first_s <= 10),
        "its last answer": (f"at most {whole_s:.0f} s", whole_s <= 60),
    }
    for claim, (value, reached) in results.items():
        print(f"{claim}: {value}{'' if reached else ', missed'}")
    if args.write:
        page.write("search", results)


if __name__ == "__main__":
    main()
