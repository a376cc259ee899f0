"""What 50,000 small files cost on two hosts with an sshd each: the first start against tar over ssh, and a barrier.

    python -m benchmarks.hosts.files [--quick] [--json FILE] [--rounds N]

The first start is the time to a script's first line; what the files add is the excess over a project without
data. tar sends the same folder to both hosts at once. Before each timed barrier of the second kind, worker 0 writes one
file that the other host then needs.

The hosts are namespaces of this machine (tests/launch/hosts/network.py), so this needs root, and they share its cores.
"""

from __future__ import annotations

import json
import os
import shutil
import statistics
import sys
import tempfile
import time

from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import Report, Target, arguments
from tests.launch.hosts.network import Network, NetworkUnavailable

FILES, FILES_PER_FOLDER, FILE_B = 50_000, 500, 1000
SCRIPT = """\
print("first line", flush=True)
import json, time
import manyhands as mh

worker, times = mh.join(), {"unchanged": [], "one new file": []}
for name, seconds in times.items():
    for number in range(30):
        if worker.is_main and name != "unchanged":
            open(f"out/{number}", "w").close()
        worker.any(False)
        began = time.perf_counter()
        worker.barrier()
        seconds.append(time.perf_counter() - began)
print(json.dumps(times))
"""


def time_run(network: Network, *options: str) -> tuple[float, dict[str, list[float]]]:
    """Run the script on empty hosts; return the seconds to its first line, and those of its barriers."""
    for host in network.hosts:
        shutil.rmtree(host.disk / ".manyhands", ignore_errors=True)
    for name in ("out", ".cache"):
        shutil.rmtree(network.laptop.disk / name, ignore_errors=True)
    words = ["run", "--hosts", "node1:1,node2:1", "--out", "out", *options, "train.py"]
    started = time.perf_counter()
    process = network.laptop.start(sys.executable, "-m", "manyhands", *words)
    process.stdout.readline()
    seconds, last = time.perf_counter() - started, process.stdout.readline()
    _, errors = process.communicate()
    if process.returncode:
        raise SystemExit(f"manyhands {' '.join(words)} failed:\n{errors}")
    return seconds, json.loads(last)


def time_tar(network: Network) -> float:
    """Return the seconds in which tar copies the data to all hosts."""
    started = time.perf_counter()
    copies = [network.laptop.start("sh", "-c", f"tar c data | ssh {host.name} tar x") for host in network.hosts]
    if any([copy.communicate() and copy.returncode for copy in copies]):  # waits for all
        raise SystemExit("tar has failed")
    seconds = time.perf_counter() - started
    for host in network.hosts:
        shutil.rmtree(host.disk / "data")
    return seconds


def main() -> None:
    """Time the three commands in turn."""
    options = arguments(__doc__ or "")
    ratios: dict[str, list[float]] = {"the first start": [], "what the files add to it": []}
    barriers: dict[str, list[float]] = {}
    try:
        with tempfile.TemporaryDirectory() as folder, Network(folder, hosts=2, disk_B=2**30) as network:
            (network.laptop.disk / "train.py").write_text(SCRIPT)
            for number in range(FILES // (50 if options.quick else 1)):
                (part := network.laptop.disk / "data" / str(number // FILES_PER_FOLDER)).mkdir(
                    parents=True, exist_ok=True
                )
                (part / f"{number}.bin").write_bytes(os.urandom(FILE_B))
            for _ in range(options.rounds or (1 if options.quick else 3)):
                tar_s, (empty_s, _) = time_tar(network), time_run(network)
                full_s, times = time_run(network, "--send", "data")
                print(f"tar {tar_s:.1f} s; first line without data {empty_s:.1f} s, with it {full_s:.1f} s", flush=True)
                for own, seconds in zip(ratios.values(), (full_s, full_s - empty_s), strict=True):
                    own.append(seconds / tar_s)
                for name, seconds in times.items():
                    barriers.setdefault(name, []).append(1e3 * statistics.median(seconds))
    except NetworkUnavailable as error:
        print(f"hosts_files: skipped: {error}")
        return
    report = Report("hosts_files")
    report.heading(title := "many small files, 2 hosts")
    targets = [Target(f"a barrier, {name}", Spread.of(ms), "≤", 50, "ms") for name, ms in barriers.items()]
    report.ask(title, [*(Target(f"{x} / tar over ssh", Spread.of(own), "≤", 3) for x, own in ratios.items()), *targets])
    report.finish(options.json)


if __name__ == "__main__":
    main()
