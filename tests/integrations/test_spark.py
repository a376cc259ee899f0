"""A user's loop under PySpark's ``TorchDistributor``, as two barrier tasks of a local Spark.

Spark runs on a host of the test network, because the stores of torchrun listen on all interfaces.
"""

import importlib.util
import json
import shutil

import pytest
import torch

from tests.launch.hosts.network import Network

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extra,
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ("pyspark", "pandas"))), reason="needs pyspark and pandas"
    ),
    pytest.mark.skipif(not shutil.which("java"), reason="Spark needs Java"),
]

SCRIPT = """
import json, pathlib

def train(is_parallel):
    import torch
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2)).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    loader = torch.utils.data.DataLoader(torch.randn(36, 4).double(), 6)
    if is_parallel:
        import manyhands as mh
        worker = mh.join()
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
    for x in loader:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    weights = torch.cat([p.detach().flatten() for p in model.parameters()])
    return {"weights": weights.tolist(), "samples": len(x), "threads": torch.get_num_threads()}

if __name__ == "__main__":
    from pyspark.ml.torch.distributor import TorchDistributor
    from pyspark.sql import SparkSession
    with SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate():
        result = TorchDistributor(num_processes=2, local_mode=False, use_gpu=False).run(train, True)
    pathlib.Path("result.json").write_text(json.dumps(result))
"""


def test_two_spark_tasks_train_as_one_process_does(tmp_path):
    with Network(tmp_path, hosts=0, ssh=False) as network:
        laptop = network.laptop
        (laptop.disk / "train.py").write_text(SCRIPT)
        java = f"JAVA_TOOL_OPTIONS=-Djava.io.tmpdir={laptop.environment['TMPDIR']} -XX:-UsePerfData"
        done = laptop.run("SPARK_LOCAL_IP=127.0.0.1", java, "python", "train.py")
        assert done.returncode == 0, done.stdout + done.stderr
        result = json.loads((laptop.disk / "result.json").read_text())
    script = {"__name__": "alone"}
    exec(SCRIPT, script)
    assert result["samples"] == 3
    assert result["threads"] == 1  # a task has one of Spark's cores
    torch.testing.assert_close(result["weights"], script["train"](False)["weights"], rtol=0, atol=1e-12)  # rounding
