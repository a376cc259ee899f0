"""Run another project's tests in plain PyTorch and under `manyhands accelerate`, with recording forced.

    python -m tests.foreign --out outcomes/skorch skorch-1.4.0 skorch/tests -k "not hf"

The project and its dependencies have to be importable. Each test gets the same seeds both ways. The exit status is 1 if
a test passes only without manyhands. The same --out continues a run; remove its accelerated.jsonl to repeat that half.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

LAUNCHERS = {"plain": [], "accelerated": ["-m", "manyhands", "accelerate"]}


def read_outcomes(path):
    lines = map(json.loads, path.read_text().splitlines()) if path.exists() else ()
    return {line["test"]: line for line in lines}


def run_tests(name, options):
    """Return the outcome of each test. After a crash, pytest starts again with the remaining ones."""
    path = options.out.resolve() / f"{name}.jsonl"
    folders = filter(None, [str(Path(__file__).with_name("plugin")), os.environ.get("PYTHONPATH")])
    command = [
        *(sys.executable, *LAUNCHERS[name], "-m", "pytest", "-p", "foreign_outcomes", "-p", "no:cacheprovider"),
        *("-q", "-o", "addopts=", "--tb=short", "--continue-on-collection-errors", f"--timeout={options.timeout}"),
        *(f"--outcomes={path}", f"--one-in={options.one_in}", *options.arguments),
    ]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(folders), "PYTHONHASHSEED": "0"}
    while True:
        known = len(read_outcomes(path))
        with path.with_suffix(".log").open("a") as log:
            subprocess.run(
                command, cwd=options.project, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        outcomes = read_outcomes(path)
        if len(outcomes) == known or list(outcomes.values())[-1]["outcome"] != "crashed":
            return outcomes


def main(words=None):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, required=True, help="the folder for outcomes and logs")
    parser.add_argument("--one-in", type=int, default=1, metavar="N", help="run about every Nth test, chosen by name")
    parser.add_argument("--timeout", type=int, default=300, metavar="SECONDS", help="for each test")
    parser.add_argument("project", type=Path, help="the folder in which pytest runs")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="for pytest, such as a folder of tests")
    options = parser.parse_args(words)
    options.out.mkdir(parents=True, exist_ok=True)
    plain, ours = (run_tests(name, options) for name in LAUNCHERS)
    passing = {test: ours.get(test, {"outcome": "missing"}) for test in plain if plain[test]["outcome"] == "passed"}
    broken = [f"{line['outcome']}: {test}" for test, line in passing.items() if line["outcome"] != "passed"]
    native, replayed = (sum(line.get(key, 0) > 0 for line in passing.values()) for key in ("native", "replayed"))
    summary = (
        f"{len(passing)} of {len(plain)} tests pass in plain PyTorch, {len(broken)} of them only there. "
        f"{native} ran a program, and {replayed} replayed a step. The logs are in {options.out}."
    )
    sys.stdout.write("\n".join([*broken, summary, ""]))
    return int(bool(broken) or not passing)


if __name__ == "__main__":
    sys.exit(main())
