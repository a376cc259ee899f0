"""Each running trial has a number, a port and a GPU to itself. The GPUs are fakes."""

import json
import os

import pytest

from manyhands._internal.host import cpus
from manyhands.errors import BadInput
from manyhands.scripts.sweep import capacity, slots
from tests.scripts.sweep.project import finish

LISTING = "GPU 0: Fake (UUID: GPU-a)\nGPU 1: Fake (UUID: GPU-b)\nGPU 2: Fake (UUID: GPU-c)\n"
#: Stands for torch, whose CUDA is initialized or not.
FAKE_TORCH = "import types\nsys.modules['torch.cuda'] = types.SimpleNamespace(is_initialized=lambda: {})\n"


@pytest.fixture
def install_gpus(fake, tmp_path, monkeypatch):
    def install(listing):
        (tmp_path / "bin/nvidia-smi").write_text(f"#!/bin/sh\n[ \"$1\" = -L ] && printf '{listing}'")
        (tmp_path / "bin/nvidia-smi").chmod(0o755)

    monkeypatch.delenv(slots.GPU_VARIABLE, raising=False)
    install(LISTING)
    return install


@pytest.fixture
def eight_cores(project):
    program = "from manyhands.scripts.sweep import capacity as c; c.count_cores = lambda _: 8; c.ASSUMED_B = 1"
    project.prefix = lambda words: [
        words[0],
        "-c",
        f"{program}; from manyhands import cli; exit(cli.main())",
        *words[3:],
    ]
    return project


@pytest.mark.parametrize(
    ("visible", "each", "expected"),
    [
        (None, None, ["0", "1", "2"]),
        (None, 2, ["0,1"]),
        (None, 0, []),
        ("5, 3,GPU-ab", None, ["5", "3", "GPU-ab"]),
        ("1,-1,2", None, ["1"]),
        ("", None, []),
        ("NoDevFiles", None, []),
    ],
)
def test_gpus_are_those_that_cuda_would_see(install_gpus, monkeypatch, visible, each, expected):
    if visible is not None:
        monkeypatch.setenv(slots.GPU_VARIABLE, visible)
    assert slots.list_gpus(each) == expected


def test_parts_of_a_gpu_count_and_too_few_are_rejected(install_gpus):
    install_gpus("GPU 0: Fake (UUID: GPU-a)\n  MIG 1g Device 0: (UUID: MIG-a)\n  MIG 1g Device 1: (UUID: MIG-b)\n")
    assert slots.list_gpus(None) == ["MIG-a", "MIG-b"]
    assert slots.list_gpus(None, takes_all=True) == ["MIG-a,MIG-b"]
    with pytest.raises(BadInput, match=r"--gpus 3: .* has 2"):
        slots.list_gpus(3)


def test_two_sweeps_take_different_gpus_before_any_is_shared(fake):
    gpus = [f"GPU-{os.getpid()}-{x}" for x in "ab"]
    other = slots.reserve_slot(0, gpus, [])
    own = []
    for number in range(4):
        own.append(slots.reserve_slot(number, gpus, own))
    for slot in other, *own:
        slot.release()
    assert [gpus.index(slot.gpus) for slot in (other, *own)] == [0, 1, 0, 0, 1]
    assert len({slot.port for slot in (other, *own)}) == 5


def test_gpus_limit_trials_until_one_has_done_without(monkeypatch):
    monkeypatch.setattr(cpus, "describe_machine", lambda *_: cpus.Machine((1.0,) * 64))
    monkeypatch.setattr(capacity, "measure_free_B", lambda _: 10**12)
    machine = capacity.TrialCapacity(1, None, gpu_slots=2, expected=True)
    assert machine.explain().startswith("2 trials at once, with 1 thread each, so that none shares a GPU")
    limits = []
    for has_used in False, True, False:
        machine.note_gpu(has_used=has_used)
        limits.append(machine.limit)
    assert limits == [64, 2, 2]


@pytest.mark.wide
def test_running_trials_differ_in_slot_port_and_gpu(eight_cores, install_gpus):
    eight_cores.write(
        FAKE_TORCH.format(True)
        + """
import socket
server = socket.create_server(("127.0.0.1", int(sys.argv[3])))
assert sys.argv[2:] == [os.environ["MANYHANDS_SLOT"], os.environ["MASTER_PORT"]]
os.mkdir(lock := CONTROL / os.environ["CUDA_VISIBLE_DEVICES"])
print("slot", sys.argv[2])
pause()
os.rmdir(lock)
"""
    )
    words = "--out=out", "--threads=1", "--over=x=1..7", "--metric=slot", "job.py", "{x}", "{slot}", "{port}"
    command = eight_cores.command("sweep", *words)
    eight_cores.await_paused(3)
    eight_cores.release()
    assert "3 trials at once, with 1 thread each, so that none shares a GPU" in finish(command)
    assert sorted(eight_cores.read_trials("gpus")[:3]) == ["0", "1", "2"]
    assert {x["slot"] for x in eight_cores.read_trials("metrics")} == {0, 1, 2}


@pytest.mark.wide
@pytest.mark.parametrize("first", ["", FAKE_TORCH.format(False) + "X == '1' and sys.exit()\n"], ids=["silent", "shown"])
def test_script_that_computes_on_cores_keeps_their_count(eight_cores, install_gpus, first):
    eight_cores.write(f"{first}pause()")
    command = eight_cores.start("1..9", "--threads=1")
    eight_cores.await_paused(8)
    eight_cores.release()
    finish(command)


@pytest.mark.wide
def test_each_host_deals_its_own_gpus(project, fake, install_gpus):
    fake.set_profile("b", "export CUDA_VISIBLE_DEVICES=6,7")
    project.write("json.dump(os.environ['CUDA_VISIBLE_DEVICES'], open('gpu', 'w'))\npause()")
    command = project.start("1..4", "--hosts=a:2,b:2")
    project.await_paused(4)
    project.release()
    finish(command)
    seen = [json.loads(project.read_files(x)["gpu"]) for x in "1234"]
    assert seen == project.read_trials("gpus")
    assert len(set(zip(project.read_trials("host"), seen, strict=True))) == 4
    assert {"6", "7"} < set(seen)
