"""Each running trial has a number, a port and a GPU to itself. The GPUs are fakes."""

import json
import os

import pytest

from manyhands._internal.host import cpus
from manyhands.errors import BadInput
from manyhands.scripts.sweep import capacity, gpus, slots
from tests.scripts.sweep.project import finish
from tests.waiting import wait_until

GB = 10**9
LISTING = "GPU 0: Fake (UUID: GPU-a)\nGPU 1: Fake (UUID: GPU-b)\nGPU 2: Fake (UUID: GPU-c)\n"
#: Stands for torch, whose CUDA is initialized or not.
FAKE_TORCH = "import types\nsys.modules['torch.cuda'] = types.SimpleNamespace(is_initialized=lambda: {})\n"


@pytest.fixture
def install_gpus(fake, tmp_path, monkeypatch):
    def install(listing):
        (tmp_path / "bin/nvidia-smi").write_text(f"#!/bin/sh\n[ \"$1\" = -L ] && printf '{listing}'")
        (tmp_path / "bin/nvidia-smi").chmod(0o755)

    monkeypatch.delenv(gpus.GPU_VARIABLE, raising=False)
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
        ("2, 0,GPU-ab", None, ["2", "0", "GPU-ab"]),
        ("0,3,1", None, ["0"]),
        ("1,-1,2", None, ["1"]),
        ("", None, []),
        ("NoDevFiles", None, []),
    ],
)
def test_gpus_are_those_that_cuda_would_see(install_gpus, monkeypatch, visible, each, expected):
    if visible is not None:
        monkeypatch.setenv(gpus.GPU_VARIABLE, visible)
    assert gpus.list_gpus(each) == expected


def test_parts_of_a_gpu_count_and_too_few_are_rejected(install_gpus):
    install_gpus(
        "GPU 0: Fake (UUID: GPU-a)\n  MIG 1g Device 0: (UUID: MIG-a)\n  MIG 1g Device 1: (UUID: MIG-b)\n" + LISTING[26:]
    )
    assert gpus.list_gpus(None) == ["MIG-a", "MIG-b", "GPU-b", "GPU-c"]
    assert gpus.list_gpus(None, takes_all=True) == ["MIG-a,MIG-b,GPU-b,GPU-c"]
    assert gpus.list_gpus(2) == ["GPU-b,GPU-c"]
    with pytest.raises(BadInput, match=r"--gpus 3: .* has 2"):
        gpus.list_gpus(3)


def test_two_sweeps_take_different_gpus_before_any_is_shared(fake):
    names = [f"GPU-{os.getpid()}-{x}" for x in "ab"]
    other = slots.reserve_slot(0, names, [])
    own = []
    for number in range(4):
        own.append(slots.reserve_slot(number, names, own))
    for slot in other, *own:
        slot.release()
    assert [names.index(slot.gpus) for slot in (other, *own)] == [0, 1, 0, 0, 1]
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
    fake.set_profile("b", "export CUDA_VISIBLE_DEVICES=GPU-6,GPU-7")
    project.write("json.dump(os.environ['CUDA_VISIBLE_DEVICES'], open('gpu', 'w'))\npause()")
    command = project.start("1..4", "--hosts=a:2,b:2")
    project.await_paused(4)
    project.release()
    finish(command)
    seen = [json.loads(project.read_files(x)["gpu"]) for x in "1234"]
    assert seen == project.read_trials("gpus")
    assert len(set(zip(project.read_trials("host"), seen, strict=True))) == 4
    assert {"GPU-6", "GPU-7"} < set(seen)


def share_gpu(*, busy, need_GB, with_mps=False, others_GB=0):
    """Return the shares on a GPU of 80 GB, whose trials take five samples to start."""
    sharing = gpus.GpuSharing({"0": gpus.GpuLoad(others_GB * GB, 80 * GB, 0.0)}, with_mps=with_mps)
    shares = [1] * 5
    for _ in range(60):
        present = min(shares[-5], sharing.share)
        load = gpus.GpuLoad((others_GB + present * need_GB) * GB, 80 * GB, min(present * busy, 1.0))
        sharing.note_loads({"0": load}, {"0": sharing.share})
        shares.append(sharing.share)
    return list(dict.fromkeys(shares))


def test_trials_share_a_gpu_as_far_as_its_time_and_memory_allow():
    assert share_gpu(busy=0.95, need_GB=1) == [1]
    assert share_gpu(busy=0.95, need_GB=1, with_mps=True) == [1, 3]
    assert share_gpu(busy=0.125, need_GB=1) == [1, 4, 8]
    assert share_gpu(busy=0.125, need_GB=20) == [1, 3]
    assert share_gpu(busy=0.125, need_GB=20, others_GB=40) == [1]
    assert share_gpu(busy=0.0, need_GB=0) == [1]


@pytest.mark.wide
def test_trial_that_runs_out_of_memory_beside_others_runs_again_with_fewer(eight_cores, install_gpus, tmp_path):
    install_gpus(LISTING[:26])
    with open(tmp_path / "bin/nvidia-smi", "a") as tool:
        tool.write(f" && exit\nn=$(ls {eight_cores.control} | grep -c ^holds)\n")
        tool.write('echo "0, GPU-a, $((n * 1000)), 80000, $((n < 2 ? n * 50 : 100))"')
    eight_cores.write(
        FAKE_TORCH.format(True)
        + """
(held := CONTROL / f"holds {X}").touch()
if X == "1":
    pause()
elif X == "3" or (X == "2" and not list(CONTROL.glob("full *"))):
    mark("full")
    held.unlink()
    raise RuntimeError("CUDA out of memory")
held.unlink()
"""
    )
    command = eight_cores.start("1..3", "--threads=1")
    wait_until((eight_cores.out / "earlier/x-2.1").exists)
    eight_cores.release()
    text = finish(command, 1)
    assert "2 trials at once, with 1 thread each, since a GPU has time and memory for 2" in text
    assert "x=2 has failed on a shared GPU" in text
    assert eight_cores.read_trials("status") == ["done", "done", "failed"]
    assert eight_cores.list_started() == list("1223")


@pytest.mark.wide
def test_gpu_of_a_child_counts_and_one_that_the_script_chooses_is_named(project, install_gpus):
    project.write(
        FAKE_TORCH.format("os.getpid() != parent")
        + """
parent, os.environ["CUDA_VISIBLE_DEVICES"] = os.getpid(), "7"
os.wait() if os.fork() else os._exit(0)
"""
    )
    assert "The script sets CUDA_VISIBLE_DEVICES itself" in project.run("1")
    assert project.read_trials("has_used_gpu") == [True]
