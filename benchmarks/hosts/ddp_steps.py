"""The step of four unedited DDP scripts on two one-core hosts, against one such host with the engine and torchrun.

All have the same global batch. They run one after the other, since a shaped link goes on while a process is stopped.
Ours is `manyhands run --hosts` through sshd, with factors. Needs root, transformers and torchvision.

    python -m benchmarks.hosts.ddp_steps [--quick] [--json FILE] [--mbit N] [--round-trip-ms N] [--models NAME,…]
        [--candidates NAME,… | --without-torchrun]
"""

from __future__ import annotations

import argparse
import re
import shutil
import statistics
import sys
import tempfile
from pathlib import Path

from benchmarks.harness.reporting import ROOT, Report
from tests.launch.hosts.network import Network, NetworkUnavailable

#: The second half of these steps counts, since the engine records and checks in the first.
STEPS = {"transformer": 120, "encoder": 20, "resnet": 24, "perceptron": 120, "adapters": 20}
RIVALS = "one host", "torchrun"
TIMEOUT_S = 600


def time_step(network: Network, candidate: str, model: str, steps: int) -> float:
    """Return the median step in seconds."""
    first = network.hosts[0]
    torchrun = ["torch.distributed.run", "--nnodes=2", f"--master-addr={first.address}", "--master-port=29500"]
    commands = {
        "one host": {first: ["manyhands", "accelerate"]},
        "ours": {first: ["manyhands", "run", "--hosts=node1,node2", "--strategy=synchronous(factors=True)"]},
        "torchrun": {host: [*torchrun, f"--node-rank={rank}"] for rank, host in enumerate(network.hosts)},
    }[candidate]
    processes = [
        host.start("GLOO_SOCKET_IFNAME=cable", sys.executable, "-m", *words, "ddp_steps.py", model, steps)
        for host, words in commands.items()
    ]
    output = "".join(text for process in processes for text in process.communicate(timeout=TIMEOUT_S))
    if any(process.returncode for process in processes):
        raise SystemExit(output)
    return float(re.findall(r"median step (\S+)", output)[0])


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="two steps of the perceptron")
    parser.add_argument("--mbit", type=float, default=1000)
    parser.add_argument("--round-trip-ms", type=float, default=0.0)
    parser.add_argument("--models", default="transformer,encoder,resnet,perceptron")
    parser.add_argument("--candidates", default="one host,ours,torchrun")
    parser.add_argument("--without-torchrun", dest="candidates", action="store_const", const="one host,ours")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options, report = parser.parse_args(), Report("ddp_steps")
    steps = {"perceptron": 2} if options.quick else {name: STEPS[name] for name in options.models.split(",")}
    try:
        with tempfile.TemporaryDirectory() as folder, Network(Path(folder), pin=True) as network:
            network.shape(mbit=options.mbit, round_trip_ms=options.round_trip_ms)
            for host in network.hosts:
                for file in ROOT / "benchmarks/models/gpt.py", ROOT / "benchmarks/scripts/ddp_steps.py":
                    shutil.copy(file, host.disk)
            for model, count in steps.items():
                times_s = {name: time_step(network, name, model, count) for name in options.candidates.split(",")}
                ratios = {f"{x} / ours": times_s[x] / times_s["ours"] for x in RIVALS if {x, "ours"} <= times_s.keys()}
                report.record(model, times_s | ratios)
                print(model, *(f"{name}: {x:.4g}" for name, x in report.figures[model].items()), sep="; ", flush=True)
    except NetworkUnavailable as reason:
        return print(f"Not measured: {reason}")
    rows = list(report.figures.values())
    report.record("geometric mean", {name: statistics.geometric_mean(row[name] for row in rows) for name in ratios})
    print(report.figures["geometric mean"])
    return report.finish(options.json)


if __name__ == "__main__":
    main()
