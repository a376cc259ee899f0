"""An unedited DDP script on two one-core hosts at 100 Mbit/s: the whole command's time to one validation loss.

It runs under `manyhands run --hosts --strategy` through sshd, on one of the hosts with the engine, or under torchrun.
All have the same global batch. They run one after the other, since a shaped link goes on while a process is stopped.
Needs root, and Tiny Shakespeare in MANYHANDS_DATA.

    python -m benchmarks.hosts.ddp_strategy [--quick] [--json FILE] [--strategy STRATEGY] [--candidates NAME,…]
        [--recipes NAME,…] [--seeds N,…] [--mbit N]
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.harness.reporting import ROOT, Report
from tests.launch.hosts.network import Host, Network, NetworkUnavailable

STRATEGY = "local(every=8, overlap=True, compress='int8')"
TARGET_LOSS, QUICK_LOSS = 1.95, 4.0
TIMEOUT_S = 1800


def time_commands(commands: dict[Host, list[str]], arguments: list[object]) -> tuple[float, int]:
    """Run the script behind each host's words; return the seconds until all have ended, and the steps."""
    began_s = time.perf_counter()
    processes = [
        host.start("GLOO_SOCKET_IFNAME=cable", sys.executable, "-m", *words, "ddp_gpt.py", "input.txt", *arguments)
        for host, words in commands.items()
    ]
    output = "".join(text for process in processes for text in process.communicate(timeout=TIMEOUT_S))
    seconds = time.perf_counter() - began_s
    print(output)
    if any(process.returncode for process in processes):
        raise SystemExit("A command has failed.")
    return seconds, int(re.findall(r"^step (\d+)", output, re.MULTILINE)[-1])


def measure(network: Network, recipe: str, seed: str, options: argparse.Namespace) -> dict[str, float]:
    """Return each candidate's time and steps, and the ratios of the times."""
    first = network.hosts[0]
    torchrun = ["torch.distributed.run", "--nnodes=2", f"--master-addr={first.address}", "--master-port=29500"]
    candidates = {
        "one host": {first: ["manyhands", "accelerate"]},
        "ours": {first: ["manyhands", "run", "--hosts=node1,node2", f"--strategy={options.strategy}"]},
        "torchrun": {host: [*torchrun, f"--node-rank={rank}"] for rank, host in enumerate(network.hosts)},
    }
    figures: dict[str, float] = {}
    for name in options.candidates.split(","):
        result = time_commands(candidates[name], [options.loss, recipe, seed])
        figures[f"{name}, seconds"], figures[f"{name}, steps"] = result
    for name in ("torchrun", "one host"):
        if {"ours, seconds", f"{name}, seconds"} <= figures.keys():
            figures[f"{name} / ours"] = figures[f"{name}, seconds"] / figures["ours, seconds"]
    return figures


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", dest="loss", action="store_const", const=QUICK_LOSS, default=TARGET_LOSS)
    parser.add_argument("--strategy", default=STRATEGY)
    parser.add_argument("--candidates", default="one host,ours", help="torchrun takes ten times as long")
    parser.add_argument("--recipes", default="nanogpt,short")
    parser.add_argument("--seeds", default="0,1,2", help="the figures are their geometric means")
    parser.add_argument("--mbit", type=float, default=100)
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options, report = parser.parse_args(), Report("ddp_strategy")
    if not (text := Path(os.environ.get("MANYHANDS_DATA", ""), "tinyshakespeare", "input.txt")).exists():
        return print(f"Not measured: there is no {text}.")
    try:
        with tempfile.TemporaryDirectory() as folder, Network(Path(folder), pin=True) as network:
            network.shape(mbit=options.mbit)
            for host in network.hosts:
                for file in (text, ROOT / "benchmarks/models/gpt.py", ROOT / "benchmarks/scripts/ddp_gpt.py"):
                    shutil.copy(file, host.disk)
            for recipe in options.recipes.split(","):
                runs = [measure(network, recipe, seed, options) for seed in options.seeds.split(",")]
                figures = {name: statistics.geometric_mean(run[name] for run in runs) for name in runs[0]}
                report.record(recipe, figures)
                print(*(f"{recipe}, {name}: {value:.2f}" for name, value in figures.items()), sep="\n")
    except NetworkUnavailable as reason:
        return print(f"Not measured: {reason}")
    return report.finish(options.json)


if __name__ == "__main__":
    main()
