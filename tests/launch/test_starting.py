"""Start-up: the fork server starts early, and unneeded modules are not imported."""

import os
import subprocess
import sys

import pytest

from tests.waiting import wait_until

EARLY = """
from manyhands.launch.groups import fork_server
fork_server.start()
print(fork_server.server._forkserver_pid)
"""
OPTIMIZER = """
import sys, torch
from manyhands.tasks.optim import optimizers
parameters = [torch.nn.Parameter(torch.ones(3))]
made = optimizers.build("{}", parameters)
assert "torch._dynamo" not in sys.modules, "loaded"
parameters[0].grad = torch.ones(3)
made.step()
made.add_param_group({{"params": [torch.nn.Parameter(torch.ones(2))]}})
assert "torch._dynamo" in sys.modules
print(float(parameters[0][0].detach()), len(made.param_groups))
"""


def ran(code):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.wide
def test_unused_fork_server_exits_with_its_launcher():
    (pid,) = ran(EARLY)

    def has_exited():
        try:
            os.kill(int(pid), 0)
        except ProcessLookupError:
            return True
        return False

    wait_until(has_exited)


def test_deciding_whether_to_fork_does_not_import_torch():
    """So that the command line can start their server first, and both load torch at the same time."""
    code = """
import sys
from manyhands.communication import get_transport
forked = [name for name in ("shared", "gloo", "nccl", "mpi") if get_transport(name).uses_fork_server()]
assert "torch" not in sys.modules
print(*forked)
"""
    assert ran(code) == ["shared", "gloo", "nccl"]


@pytest.mark.wide
@pytest.mark.parametrize(("optimizer", "value"), [("adagrad(lr=0.5)", 0.5)])
def test_optimizer_works_without_importing_the_compiler(optimizer, value):
    found, groups = ran(OPTIMIZER.format(optimizer))
    assert float(found) == pytest.approx(value)
    assert groups == "2"
