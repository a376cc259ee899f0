"""A real Slurm on two hosts of namespaces, which nothing else can reach; so it needs no authentication.

It takes Debian's slurmctld, slurmd and slurm-client: installed, or unpacked (dpkg -x) into MANYHANDS_TEST_SLURM.
"""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.launch.hosts.network import Network
from tests.scripts.user_loop.launching import command, needs
from tests.waiting import wait_until

USR = Path(os.environ.get("MANYHANDS_TEST_SLURM", "/")) / "usr"
#: Debian 12 adds "-wlm" to the names of the daemons.
DAEMONS = {path.name.removesuffix("-wlm"): path for path in USR.glob("sbin/slurm*")}
IS_INSTALLED = (
    {"slurmctld", "slurmd"} <= DAEMONS.keys() and (USR / "bin/srun").exists() and any(USR.glob("lib/*/slurm-wlm"))
)
TRAIN = [sys.executable, "-m", "manyhands", "train", "--data=digits", "--model=perceptron", "--steps=3", "--out=run"]
CONFIGURATION = """\
ClusterName=test
SlurmctldHost=node1({node1})
AuthType=auth/none
CredType=cred/none
PluginDir={plugins}
ProctrackType=proctrack/pgid
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
MailProg=/bin/true
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
NodeName=node[1-2] NodeAddr={node1},{node2} CPUs=2
PartitionName=all Nodes=ALL Default=YES
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_INSTALLED, reason="needs Debian's Slurm"),
]


@pytest.fixture
def slurm(tmp_path_factory, monkeypatch):
    """A function that runs a command line on the first node, and returns status, output and errors."""
    folder = tmp_path_factory.mktemp("slurm")  # short, since it holds sockets
    monkeypatch.chdir(folder)
    plugins = next(USR.glob("lib/*/slurm-wlm"))
    Path("cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # which, unlike v2, touches nothing unless it is used
    monkeypatch.setenv("SLURM_CONF", str(folder / "slurm.conf"))
    if "MANYHANDS_TEST_SLURM" in os.environ:  # in the system's folder, libfabric would hide that of pip's MPICH
        monkeypatch.setenv("LD_LIBRARY_PATH", f"{plugins}:{plugins.parent}", prepend=":")
    monkeypatch.setenv("PATH", f"{USR}/bin", prepend=":")
    with contextlib.ExitStack() as stack, Network(folder, ssh=False) as network:
        hosts = network.hosts
        addresses = {host.name: host.address for host in hosts}
        Path("slurm.conf").write_text(CONFIGURATION.format(folder=folder, plugins=plugins, **addresses))
        for host in hosts:
            host.working_folder = folder
        lines = [host.words(DAEMONS["slurmd"], "-D", "-d", DAEMONS["slurmstepd"]) for host in hosts]
        daemons = [
            stack.enter_context(subprocess.Popen(x)) for x in [hosts[0].words(DAEMONS["slurmctld"], "-Di"), *lines]
        ]

        def run(line, *words, **variables):
            return command(*hosts[0].words(*line.split(), *words), **variables)

        def is_up():
            assert all(daemon.poll() is None for daemon in daemons)
            return run("sinfo --noheader --Node --format=%t")[1].split() == ["idle", "idle"]

        wait_until(is_up)
        run.node = hosts[0]
        yield run


def assert_trained(outcome, **expected):
    status, _, err = outcome
    assert status == 0, err
    summary = json.loads(Path("run/summary.json").read_text())
    assert {name: summary[name] for name in expected} == expected


def test_tasks_of_srun_on_two_nodes_train_together(slurm):
    assert_trained(slurm("srun -N2 -n3", *TRAIN), workers=3, transport="gloo")


def test_tasks_of_srun_can_use_mpi(slurm):
    needs("mpi")
    outcome = slurm("srun -N2 -n2 --mpi=pmi2", *TRAIN, "--transport=mpi", UCX_TLS="self,tcp")
    assert_trained(outcome, workers=2, transport="mpi")


def test_inside_an_allocation_mpi_starts_its_workers_on_this_node(slurm):
    needs("mpi")
    script = (
        "import socket, manyhands as mh\nwith mh.join() as w: open(f'{socket.gethostname()}-{w.rank}', 'x').close()"
    )
    Path("where.py").write_text(script)
    run = [sys.executable, "-m", "manyhands", "run", "--workers=2", "--transport=mpi", "where.py"]
    status, _, err = slurm("salloc -N2 -n2 srun -N1 -n1 -w node2 --mpi=pmi2", *run)
    assert status == 0, err
    assert sorted(path.name for path in Path().glob("node?-?")) == ["node2-0", "node2-1"]
