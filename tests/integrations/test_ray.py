"""Ranks on a Ray cluster of two nodes on loopback. Ray changes its process for good, so a child process drives it."""

import functools
import importlib.util
import multiprocessing
import os
import signal
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch

import manyhands as mh
from manyhands.errors import BadInput, WorkerFailed
from tests import guards
from tests.scripts.user_loop.running import assert_all_equal, epochs, fresh, one_step, plain, usual, weights
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("ray"), reason="needs the extra ray"),
]

RESOURCES = {"CPU": 4, "GPU": 2}  # Ray only counts them
_cluster = _driver = None


def start_cluster(folder):
    """Start Ray so that it contacts nothing outside this machine."""
    global _cluster
    os.environ.update(
        RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # on Linux, too: use loopback, and do not probe 8.8.8.8 for an address
        RAY_USAGE_STATS_ENABLED="0",
        RAY_worker_niceness="0",  # at Ray's 15, ranks hardly run beside other tests
        RAY_TMPDIR=folder,
        RAY_memory_monitor_refresh_ms="0",
        GLOO_SOCKET_IFNAME="lo",
        CUDA_VISIBLE_DEVICES="70,71",  # which no machine has
        RES_OPTIONS="attempts:0",  # torch's store would ask a name server about the loopback address
        HOME=folder,
        PYTHONPATH=os.pathsep.join([str(Path(mh.__file__).parents[1]), str(Path(__file__).parents[2])]),
    )
    import ray
    from ray.cluster_utils import Cluster

    assert not ray._private.ray_constants.ENABLE_RAY_CLUSTER
    with pytest.raises(BadInput, match=r"Call ray\.init"):
        run(print, workers=2)
    # The API server asks the clouds' metadata addresses even without dashboard and statistics; a node with TPUs, too.
    with mock.patch("ray._private.services.start_api_server", return_value=(None, None)):
        _cluster = Cluster()
        for cpus, gpus in ((3, 2), (1, 0)):
            _cluster.add_node(
                num_cpus=cpus,
                num_gpus=gpus,
                resources={"TPU": 0, "whole_node": 1},
                node_ip_address="127.0.0.1",
                include_dashboard=False,
            )
        ray.init(address=_cluster.address)


def stop_cluster():
    import ray

    ray.shutdown()
    if _cluster is not None:
        _cluster.shutdown()


@pytest.fixture(scope="module", autouse=True)
def leaves_nothing_behind():
    """Replaces the check after each test by one after all, because Ray starts spare processes at any time."""
    global _driver
    before, spawn = guards.Snapshot.take(), multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory() as folder, ProcessPoolExecutor(1, spawn) as _driver:
        try:
            _driver.submit(start_cluster, folder).result()
            yield
        finally:
            _driver.submit(stop_cluster).result()
    left = guards.leaks(before, grace_s=20)
    guards.clean_up(before)
    assert not left


def in_driver(test):
    @functools.wraps(test)
    def submit(**arguments):
        _driver.submit(drive, test.__name__, arguments).result()

    return submit


def drive(name, arguments):
    """Run a test; afterwards no rank lives and nothing is reserved."""
    import ray

    try:
        globals()[name].__wrapped__(**arguments)
    except BaseException as e:  # not every exception can be sent back
        raise AssertionError(repr(e)) from e

    def is_clean():
        pids = [actor["Pid"] for actor in ray._private.state.actors().values()]
        alive = [pid for pid in pids if guards._status(pid)[0] not in ("", "Z")]
        states = {group["state"] for group in ray.util.placement_group_table().values()}
        return not alive and states <= {"REMOVED"} and RESOURCES.items() <= ray.available_resources().items()

    wait_until(is_clean)


def run(*args, wait_s=60, **options):
    from manyhands.integrations import ray

    return ray.run(*args, wait_s=wait_s, **options)


def loop(worker):
    model, optimizer, loader = usual(worker)
    for x, y in epochs(loader, 2):
        one_step(model, optimizer, x, y, clip=0.5)
    return weights(model)


def joining_loop():
    with fresh("float64"):
        return loop(mh.join())


@pytest.mark.e2e("ray")
@in_driver
@pytest.mark.measures
def test_workers_on_two_nodes_learn_what_one_process_does():
    results = run(lambda: (joining_loop(), os.environ["LOCAL_WORLD_SIZE"]), workers=2, resources={"whole_node": 1})
    assert_all_equal([learned for learned, _ in results], plain(loop))
    assert [on_node for _, on_node in results] == ["1", "1"]


@in_driver
def test_a_script_gets_its_arguments_its_strategy_and_a_server(tmp_path):
    (tmp_path / "train.py").write_text(
        f"import atexit, os, sys, manyhands as mh\nfrom {__name__} import loop\n"
        "worker = mh.join()\nloop(worker)\nfile = open(f'{sys.argv[1]}-{worker.rank}', 'w')\n"
        "atexit.register(print, worker.plan.strategy.name, os.environ['WORLD_SIZE'], file=file, flush=True)\n"
    )
    os.chdir(tmp_path)
    assert run("train.py", ["out"], workers=2, strategy="asynchronous") == [None, None]
    assert [path.read_text() for path in tmp_path.glob("out-*")] == ["asynchronous 3\n"] * 2


@in_driver
def test_mh_train_returns_its_result():
    def train():
        task = mh.Task(model="perceptron(hidden=8)", data="digits(limit=300)", batch_size=40, steps=5)
        return mh.train(task, mh.Plan(engine="eager"), progress=False)

    first, _ = run(train, workers=2)
    assert (first.plan.workers, first.plan.transport) == (2, "gloo")
    assert isinstance(first.model, torch.nn.Module)


@in_driver
def test_ranks_of_one_node_have_a_gpu_each_and_listen_on_loopback():
    def look():
        mh.join()
        gpu = os.environ["CUDA_VISIBLE_DEVICES"].split(",")[int(os.environ["LOCAL_RANK"])]
        return gpu, guards._listening(guards.Snapshot.take().sockets), os.environ["MASTER_PORT"]

    gpus, listeners, ports = zip(*run(look, workers=2, gpu=True), strict=True)
    assert sorted(gpus) == ["70", "71"]
    assert f"loopback port {ports[0]} (tcp)" in listeners[0]
    # Ray's own listeners have the IPv6 form of 127.0.0.1.
    assert all(x.startswith(("loopback", "0000000000000000FFFF00000100007F")) for own in listeners for x in own)


@in_driver
def test_the_visible_gpus_are_final_when_the_arguments_are_unpacked():
    class ReadOnArrival:
        def __reduce__(self):
            return os.getenv, ("CUDA_VISIBLE_DEVICES",)

    for on_arrival in run(lambda visible: visible, [ReadOnArrival()], workers=2, gpu=True):
        assert sorted(on_arrival.split(",")) == ["70", "71"]


@in_driver
def test_missing_resources_are_named():
    with pytest.raises(BadInput, match=r"workers=2 and servers=1 with 1 CPU and 1 GPU each.* has 4 CPU and 2 GPU"):
        run(print, workers=2, strategy="asynchronous", gpu=True, wait_s=0.5)


def failing(rank, how):
    fails = os.environ["RANK"] == str(rank)
    if fails and how == "leaves":
        return
    model, optimizer, loader = usual(worker := mh.join())
    for x, y in epochs(loader, 2):
        one_step(model, optimizer, x, y)
        if fails and worker.step == 3:
            if how == "dies":
                os.kill(os.getpid(), signal.SIGKILL)
            raise ValueError("a bad sample")


@pytest.mark.parametrize(
    ("rank", "how", "message"),
    [
        (1, "raises", "worker 1 at step 3 failed: ValueError: a bad sample"),
        (0, "dies", "worker 0 .*failed: its process was killed"),
        (1, "leaves", "worker 1 failed: it has ended, but others wait"),
    ],
)
@in_driver
def test_a_rank_that_fails_is_named(rank, how, message):
    with pytest.raises(WorkerFailed, match=message):
        run(failing, (rank, how), workers=2)


@in_driver
def test_strategy_whose_server_was_not_started_is_rejected():
    with pytest.raises(BadInput, match=r"workers=2 on Ray.*strategy="):
        run(lambda: mh.join("asynchronous"), workers=2)
