"""``--hosts`` with the real ssh, sshd and torch, on the test network."""

import json
import re
import textwrap

import pytest
import torch
from safetensors.torch import load_file

from tests.launch.hosts.fake_ssh import write_files
from tests.waiting import HANG_GUARD_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MANYHANDS = ("python", "-m", "manyhands")
#: Ranks without torch, where only the connection matters.
MOCKED = ("python", "-m", "tests.launch.hosts.fake_ssh")

PARTS = """\
import torch
def make_parts():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    return model, torch.optim.SGD(model.parameters(), lr=0.1), torch.utils.data.DataLoader(torch.randn(36, 4), 6)
def train(model, optimizer, loader):
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    return model.weight.tolist()
"""


def write(host, texts):
    write_files({host.disk / name: textwrap.dedent(text) for name, text in texts.items()})


@pytest.mark.e2e
def test_a_script_trains_as_one_process_does_and_its_error_names_the_host(network):
    script = """
        import manyhands as mh
        from parts import make_parts, train
        worker = mh.join("local(every=50)")
        print(train(*worker.prepare(*make_parts())))
        worker.barrier()
        if worker.rank == 2:
            open("data/extra.txt")
        worker.barrier()
    """
    config = "Host first\n  HostName node1\n  RequestTTY force\n  RemoteCommand false\n"
    write(network.laptop, {"train.py": script, "parts.py": PARTS, ".ssh/config": config, "data/extra.txt": ""})
    hosts = f"first:1,root@{network['node2'].address}:2"
    done = network.laptop.run(*MANYHANDS, "run", "--hosts", hosts, "--strategy", "synchronous", "train.py")
    plain = {}
    exec(PARTS, plain)
    with torch.random.fork_rng():
        expected = plain["train"](*plain["make_parts"]())
    torch.testing.assert_close(json.loads(done.stdout), expected, rtol=1e-5, atol=1e-6)  # sums in another order
    assert done.returncode == 1
    assert "manyhands: on root@10.77.0.2: worker 2 at step 6 failed: FileNotFoundError" in done.stderr
    assert "Add --send data/extra.txt" in done.stderr
    assert "c10d" not in done.stderr
    assert 'train.py", line 8' in done.stderr
    assert done.stderr.count("Traceback") == 1
    assert "lost" not in done.stderr
    assert network.list_processes() == []


def test_batchnorm_learns_as_in_one_process_unless_the_workers_are_named(network):
    nets = """
        from torch import nn
        def normed():
            return nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.BatchNorm1d(10))
    """
    script = """
        import torch, manyhands as mh
        from nets import normed
        worker = mh.join()
        torch.manual_seed(0)
        model, loader = normed(), torch.utils.data.DataLoader(torch.randn(36, 64), 9)
        model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
        for x in loader:
            model(x).cos().mean().backward()
            optimizer.step()
        print(model[1].weight.tolist())
    """
    write(network.laptop, {"nets.py": nets, "train.py": script})

    def run(*words):
        done = network.laptop.run(*MANYHANDS, *words)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout), "learn much less" in done.stderr

    alone, default, named = (
        run("run", *hosts, "train.py") for hosts in ([], ["--hosts=node1,node2"], ["--hosts=node1:1,node2:1"])
    )
    torch.testing.assert_close(default, alone, rtol=0, atol=1e-5)
    assert named[1]
    assert not torch.allclose(torch.tensor(named[0]), torch.tensor(alone[0]), atol=1e-3)

    task = ["train", "--model=nets:normed", "--data=digits", "--optimizer=sgd(lr=0.1)", "--batch-size=9", "--json"]
    run(*task, "--steps=8", "--out=alone", "--checkpoint=end")
    assert not run(*task, "--steps=4", "--out=hosts", "--checkpoint=end", "--hosts=node1,node2")[1]
    run("train", "--resume", "--json", "--steps=8", "--out=hosts", "--checkpoint=end", "--hosts=node1:1,node2:1")
    states = map(load_file, network.laptop.disk.glob("*/checkpoints/step-*8/model.safetensors"))
    torch.testing.assert_close(*states, rtol=0, atol=1e-4)


def test_a_script_for_torchrun_runs_from_one_of_its_hosts(network):
    script = """
        import torch, torch.distributed as dist
        dist.init_process_group("gloo")
        total = torch.tensor(dist.get_rank() + 1)
        dist.all_reduce(total)
        print(int(total))
    """
    write(network["node1"], {"ddp.py": script})
    done = network["node1"].run(*MANYHANDS, "run", "--hosts", "node1:1,node2:1", "ddp.py")
    assert (done.returncode, done.stdout) == (0, "3\n3\n"), done.stderr
    assert not (network["node1"].disk / ".manyhands").exists()


def test_ctrl_c_brings_a_checkpoint_back_from_which_other_hosts_resume(network):
    laptop = network.laptop
    rows = "".join(f"{i % 7},{i % 5},{i % 2}\n" for i in range(200))
    nets = "import torch\ndef tiny():\n    return torch.nn.Linear(2, 2)\n"
    write(laptop, {"table.csv": f"a,b,label\n{rows}", "nets.py": nets})
    task = ["--model", "nets:tiny", "--data", "table.csv", "--batch-size", 20, "--evaluate", "never", "--log", "none"]
    words = ["train", "--out", "run", "--checkpoint", "end", "--engine", "eager", "-q"]
    process = laptop.start(*MANYHANDS, *words, *task, "--steps", 10**8, "--hosts", "node1:1,node2:1")
    metrics = laptop.disk / "run/metrics.jsonl"
    wait_until(lambda: process.poll() is not None or (metrics.exists() and metrics.stat().st_size))
    assert process.poll() is None, process.communicate()
    laptop.interrupt(process)
    _, err = process.communicate(timeout=HANG_GUARD_S)
    assert process.returncode == 130, err
    assert "--resume" in err
    assert network.list_processes() == []
    (saved,) = laptop.disk.glob("run/checkpoints/step-*")
    assert load_file(saved / "model.safetensors")["weight"].shape == (2, 2)

    for host in network.hosts:
        assert host.run("rm", "-r", ".manyhands").returncode == 0
    steps = int(saved.name.removeprefix("step-")) + 3
    done = laptop.run(*MANYHANDS, *words, "--resume", "--steps", steps, "--json", "--hosts", "node2:1,node1:1")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)
    assert (laptop.disk / f"run/checkpoints/step-{steps:08d}/manifest.json").exists()
    assert [json.loads(line)["step"] for line in metrics.read_text().splitlines()][-1] in (steps - 1, steps)


def test_an_unknown_key_or_name_is_reported_and_nothing_is_trusted(network):
    laptop = network.laptop
    write(laptop, {".ssh/config": "Host stranger\n  HostName node1\n  HostKeyAlias stranger\n"})
    done = laptop.run(*MOCKED, "doctor", "--json", "--hosts", "stranger,nobody@node2,nowhere,10.78.0.1,node1")
    problems = [host["problem"] for host in json.loads(done.stdout)["hosts"]]
    for problem, start in zip(
        problems, ["its host key is unknown", "it accepts none", "ssh does not know", "there is no route"], strict=False
    ):
        assert problem.startswith(start)
    assert (done.returncode, problems[-1]) == (1, None)
    assert not (laptop.disk / ".ssh/known_hosts").exists()


def test_an_alias_for_tunnels_works_and_a_jump_host_takes_its_own_blame(network):
    config = """
        Host tunnel
          HostName node1
          SessionType none
          StdinNull yes
          ForkAfterAuthentication yes
        Host stranger
          HostName node1
          HostKeyAlias stranger
        Host behind
          HostName node2
          ProxyJump stranger
        Host inner
          HostName node2
          ProxyJump node1
    """
    write(network.laptop, {".ssh/config": config})
    done = network.laptop.run(*MOCKED, "doctor", "--json", "--hosts", "tunnel,inner,behind,nobody@inner")
    tunnel, inner, behind, nobody = (host["problem"] for host in json.loads(done.stdout)["hosts"])
    assert (tunnel, inner) == (None, None)
    assert behind.startswith("its jump host stranger fails: its host key is unknown. Run `ssh stranger`")
    assert nobody.startswith("it accepts none")


@pytest.mark.parametrize(
    ("start", "hosts", "address"),
    [
        ("import manyhands; manyhands.join()", "node1:1,node2:1", "10.77.0.1"),
        ("dist.init_process_group('gloo')", "node1:2", "127.0.0.1"),
    ],
)
def test_every_listener_has_the_named_address_or_loopback(network, start, hosts, address):
    script = f"import os, torch.distributed as dist\n{start}\nos.system('test $RANK = 0 && ss -Hltn sport != :22')"
    write(network.laptop, {"job.py": script})
    done = network.laptop.run(*MANYHANDS, "run", "--hosts", hosts, "job.py")
    assert {line.split()[3].rpartition(":")[0] for line in done.stdout.splitlines()} == {address}, done.stderr


def test_a_blocked_link_is_named_and_another_address_is_used_only_if_allowed(network):
    first, second = network.hosts
    write(network.laptop, {"job.py": "import os; print(os.environ['MASTER_ADDR'], os.environ['MANYHANDS_INTERFACE'])"})
    for host in network.hosts:  # as Docker's bridge: the same address everywhere
        assert host.run("ip", "address", "add", "172.17.0.1/32", "dev", "lo").returncode == 0
        assert host.run("ip", "route", "add", "prohibit", (second if host is first else first).address).returncode == 0
    words = [*MOCKED, "run", "--hosts", "node1:1,node2:1", "job.py"]
    done = network.laptop.run(*words)
    assert done.returncode == 2
    assert "host node1 cannot connect to node2 (10.77.0.2: " in done.stderr
    assert "host node2 cannot connect to node1 (10.77.0.1: " in done.stderr
    assert "firewall of node2" in done.stderr
    for number, host in enumerate(network.hosts, 1):
        assert host.run("ip", "address", "add", f"fd77::{number}/64", "dev", "cable", "nodad").returncode == 0
    done = network.laptop.run(*words)
    assert (done.returncode, done.stdout, done.stderr.count("--any-network")) == (2, "", 1)
    done = network.laptop.run(*words[:-1], "--any-network", "job.py")
    assert (done.returncode, done.stdout) == (0, "fd77::1 cable\n"), done.stderr


def test_a_plain_script_does_not_wait_on_a_dead_link_between_its_hosts(network):
    write(network.laptop, {"job.py": "print('ready')\nhang()"})
    quickly = (
        "from manyhands.launch.hosts import supervisor as s; s.LINK_CHECK_INTERVAL_S, s.MAX_LINK_FAILURES = 0.1, 1"
    )
    code = f"{quickly}; import runpy; runpy.run_module('tests.launch.hosts.fake_ssh', run_name='__main__')"
    process = network.laptop.start(
        "python", "-c", code, "run", "--hosts", "node1:1,node2:1", "--max-restarts=0", "job.py"
    )
    assert process.stdout.readline() == "ready\n"
    network.cut(*network.hosts)
    _, err = process.communicate(timeout=HANG_GUARD_S)
    assert process.returncode == 1
    assert re.fullmatch(r"manyhands: the link from node\d to node\d is dead\n", err)
    assert network.list_processes() == []


def test_both_ends_give_up_a_link_that_is_cut_silently(network):
    script = """
        import subprocess
        subprocess.Popen(["setsid", "tail", "-f", "job.py"], stdout=subprocess.DEVNULL)
        print("ready")
        hang()
    """
    write(network.laptop, {"job.py": script})
    process = network.laptop.start(*MOCKED, "run", "--hosts", "node1:1", "--grace", 0, "--max-restarts=0", "job.py")
    assert process.stdout.readline() == "ready\n"
    network.cut(network["node1"])
    _, err = process.communicate(timeout=HANG_GUARD_S)
    assert (process.returncode, err) == (1, "manyhands: host node1 is lost: it has been silent for 10 s\n")
    wait_until(lambda: all("sshd" in left.command for left in network.list_processes()))
