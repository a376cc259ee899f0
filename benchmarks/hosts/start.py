"""How long it takes from a command with --hosts to its first step, on three hosts with an sshd and one core each.

python -m benchmarks.hosts.start [--quick] [--json FILE] [--rounds N]

The hosts are namespaces of this machine (tests/launch/hosts/network.py), so this needs root, and they share its cores.
The command is typed on a fourth host. `train` is timed to the end of a run of one step, which includes its checkpoint.
`run` is also timed in a project that sends 1 GB in 2,000 files, which the hosts have from an earlier command.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time

from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import Report, Target, arguments
from tests.launch.hosts.network import Host, Network, NetworkUnavailable

LIMIT_S, DATA_LIMIT_S = 15.0, 2.0
DATA_FILES, FILE_B = 2000, 500_000
SCRIPT = """\
import torch
import manyhands as mh

worker = mh.join()
model = torch.nn.Linear(64, 10)
parts = model, torch.optim.SGD(model.parameters(), lr=0.1), torch.utils.data.DataLoader(torch.randn(96, 64), 96)
model, optimizer, loader = worker.prepare(*parts)
for batch in loader:
    model(batch).square().mean().backward()
    optimizer.step()
    print("first step")
"""


def time_first_line(laptop: Host, *words: str) -> float:
    """Run a command of manyhands, and return the seconds until it has printed a line."""
    started = time.perf_counter()
    process = laptop.start(sys.executable, "-m", "manyhands", *words)
    line = process.stdout.readline()
    seconds = time.perf_counter() - started
    _, errors = process.communicate()
    if process.returncode or not line:
        raise SystemExit(f"manyhands {' '.join(words)} failed:\n{errors}")
    return seconds


def time_with_data(laptop: Host, hosts: list[str]) -> float:
    """Time `run` in the project that has data."""
    laptop.working_folder = laptop.home / "large"
    seconds = time_first_line(laptop, "run", *hosts, "--send", "data", "train.py")
    laptop.working_folder = laptop.home
    return seconds


def main() -> None:
    """Time the commands in turn."""
    options = arguments(__doc__ or "")
    times: dict[str, list[float]] = {"run": [], "train": []}
    added: list[float] = []
    try:
        with tempfile.TemporaryDirectory() as folder, Network(folder, hosts=3, pin=True, disk_B=2**31) as network:
            (network.laptop.disk / "train.py").write_text(SCRIPT)
            hosts = ["--hosts", ",".join(host.name for host in network.hosts)]
            (data := network.laptop.disk / "large" / "data").mkdir(parents=True)
            (data.parent / "train.py").write_text(SCRIPT)
            for number in range(DATA_FILES // (100 if options.quick else 1)):
                (data / str(number)).write_bytes(os.urandom(FILE_B))
            print(f"the first start with data takes {time_with_data(network.laptop, hosts):.1f} s")
            for index in range(options.rounds or (1 if options.quick else 7)):
                times["run"].append(time_first_line(network.laptop, "run", *hosts, "train.py"))
                added.append(time_with_data(network.laptop, hosts) - times["run"][-1])
                task = ["--data", "digits", "--steps", "1", "--out", f"runs/{index}"]
                times["train"].append(time_first_line(network.laptop, "train", *hosts, *task))
    except NetworkUnavailable as error:
        print(f"hosts_start: skipped: {error}")
        return
    report = Report("hosts_start")
    report.heading(title := "from the command to the first step, 3 hosts")
    report.ask(title, [Target(f"manyhands {name}", Spread.of(s), "≤", LIMIT_S, "s") for name, s in times.items()])
    report.ask("unchanged data", [Target("added by unchanged data", Spread.of(added), "≤", DATA_LIMIT_S, "s")])
    report.finish(options.json)


if __name__ == "__main__":
    main()
