"""The step of a GPT of 6 × 384 in two stages on two one-core hosts, against one such host, at 100 Mbit/s.

Both are `manyhands train`, one after the other, and the pipeline goes through sshd. Needs root.

    python -m benchmarks.hosts.pipeline [--quick] [--json FILE] [--mbit N] [--batch N] [--micro-batches N]
        [--schedule NAME] [--engine NAME]
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

from benchmarks.harness.reporting import Report
from tests.launch.hosts.network import Host, Network, NetworkUnavailable

TIMEOUT_S = 1800


def time_step(host: Host, *options: str) -> float:
    """Return the median of the later half of a run's steps, in seconds."""
    words = (
        sys.executable,
        "-m",
        "manyhands",
        "train",
        "--data=tinyshakespeare",
        "--optimizer=adamw",
        "--evaluate=never",
    )
    done = host.run(*words, "--out=run", *options, timeout_s=TIMEOUT_S)
    if done.returncode:
        raise SystemExit(done.stderr)
    rows = [json.loads(line) for line in (host.disk / "run/metrics.jsonl").read_text().splitlines()]
    summary = json.loads((host.disk / "run/summary.json").read_text())
    print({name: summary[name] for name in ("engine", "step_parts_s", "bubble_by_worker")})
    shutil.rmtree(host.disk / "run")
    times_s = [row["step_s"] for row in rows]
    return statistics.median(times_s[len(times_s) // 2 :])


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="two steps of a small model")
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--batch", type=int, default=32)
    parser.add_argument("--micro-batches", type=int, default=8)
    parser.add_argument("--schedule", help="instead of the default between hosts")
    parser.add_argument("--engine", default="auto", help="of the stages")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options, report = parser.parse_args(), Report("pipeline_hosts")
    model, steps = ("gpt(layers=2)", 2) if options.quick else ("gpt(layers=6, width=384, heads=6)", 24)
    task = f"--model={model}", f"--steps={steps}", f"--batch-size={options.batch}"
    try:
        with tempfile.TemporaryDirectory() as folder, Network(Path(folder), pin=True) as network:
            network.shape(mbit=options.mbit)
            one = time_step(first := network.hosts[0], *task, "--workers=1")
            plan = "--hosts=node1,node2", "--mesh=pipeline=2", f"--micro-batches={options.micro_batches}"
            schedule = [f"--pipeline={options.schedule}"] if options.schedule else []
            two = time_step(first, *task, *plan, *schedule, f"--engine={options.engine}")
    except NetworkUnavailable as reason:
        return print(f"Not measured: {reason}")
    report.record("step", {"one": one, "two": two, "one / two": one / two})
    print(report.figures)
    return report.finish(options.json)


if __name__ == "__main__":
    main()
