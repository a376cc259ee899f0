"""Runs on hosts with an sshd each end as if nothing had happened, under faults that a seed chooses.

A seed fixes the faults but not their exact moments. ``MANYHANDS_TEST_SEEDS=20`` tries so many for each test.
`test_host_faults` and `test_validation` are a fixed sample of these histories.
"""

from __future__ import annotations

import contextlib
import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest

from tests.launch.hosts import paced_task, surviving_run, validating_run
from tests.launch.hosts.network import Host, Network
from tests.launch.hosts.observed_run import ROUNDING, ObservedRun, train_undisturbed
from tests.launch.hosts.validating_task import BATCHES

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extra,
    pytest.mark.timeout(900),
    pytest.mark.parametrize("seed", range(int(os.environ.get("MANYHANDS_TEST_SEEDS", 2)))),
]

KINDS = ("kill a worker", "kill a host", "cut a host off", "cut one link", "fill a disk")
#: With more, the supervisor would keep hosts waiting for minutes, because it distrusts those that fail often.
FAULTS_PER_RUN = 5
DISK_B = 16 * 2**20


@dataclass(frozen=True, kw_only=True)
class Fault:
    """One fault. Its hosts are the first of ``order`` that are training when its time has come."""

    kind: str
    order: list[int]
    steps_before: int
    flush: int  # it strikes in a save, before this flush of a file; 0: during a step
    needs_all_hosts: bool  # earlier faults are repaired, and their hosts are back

    @classmethod
    def draw(cls, generator: random.Random) -> Fault:
        """Draw a fault."""
        return cls(
            kind=generator.choice(KINDS),
            order=generator.sample(range(3), 3),
            steps_before=generator.randint(1, paced_task.SAVE_EVERY),
            flush=generator.choice([0, generator.randint(1, 5)]),
            needs_all_hosts=generator.random() < 0.5,
        )


class Campaign:
    """The faults of one run on a network of its own."""

    def __init__(self, network: Network, command: str) -> None:
        self.run = ObservedRun(network, command)
        self._network = network
        self._repairs: list[tuple[Host, Callable[[], None]]] = []

    def repair(self) -> None:
        """Undo all faults."""
        while self._repairs:
            self._repairs.pop()[1]()

    def inject(self, fault: Fault) -> None:
        """Cause a fault, and wait until the run has taken its next step."""
        run = self.run
        if fault.needs_all_hosts or len(self._repairs) > 1 or len(run.wait_for_attempt().workers) < 2:
            self.repair()
        has_full_disk = any(repair == host.free_disk for host, repair in self._repairs)
        run.wait_for_attempt(hosts=3 if fault.needs_all_hosts or has_full_disk else 2)  # it cannot go on alone
        run.wait_for_steps(fault.steps_before)
        hosts = [self._network.hosts[index] for index in fault.order]
        training = run.get_attempt().workers
        damaged = [host for host, _ in self._repairs]
        host, other, *_ = sorted((host for host in hosts if host.name in training), key=damaged.__contains__)
        with run.hold_in_save(host, fault.flush) if fault.flush else contextlib.nullcontext():
            while fault.kind == "kill a worker" and not run.kill_worker(host):  # it was being restarted
                run.wait_for_steps(1)
            before = run.get_attempt()
            self._strike(fault.kind, host, other)
        if fault.kind == "fill a disk":
            run.wait_for_steps(paced_task.SAVE_EVERY + 2)  # so that a whole save meets it
        else:
            run.wait_for_attempt(after=before.number)

    def _strike(self, kind: str, host: Host, other: Host) -> None:
        if kind == "kill a host":
            host.kill()
            self._repairs.append((host, host.boot))
        elif kind in ("cut a host off", "cut one link"):
            ends = (host, other) if kind == "cut one link" else (host,)
            self._network.cut(*ends)
            self._repairs.append((host, partial(self._network.restore, *ends)))
        elif kind == "fill a disk":
            host.fill_disk()
            self._repairs.append((host, host.free_disk))


def test_a_run_with_checkpoints_ends_with_undisturbed_weights(seed, tmp_path):
    generator, command = random.Random(seed), ("train", "run")[seed % 2]
    with Network(tmp_path / "hosts", hosts=3, disk_B=DISK_B) as network:
        campaign = Campaign(network, command)
        for _ in range(FAULTS_PER_RUN):
            campaign.inject(Fault.draw(generator))
        campaign.repair()
        campaign.run.finish()
        assert campaign.run.measure_deviation(train_undisturbed(command, tmp_path / "alone")) <= ROUNDING


def test_workers_without_checkpoints_go_on(seed, tmp_path):
    generator = random.Random(seed)
    kinds = generator.choices(surviving_run.KINDS, k=FAULTS_PER_RUN)
    hosts = max(1 + sum(kind != "let the laptop sleep" for kind in kinds), 3)
    with Network(tmp_path, hosts=hosts, disk_B=DISK_B) as network:
        run = surviving_run.SurvivingRun(network, loader_processes=seed % 2)
        for kind in kinds:
            run.wait_for_steps(generator.randint(3, 12))
            training = run.list_training()
            host = generator.choice(training[1:] or training)  # the first host is spared
            other = generator.choice([other for other in training if other is not host] or training)
            assert run.inject(kind, host, other)["affected"] <= 2
        run.finish()


def test_every_sum_and_gather_of_a_validation_covers_all_rows(seed, tmp_path):
    generator, faults = random.Random(seed), []
    for number, epoch in enumerate(sorted(generator.sample(range(validating_run.EPOCHS), 3)), seed):
        kind, phase = generator.choice(validating_run.KINDS), ("validation", "training")[number % 2]
        faults.append(validating_run.PlacedFault(kind, epoch, phase, *map(generator.randrange, (BATCHES, 12))))
    ending = validating_run.end_undisturbed(tmp_path / "alone")
    with Network(tmp_path / "hosts", hosts=len(faults) + 1, disk_B=DISK_B) as network:
        run = validating_run.ValidatingRun(network, ("sum", "gather")[seed % 2], faults)
        for fault in faults:
            run.inject(fault)
        assert run.finish(ending) > 0
