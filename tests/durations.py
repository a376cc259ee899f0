"""The stored duration of each file's tests, which orders them and divides them into shards.

``pytest --store-durations`` updates them for the files that it has run. ``python -m tests.durations 3`` prints the
files of the third shard.
"""

import collections
import json
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
STORED = ROOT / "tests" / "durations.json"
SHARDS = 8
#: A test is of the first kind whose marker it has, and otherwise quick.
KINDS = "extra", "measures", "e2e", "slow", "wide"
#: These run in no shard.
APART = "extra", "measures"
#: What a file counts until it is measured.
NEW_FILE_S = 5.0


def get_kind(markers):
    return next((kind for kind in KINDS if kind in markers), "quick")


def read(path=STORED):
    """Return the seconds by file and kind."""
    return json.loads(path.read_text(encoding="utf-8"))


def list_test_files():
    return sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "tests").rglob("test_*.py"))


def divide(files, stored, count=SHARDS):
    """Return ``count`` lists of files that take about equally long: the longest file goes to the shortest list."""
    times_s = {x: sum(s for kind, s in stored.get(x, {"": NEW_FILE_S}).items() if kind not in APART) for x in files}
    shards, totals_s = [[] for _ in range(count)], [0.0] * count
    for file in sorted(files, key=lambda x: (-times_s[x], x)):
        shortest = totals_s.index(min(totals_s))
        shards[shortest].append(file)
        totals_s[shortest] += times_s[file]
    return shards


class DurationStore:
    """The plugin behind ``--store-durations``. It adds up the reports, also those of xdist's processes."""

    def __init__(self, config, path=STORED):
        if config.getoption("keyword") or any("::" in word for word in config.args):
            raise pytest.UsageError("--store-durations needs whole files; select only by -m and by paths.")
        self._path = path
        self._times_s = collections.defaultdict(collections.Counter)

    def pytest_runtest_logreport(self, report):
        self._times_s[report.nodeid.partition("::")[0]][get_kind(report.keywords)] += report.duration

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED) or session.shouldfail:
            return
        stored = read(self._path)
        for file, times_s in self._times_s.items():
            stored[file] = stored.get(file, {}) | {kind: round(s, 1) for kind, s in times_s.items()}
        files = [x for x in sorted(stored) if (session.config.rootpath / x).exists()]
        lines = (f'"{file}": {json.dumps(stored[file], sort_keys=True)}' for file in files)
        self._path.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    if sys.argv[1:] not in ([str(number + 1)] for number in range(SHARDS)):
        sys.exit(f"Name one shard, from 1 to {SHARDS}.")
    sys.stdout.write(" ".join(divide(list_test_files(), read())[int(sys.argv[1]) - 1]))
