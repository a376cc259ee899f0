"""``predict --hosts`` against ``train --hosts`` on two hosts with one core each, at 1 Gbit/s, 100 Mbit/s and 20 Mbit/s.

The hosts are network namespaces with a real sshd, whose links are limited by ``tc tbf``
(tests/launch/hosts/network.py). A step is the mean over the last two thirds of a run. "One machine or two" is compared
with a run on one host, and counts where the measured gain is clear. It needs root, and takes about ten minutes.
"""

from __future__ import annotations

import itertools
import json
import math
import statistics
import tempfile
from typing import Any, NamedTuple

from benchmarks.harness import measure
from benchmarks.harness.reporting import Report, Target, arguments
from tests.launch.hosts.network import Host, Network, NetworkUnavailable

RATES_MBIT = (1000, 100, 20)
#: Each epoch has whole batches.
TASKS = {
    "cnn": ("--model", "cnn", "--data", "synthetic(samples=4096, inputs=(1, 28, 28), test=16)", "--batch-size", "512"),
    "gpt": ("--model", "gpt(layers=2, width=96)", "--data", "markov(limit=1024)", "--batch-size", "32"),
    "wide": (
        *("--model", "perceptron(hidden=(1024, 1024, 1024))", "--data", "synthetic(samples=4096, test=16)"),
        *("--batch-size", "256"),
    ),
    "words": ("--model", "gpt(layers=2, width=192)", "--data", "markov(limit=1024)", "--batch-size", "32"),
}
#: Timed steps take about twice this long, and a command at most the second.
THIRD_S, TIMEOUT_S = 1.2, 300.0
#: Outside of these measured gains it is clear whether two hosts pay.
UNCLEAR_GAINS = (0.95, 1.3)


class Case(NamedTuple):
    """A task, the options of a plan, and the steps between its exchanges."""

    task: str
    plan: tuple[str, ...]
    period: int = 1


CASES = {
    "cnn": Case("cnn", ()),
    "gpt": Case("gpt", ()),
    "gpt-top_k": Case("gpt", ("--compress", "top_k")),
    "gpt-local": Case("gpt", ("--strategy", "local(every=8)"), 8),
    "gpt-bfloat16": Case("gpt", ("--compress", "bfloat16")),
    "gpt-powersgd": Case("gpt", ("--compress", "powersgd")),
    "gpt-diloco": Case("gpt", ("--strategy", "diloco(inner=16, fragments=2, delay=6, compress='int8')"), 16),
    "wide": Case("wide", ("--strategy", "synchronous(factors=True)")),
    "words": Case("words", ()),
    "words-int8": Case("words", ("--compress", "int8")),
}
DEFAULT_CASES = ("cnn", "gpt", "gpt-top_k", "gpt-local", "wide", "words-int8")
HOSTS = ("--hosts", "node1:1,node2:1")
_runs = itertools.count()


def run_command(host: Host, *words: str) -> dict[str, Any]:
    """Run a manyhands command on a host, and return its JSON."""
    done = host.run("manyhands", *words, "--json", timeout_s=TIMEOUT_S)
    if done.returncode:
        raise RuntimeError(f"manyhands {' '.join(words)}: {done.stderr}")
    result: dict[str, Any] = json.loads(done.stdout)
    return result


def time_step(host: Host, options: tuple[str, ...], expected_s: float, period: int = 1) -> float:
    """Train for about three times `THIRD_S`, and return the mean step after the first third."""
    third = period * math.ceil(max(THIRD_S / expected_s, 3) / period)
    out = f"run{next(_runs)}"
    length = ("--steps", str(3 * third), "--evaluate", str(third), "--checkpoint", "end", "--log", "none")
    run_command(host, "train", *options, *length, "--out", out, "-q")
    records = map(json.loads, (host.disk / out / "events.jsonl").read_text(encoding="utf-8").splitlines())
    seconds = {record["step"]: record["train_s"] for record in records if "train_s" in record}
    return float(seconds[3 * third] - seconds[third]) / (2 * third)


def compare(host: Host, case: Case, alone_s: dict[str, float]) -> dict[str, Any]:
    """Predict a case and run it; a task's first case also runs it on one host, and enters that in ``alone_s``."""
    options = (*TASKS[case.task], "--lr", "0.01")
    predicted = run_command(host, "predict", *HOSTS, *options, *case.plan, "--steps", "1600")
    advice, predicted_s = predicted["advice"], predicted["wall_s"] / predicted["steps"]
    if case.task not in alone_s:
        alone_s[case.task] = time_step(host, options, advice["alone_step_s"][host.name])
    measured_s = time_step(host, (*HOSTS, *options, *case.plan), predicted_s, case.period)
    gain = alone_s[case.task] / measured_s
    is_clear = not UNCLEAR_GAINS[0] < gain < UNCLEAR_GAINS[1]
    return {
        "predicted_s": predicted_s,
        "measured_s": measured_s,
        "error": predicted_s / measured_s - 1,
        "alone_s": alone_s[case.task],
        "gain": gain,
        "is_right": (len(advice["hosts"]) > 1) == (gain > 1) if is_clear else None,
        "predicting_s": predicted["took_s"],
        "advice": advice,
    }


def format_row(name: str, row: dict[str, Any]) -> str:
    """Format one comparison as a line of the table."""
    times = "".join(f"{1e3 * row[key]:>9.1f} ms" for key in ("predicted_s", "measured_s"))
    advised = "two" if len(row["advice"]["hosts"]) > 1 else "one"
    verdict = {True: "right", False: "WRONG", None: "unclear"}[row["is_right"]]
    gains = f"{row['advice']['gain']:>7.2f} {row['gain']:>5.2f}"
    return f"  {name:<14}{times}{row['error']:>+8.1%}{gains}  {advised}: {verdict:<8}{row['predicting_s']:>6.1f} s"


def main() -> None:
    """Compare every case at every rate."""
    args = arguments(
        __doc__ or "",
        cases=f"of {','.join(CASES)} (default: {','.join(DEFAULT_CASES)})",
        mbit=f"rates of the link (default: {','.join(map(str, RATES_MBIT))})",
        ms="round trip of the link (default: 0)",
    )
    names = args.cases.split(",") if args.cases else DEFAULT_CASES[:1] if args.quick else DEFAULT_CASES
    rates = (
        [float(rate) for rate in args.mbit.split(",")] if args.mbit else RATES_MBIT[-1:] if args.quick else RATES_MBIT
    )
    try:
        with tempfile.TemporaryDirectory() as folder, Network(folder, hosts=2, pin=True) as network:
            report, alone_s = Report("hosts_prediction"), dict[str, float]()
            for mbit in rates:
                network.shape(mbit, float(args.ms or 0))
                report.heading(
                    f"{f'{mbit:g} Mbit/s':<16}   predicted    measured   error  gain: both  advice    predicting"
                )
                for name in names:
                    row = compare(network.hosts[0], CASES[name], alone_s)
                    report.rows.append({"row": name, "mbit": mbit, **row})
                    print(format_row(name, row), flush=True)
    except NetworkUnavailable as e:
        print(f"hosts_prediction: skipped: {e}")
        return
    errors = [100 * abs(row["error"]) for row in report.rows]
    mean = measure.Spread.of(errors)._replace(median=statistics.fmean(errors))
    wrong = measure.Spread.of([sum(row["is_right"] is False for row in report.rows)])
    clear = sum(row["is_right"] is not None for row in report.rows)
    report.heading("all cases")
    targets = [
        Target("mean error of the step", mean, "≤", 10, "%"),
        Target(f"wrong advice in {clear} clear cases", wrong, "≤", 0),
    ]
    report.ask("all cases", targets)
    report.finish(args.json)


if __name__ == "__main__":
    main()
