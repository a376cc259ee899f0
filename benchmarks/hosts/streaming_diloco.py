"""Streaming `diloco` with 2-bit sparse updates on a slow link: a small GPT on Tiny Shakespeare, one host against two.

The hosts are network namespaces of one core each (tests/launch/hosts/network.py), joined by 100 Mbit/s with a round
trip of 50 ms. For each seed, `manyhands train` runs on one host and then on both, with the same batches of the same
size.

- `synchronous` learns what one process learns, so its loss curve is that of the run on one host, and its bytes are
  those that it declares.
- DistributedDataParallel learns that too. Its time is a step, measured on the link, times the steps that this curve
  needs.
- The loss to reach is the higher of the two final validation losses; curves are interpolated between evaluations.
  Times are those of training: starting and evaluating are left out on both sides.
- Computing is forward, backward, the inner update and fetching. Compression runs meanwhile on the same core, and its
  time is subtracted.

The settings of both sides are tuned only roughly, with seed 0, which is not used here. Needs root; without
it, it says so and does nothing.

    python -m benchmarks.hosts.streaming_diloco [--quick] [--json FILE] [--rounds SEEDS] [--strategy TEXT]
"""

from __future__ import annotations

import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.harness import measure
from benchmarks.harness.reporting import Report, Target, arguments
from tests.launch.hosts.network import Network, NetworkUnavailable

MBIT, ROUND_TRIP_MS = 100, 50
LAYERS, WIDTH, BATCH = 2, 96, 64
STEPS, QUICK_STEPS, SEEDS, EVALUATIONS = 3000, 60, 3, 10
SCHEDULE = "onecycle(max_lr={lr}, pct_start=0.1, anneal_strategy='linear', cycle_momentum=False)"
OPTIMIZER = "adamw(lr={lr}, betas=(0.9, 0.95))"
ALONE_LR, STREAMING_LR = 0.008, 0.014
STRATEGY = "diloco(inner=12, lr=0.8, momentum=0.7, fragments=2, delay=6, compress='sparse_loco(ratio=0.5)')"
DDP_STEPS, DDP_WARM_UP = 30, 5
PORT = 29_572
TIMEOUT_S = 900


class TrainedRun(NamedTuple):
    """The summary of a run, and its evaluations."""

    summary: dict[str, Any]
    history: list[dict[str, Any]]

    @property
    def loss(self) -> float:
        """The final validation loss."""
        return self.history[-1]["test_loss"]

    def interpolate(self, key: str, loss: float) -> float:
        """Return ``step`` or ``train_s`` where the validation loss first falls to ``loss``."""
        if self.history[0]["test_loss"] <= loss:
            return self.history[0][key]
        before, after = next(pair for pair in itertools.pairwise(self.history) if pair[1]["test_loss"] <= loss)
        part = (before["test_loss"] - loss) / (before["test_loss"] - after["test_loss"])
        return before[key] + part * (after[key] - before[key])

    def compute_computing_share(self) -> float:
        """Return the part of the first worker's training time in which it computes."""
        parts, last = self.summary["step_parts_s"], self.history[-1]
        computing_s = parts["compute"] + parts["update"] + parts["fetch"] - (self.summary["compression_s"] or 0.0)
        return computing_s * last["step"] / last["train_s"]


def finish(process: subprocess.Popen[str]) -> str:
    """Wait for a process and return its output; end the benchmark with its message if it has failed."""
    out, err = process.communicate(timeout=TIMEOUT_S)
    if process.returncode:
        raise SystemExit(f"streaming_diloco: a run failed: {err.strip()}")
    return out


def train(network: Network, strategy: str | None, *, seed: int, steps: int) -> TrainedRun:
    """Train on the first host alone, or with ``strategy`` on both."""
    first, out = network.hosts[0], f"{'streaming' if strategy else 'alone'}-{seed}"
    lr = STREAMING_LR if strategy else ALONE_LR
    options = {
        "model": f"gpt(layers={LAYERS}, width={WIDTH})",
        "data": "tinyshakespeare",
        "optimizer": OPTIMIZER.format(lr=lr),
        "schedule": SCHEDULE.format(lr=lr),
        **{"batch-size": BATCH, "steps": steps, "seed": seed, "threads": 1},
        **{"evaluate": steps // EVALUATIONS, "checkpoint": "end", "out": out},
    }
    if strategy:
        options |= {"strategy": strategy, "shares": "equal", "hosts": ",".join(f"{h.name}:1" for h in network.hosts)}
    else:
        options |= {"workers": 1}
    finish(first.start("manyhands", "train", "-q", *(f"--{name}={value}" for name, value in options.items())))
    events = map(json.loads, (first.disk / out / "events.jsonl").read_text().splitlines())
    history = [event for event in events if event.get("test_loss") is not None and "train_s" in event]
    return TrainedRun(json.loads((first.disk / out / "summary.json").read_text()), history)


def time_ddp_on_rank(steps: int) -> None:
    """Print the median step of DistributedDataParallel. Runs on each host."""
    import torch

    from benchmarks.harness.rivals import wrap_ddp
    from manyhands.tasks.models.architectures.gpt import gpt

    torch.set_num_threads(1)
    model = wrap_ddp(gpt((64,), 65, layers=LAYERS, width=WIDTH))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    inputs, target = torch.randint(65, (2, BATCH // 2, 64))
    stamps = [time.perf_counter()]
    for _ in range(DDP_WARM_UP + steps):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), target).backward()
        optimizer.step()
        stamps.append(time.perf_counter())
    torch.distributed.barrier()
    print(statistics.median(b - a for a, b in itertools.pairwise(stamps[DDP_WARM_UP:])), flush=True)
    os._exit(0)  # a process group that is left at different times complains


def time_ddp_step(network: Network, steps: int) -> float:
    """Return the seconds of a step of DistributedDataParallel on the link."""
    common = ["WORLD_SIZE=2", f"MASTER_ADDR={network.hosts[0].address}", f"MASTER_PORT={PORT}"]
    command = ["GLOO_SOCKET_IFNAME=cable", sys.executable, "-m", "benchmarks.hosts.streaming_diloco", "--ddp", steps]
    ranks = [host.start(f"RANK={rank}", *common, *command) for rank, host in enumerate(network.hosts)]
    return max(float(finish(rank)) for rank in ranks)


def compare(network: Network, strategy: str, ddp_step_s: float, *, seed: int, steps: int) -> dict[str, float]:
    """Train with one seed on one host and on two; print and return the measurements."""
    from manyhands.parallel.strategies.synchronous import Synchronous

    alone = train(network, None, seed=seed, steps=steps)
    print(f"  seed {seed}, one host:  loss {alone.loss:.4f} after {alone.history[-1]['train_s']:.1f} s", flush=True)
    before_B = network.hosts[1].sent_B
    ours = train(network, strategy, seed=seed, steps=steps)
    wire_B = network.hosts[1].sent_B - before_B
    print(f"  seed {seed}, two hosts: loss {ours.loss:.4f} after {ours.history[-1]['train_s']:.1f} s", flush=True)
    loss = max(alone.loss, ours.loss)
    ours_s = ours.interpolate("train_s", loss)
    synchronous_B = Synchronous(update="replicated").traffic(ours.summary["parameters"], 2).sent_B_per_step
    return {
        "seed": seed,
        "alone_loss": alone.loss,
        "loss": ours.loss,
        "computing": 100 * ours.compute_computing_share(),
        "fewer_bytes": synchronous_B / ours.summary["sent_B_per_step"],
        "fewer_wire_bytes": synchronous_B * steps / wire_B,
        "excess_loss": 100 * (ours.loss / alone.loss - 1),
        "over_one_host": alone.interpolate("train_s", loss) / ours_s,
        "over_ddp": ddp_step_s * alone.interpolate("step", loss) / ours_s,
    }


def report_targets(report: Report, rows: Sequence[dict[str, float]]) -> None:
    """Print and record the medians over the seeds."""

    def spread(key: str) -> measure.Spread:
        return measure.Spread.of([row[key] for row in rows])

    report.heading("median over the seeds, and range")
    targets = [
        Target("time spent computing", spread("computing"), "≥", 90, "%"),
        Target("payload bytes: synchronous / ours", spread("fewer_bytes"), "≥", 100),
        Target("validation loss above synchronous", spread("excess_loss"), "≤", 2, "%"),
        Target("time to that loss: one host / two hosts", spread("over_one_host"), "≥", 1.6),
        Target("the same: DDP (its step × steps needed) / ours", spread("over_ddp"), "≥", 5),
    ]
    report.ask("streaming diloco", targets)
    report.note(
        f"all that the second host sent, with headers, {EVALUATIONS} evaluations (a dense mean each) and a checkpoint, "
        f"is {spread('fewer_wire_bytes').median:.0f} times less than the payload of synchronous"
    )


def main() -> None:
    """Run all candidates one after the other, since they share cores and link."""
    if sys.argv[1:2] == ["--ddp"]:
        time_ddp_on_rank(int(sys.argv[2]))
    said = arguments(__doc__ or "", strategy=f"default: {STRATEGY}")
    steps, strategy = QUICK_STEPS if said.quick else STEPS, said.strategy or STRATEGY
    try:
        with tempfile.TemporaryDirectory() as folder, Network(folder, hosts=2, pin=True) as network:
            network.shape(MBIT, ROUND_TRIP_MS)
            report = Report("streaming_diloco")
            report.heading(f"gpt(layers={LAYERS}, width={WIDTH}), {steps} steps of {BATCH} windows, {strategy}")
            ddp_step_s = time_ddp_step(network, 2 if said.quick else DDP_STEPS)
            print(f"  a step of DDP at {MBIT} Mbit/s and {ROUND_TRIP_MS} ms: {ddp_step_s * 1e3:.0f} ms", flush=True)
            seeds = range(1, 1 + (said.rounds or (1 if said.quick else SEEDS)))
            rows = [compare(network, strategy, ddp_step_s, seed=seed, steps=steps) for seed in seeds]
    except NetworkUnavailable as error:
        print(f"streaming_diloco: skipped: {error}")
        return
    report.rows += [{"row": strategy, "steps": steps, "ddp_step_s": ddp_step_s, **row} for row in rows]
    report_targets(report, rows)
    report.finish(said.json)


if __name__ == "__main__":
    main()
