"""Eight seeds of examples/tuning/train.py on two hosts with an sshd and one core each, against one such host.

python -m benchmarks.hosts.sweep [--quick] [--json FILE] [--rounds N]

The hosts are namespaces of this machine (tests/launch/hosts/network.py), so this needs root, and the command shares
their cores. A connection cannot be paused, so whole commands take turns: two hosts run before and after each run of
one.
"""

from __future__ import annotations

import itertools
import shutil
import tempfile
import time

from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import ROOT, Report, arguments
from tests.launch.hosts.network import Host, Network, NetworkUnavailable


def time_sweep(laptop: Host, hosts: str, seeds: int, epochs: int) -> float:
    """Return the seconds from the command to its exit."""
    script = "train.py", "--seed={seed}", f"--epochs={epochs}"
    started = time.perf_counter()
    done = laptop.run("manyhands", "sweep", f"--hosts={hosts}", f"--over=seed=1..{seeds}", *script, timeout_s=3600)
    seconds = time.perf_counter() - started
    if done.returncode:
        raise SystemExit(done.stderr)
    shutil.rmtree(laptop.disk / "sweeps")
    return seconds


def main() -> None:
    """Time the commands in turn."""
    options = arguments(__doc__ or "")
    size, turns = (
        (2, 1) if options.quick else (8, 300),
        ["node1,node2", *["node1", "node1,node2"] * (options.rounds or 1)],
    )
    try:
        with tempfile.TemporaryDirectory() as folder, Network(folder, pin=True) as network:
            shutil.copy(ROOT / "examples/tuning/train.py", network.laptop.disk)
            time_sweep(network.laptop, turns[0], 2, 1)  # fills the caches in the new home folders
            times_s = [time_sweep(network.laptop, hosts, *size) for hosts in turns]
    except NetworkUnavailable as error:
        print(f"hosts_sweep: skipped: {error}")
        return
    one, two, report = times_s[1::2], times_s[::2], Report("hosts_sweep")
    ratios = [2 * alone / sum(around) for alone, around in zip(one, itertools.pairwise(two), strict=True)]
    report.record("eight seeds", {"one": Spread.of(one), "two": Spread.of(two), "one / two": Spread.of(ratios)})
    print(report.figures)
    report.finish(options.json)


if __name__ == "__main__":
    main()
