"""A script's own process groups listen only at the address that the launcher has chosen."""

import json
import os
import subprocess
import sys

import pytest

from tests.waiting import HANG_GUARD_S

#: By itself, gloo would take 127.0.0.1, the first address of its interface.
SCRIPT = """
import json, psutil, torch, torch.distributed as dist
from datetime import timedelta
from manyhands.scripts.run.host_groups import confine_gloo

FLAG = "enable_reconfigure"  # an older torch lacks it
with confine_gloo("127.0.0.2"):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timedelta(seconds=1))
    groups = [
        dist.group.WORLD._get_backend(torch.device("cpu")),
        dist.new_group(timeout=timedelta(seconds=2))._get_backend(torch.device("cpu")),
        dist.ProcessGroupGloo(dist.HashStore(), 0, 1, timedelta(seconds=3)),
        dist.ProcessGroupGloo(dist.HashStore(), 0, 1, 4.0, *[False] * hasattr(dist.ProcessGroupGloo._Options, FLAG)),
        dist.ProcessGroupGloo(store=dist.HashStore(), rank=0, size=1),
    ]
    addresses = [x.laddr.ip for x in psutil.Process().net_connections() if x.status == "LISTEN"]
    print(json.dumps([addresses, [x.options._timeout.total_seconds() for x in groups]]))
    dist.destroy_process_group()
"""


@pytest.mark.wide
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has several loopback addresses")
def test_each_group_listens_at_the_address_and_keeps_its_timeout():
    variables = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    output = subprocess.check_output([sys.executable, "-c", SCRIPT], env=variables, text=True, timeout=HANG_GUARD_S)
    assert json.loads(output.splitlines()[-1]) == [["127.0.0.2"] * 5, [1, 2, 3, 4, 1800]]
