"""A plugin of pytest that seeds each test, and writes its outcome as a line of JSON.

It lies alone in its folder, since the project under test may have a package called ``tests`` too.
"""

import json
import os
import random
import sys
import zlib

import numpy as np
import pytest
import torch


def pytest_addoption(parser):
    parser.addoption("--outcomes", help="the file to append to; the tests that it names are left out")
    parser.addoption("--one-in", type=int, default=1)


def pytest_configure(config):
    config.pluginmanager.register(Outcomes(config.getoption("outcomes"), config.getoption("one_in")))


def force_recording():
    """Let the engine record every step and region at first sight; return the command's handle."""
    from manyhands._internal.recording_mode import RecordingMode
    from manyhands.engine.acceleration import accelerate

    if obstacle := (handle := accelerate()).report().obstacle:
        raise pytest.UsageError(obstacle)
    handle._follower.store.decisions.mode = RecordingMode.ALWAYS
    return handle


class Outcomes:
    def __init__(self, path, one_in):
        self.path = path
        self.one_in = one_in
        self.handle = force_recording() if "manyhands.engine.acceleration" in sys.modules else None
        self.reports = []

    def pytest_collection_modifyitems(self, items):
        done = set()
        if os.path.exists(self.path):
            with open(self.path) as file:
                done = {json.loads(line)["test"] for line in file}
        items[:] = [x for x in items if x.nodeid not in done and not zlib.crc32(x.nodeid.encode()) % self.one_in]

    def pytest_runtest_logreport(self, report):
        self.reports.append(report)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        self.write(test=item.nodeid, outcome="crashed")  # unless a later line follows
        for seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
            seed(0)
        self.reports, before = [], self.count_uses()
        result = yield
        worst = min(self.reports, key=lambda report: ("failed", "skipped", "passed").index(report.outcome))
        uses = {name: count - before[name] for name, count in self.count_uses().items()}
        self.write(test=item.nodeid, outcome=worst.outcome, error=worst.longreprtext[-4000:], **uses)
        return result

    def count_uses(self):
        if self.handle is None:
            return {}
        report = self.handle.report()
        return {
            "native": report.native_steps + report.native_evaluations,
            "replayed": report.native_steps - report.recorded_steps,
        }

    def write(self, **fields):
        with open(self.path, "a") as file:
            file.write(json.dumps(fields) + "\n")
