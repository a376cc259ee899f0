"""Each system's description of its processor gives physical cores."""

import os
import struct
from types import SimpleNamespace

import pytest

from manyhands._internal.host import cpus, quota, system
from tests.machines import CORES, MACHINES, on_each_machine

#: Performance cores, which have two logical CPUs each, and efficiency cores.
LAYOUTS = {"4 with hyper-threads": (4, 0), "6+8 hybrid": (6, 8), "128 on two sockets": (128, 0)}


def list_siblings(fast, slow):
    return [(2 * core, 2 * core + 1) for core in range(fast)] + [(2 * fast + core,) for core in range(slow)]


@pytest.fixture
def pretend(monkeypatch, tmp_path):
    def pretend(platform, allowed=(0,), files=None, machine="x86_64"):
        for name, text in (files or {}).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")
        monkeypatch.setattr(system, "sys", SimpleNamespace(platform=platform))
        monkeypatch.setattr(system, "IS_WINDOWS", platform == "win32")
        monkeypatch.setattr(system, "MACHINE", machine)
        monkeypatch.setattr(os, "sched_getaffinity", lambda _: allowed, raising=False)

    monkeypatch.setattr(system, "_DEVICES", tmp_path)
    monkeypatch.setattr(system, "list_core_speeds", system.list_core_speeds.__wrapped__)
    monkeypatch.setattr(quota, "get_cpu_quota", lambda: None)
    monkeypatch.setattr(quota, "get_usable_memory_B", quota.get_usable_memory_B.__wrapped__)
    monkeypatch.setattr(quota, "read_memory_limit_B", lambda: None)
    return pretend


def describe_linux(fast, slow):
    files = {f"system/cpu/cpu{x}/topology/thread_siblings": core for core in list_siblings(fast, slow) for x in core}
    return files | {"cpu_atom/cpus": f"{2 * fast},{2 * fast + 1}-{2 * fast + slow - 1}" if slow else ""}


def test_usable_cores_are_physical_fast_and_within_the_quota():
    assert on_each_machine(cpus.count_usable_cores) == CORES


@pytest.mark.parametrize("name", LAYOUTS)
def test_linux_counts_a_core_once_and_only_within_the_affinity(pretend, name):
    fast, slow = LAYOUTS[name]
    pretend("linux", range(2 * fast + slow), describe_linux(fast, slow))
    assert cpus.describe_machine().core_speeds == MACHINES[name].core_speeds
    pretend("linux", {0, 1, 3})
    assert cpus.count_usable_cores() == 2


@pytest.mark.parametrize(("fast", "slow", "useful"), [(8, 16, 24), (2, 8, 10), (4, 3, 4)])
def test_efficiency_cores_work_only_if_a_step_ends_sooner(pretend, fast, slow, useful):
    pretend("linux", range(2 * fast + slow), describe_linux(fast, slow))
    assert cpus.count_usable_cores() == useful


def test_linux_on_arm_reports_each_cores_capacity(pretend):
    capacities = {f"system/cpu/cpu{cpu}/cpu_capacity": 400 if cpu < 3 else 1024 for cpu in range(7)}
    pretend("linux", range(7), describe_linux(0, 7) | capacities | {"cpu_atom/cpus": ""}, "aarch64")
    assert cpus.count_usable_cores() == 4


@pytest.mark.parametrize(("allowed", "tasks"), [(range(6), 4), (range(3), 3), (range(2, 5), 2)])
def test_a_program_has_the_tasks_of_one_numa_node(pretend, allowed, tasks):
    nodes = {f"system/cpu/cpu{cpu}/node{cpu // 4}": "" for cpu in range(6)} | {"system/node/node1": ""}
    pretend("linux", allowed, describe_linux(0, 6) | nodes)
    assert cpus.describe_machine().count_tasks(len(allowed)) == tasks


def test_logical_cpus_count_if_the_topology_is_hidden(pretend):
    pretend("linux", range(5))
    assert cpus.count_usable_cores() == 5


@pytest.mark.parametrize(("fast", "slow", "useful"), [(4, 4, 4), (8, 2, 8), (2, 8, 10), (6, 0, 6)])
def test_a_mac_reports_both_kinds_of_cores(monkeypatch, pretend, fast, slow, useful):
    settings = {"hw.perflevel0.physicalcpu": fast, "hw.perflevel1.physicalcpu": slow}
    monkeypatch.setattr(system, "_read_sysctl", lambda name: settings[name].to_bytes(4, "little"))
    pretend("darwin")
    assert (cpus.count_usable_cores(), cpus.describe_machine().count_useful_threads(2)) == (useful, 2)


@pytest.mark.parametrize("name", LAYOUTS)
def test_windows_reports_cores_affinity_and_memory(monkeypatch, pretend, name):
    def call(function, *arguments):
        if function == "GlobalMemoryStatusEx":
            arguments[0][1] = MACHINES[name].memory_B
        elif function == "GetProcessAffinityMask":
            arguments[1]._obj.value, arguments[2]._obj.value = affinity, 2**64 - 1
        else:
            records = b"".join(  # SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX
                struct.pack("IIBB20xHQH6x", 0, 48, 0, len(core), 1, sum(1 << x % 64 for x in core), core[0] // 64)
                for core in list_siblings(*LAYOUTS[name])
            )
            arguments[1].raw, arguments[2]._obj.value = records, len(records)
        return 1

    monkeypatch.setattr(system, "call_windows", call)
    pretend("win32")
    affinity = 2**64 - 1
    assert cpus.describe_machine() == MACHINES[name]._replace(node_cores=None)
    affinity = 0b1011
    assert cpus.count_usable_cores() == 2
