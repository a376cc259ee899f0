"""A script written for torchrun runs under `manyhands run` unchanged."""

import json
import os
import textwrap
from pathlib import Path

import pytest
import torch

from manyhands.errors import BadInput, WorkerFailed
from manyhands.scripts.run.source import ScriptSource
from tests.scripts.user_loop import launching
from tests.scripts.user_loop.launching import RUN, command, run

pytestmark = pytest.mark.timeout(300)
slow = pytest.mark.slow

HEAD = """\
import json, os, signal, sys
import torch
import torch.distributed as dist
from torch.distributed import init_process_group

rank, size = int(os.environ["LOCAL_RANK"]), int(os.environ["WORLD_SIZE"])
"""
TRAINING = """
    guards = __import__('tests.guards').guards
    unseeded = torch.rand(()).item()
    init_process_group("gloo")
    torch.manual_seed(0)
    data, model = torch.randn(24, 4).double(), torch.nn.Linear(4, 2).double()
    parallel = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(parallel.parameters(), lr=0.1)
    sampler = torch.utils.data.DistributedSampler(data, shuffle=False)
    for x in torch.utils.data.DataLoader(data, 8 // size, sampler=sampler):
        optimizer.zero_grad()
        parallel(x).square().mean().backward()
        optimizer.step()
    listening = guards._listening(guards.Snapshot.take().sockets)
    with open(f"result-{rank}", "w") as file:
        json.dump({"weight": model.weight.tolist(), "listening": listening, "unseeded": unseeded}, file)
    dist.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def is_importing_manyhands(script):
    return not ScriptSource(script).is_for_torchrun


def write(body):
    Path("train.py").write_text(HEAD + textwrap.dedent(body))
    return "train.py"


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"train.py": "import torch  # not manyhands\nprint('import manyhands')"}, False),
        ({"train.py": "def main():\n    from manyhands.integrations.lightning import ManyhandsStrategy"}, True),
        ({"train.py": "import importlib\nmh = importlib.import_module('manyhands')"}, True),
        ({"train.py": "__import__('a')", "a.py": "import manyhands"}, True),
        ({"train.py": "import_module(''), import_module(name), print('manyhands')"}, False),
        (
            {"train.py": "from lib import setup", "lib/setup.py": "from . import a", "lib/a.py": "import manyhands"},
            True,
        ),
        (
            {"train.py": "import a", "a.py": "import train, b", "b.py": "print 1", "unused.py": "import manyhands"},
            False,
        ),
    ],
)
def test_imports_are_followed_through_the_users_modules(files, expected):
    Path("lib").mkdir()
    for name, text in files.items():
        Path(name).write_text(text)
    assert is_importing_manyhands(Path("train.py")) == expected


def test_a_module_beside_the_script_hides_one_later_on_the_path(tmp_path, monkeypatch):
    Path("other").mkdir()
    Path("other/helpers.py").write_text("import manyhands")
    Path("train.py").write_text("import helpers")
    monkeypatch.syspath_prepend(tmp_path / "other")
    assert is_importing_manyhands(Path("train.py"))
    Path("helpers.py").touch()
    assert not is_importing_manyhands(Path("train.py"))


def test_installed_packages_are_not_read(tmp_path, monkeypatch):
    Path("env").mkdir()
    Path("env/library.py").write_text("import manyhands")
    Path("link").symlink_to("env")
    Path("train.py").write_text("import library")
    monkeypatch.syspath_prepend(tmp_path / "link")
    assert is_importing_manyhands(Path("train.py"))
    monkeypatch.setattr("sys.prefix", str(tmp_path / "link"))
    assert not is_importing_manyhands(Path("train.py"))


@pytest.mark.parametrize(
    ("requirement", "expected"),
    [("manyhands>=0.1", True), ("manyhands; extra == 'parallel'", False), ("manyhands-other", False)],
)
def test_an_installed_package_that_requires_manyhands_counts_as_manyhands(tmp_path, monkeypatch, requirement, expected):
    metadata = tmp_path / "site-packages" / "our_library-1.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Name: our-library\nVersion: 1\nRequires-Dist: {requirement}\n")
    (metadata / "RECORD").write_text("library.py,,\n")
    (metadata.parent / "library.py").write_text("import manyhands")
    Path("train.py").write_text("from library import fit")
    monkeypatch.syspath_prepend(metadata.parent)
    assert is_importing_manyhands(Path("train.py")) == expected


@slow
def test_distributed_data_parallel_equals_one_process_and_listens_on_loopback():
    root = str(Path(__file__).parents[3])
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), root]))
    status, _, err = command(*RUN, "--workers", "2", write(TRAINING), PYTHONPATH=path)
    assert status == 0, err
    assert "Gradients went 3 times through shared memory" in err
    torch.manual_seed(0)
    data, model = torch.randn(24, 4).double(), torch.nn.Linear(4, 2).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x in data.split(8):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    results = [json.loads(Path(f"result-{rank}").read_text()) for rank in range(2)]
    assert len({result["unseeded"] for result in results}) == 2
    for result in results:
        torch.testing.assert_close(
            torch.tensor(result["weight"], dtype=torch.float64), model.weight, rtol=0, atol=1e-12
        )
        assert {address.split()[0] for address in result["listening"]} == {"loopback"}


@slow
@pytest.mark.parametrize(
    ("accident", "message"),
    [
        ("1 / 0", "worker 1 .*ZeroDivisionError"),
        ("sys.exit(0)", "worker 0 .*RuntimeError"),
    ],
)
def test_a_rank_that_leaves_ends_the_one_that_waits(accident, message):
    body = f"""
        init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
        dist.barrier()
        if rank == 1:
            {accident}
        model(torch.ones(2)).sum().backward()
    """
    with pytest.raises(WorkerFailed, match=message):
        run(write(body))


@slow
def test_options_that_would_be_ignored_are_rejected():
    with pytest.raises(BadInput, match=r"^shard=1 for a script that uses torch.distributed.*mh.join"):
        run(write("init_process_group('gloo')"), shard=1)


@slow
@pytest.mark.parametrize("ending", ["", "init_process_group('gloo'); dist.destroy_process_group()"])
def test_training_without_a_process_group_gets_a_warning(ending, capfd):
    run(write(f"torch.ones(1, requires_grad=True).backward()\n{ending}"))
    assert capfd.readouterr().err.count("each of 2 workers does all of its work") == (not ending)


@slow
def test_a_script_that_imports_manyhands_is_told_to_drop_its_process_group():
    with pytest.raises(BadInput, match=r"Replace init_process_group\(\) by"):
        run(launching.write("assert 'RANK' not in os.environ; mh.join(); torch.distributed.init_process_group('gloo')"))


@pytest.mark.parametrize("call", ["append('../library')", "insert(0, os.path.dirname(os.path.dirname(__file__)))"])
def test_a_join_is_found_in_a_folder_that_the_script_adds_to_the_path(tmp_path, monkeypatch, call):
    for name in ("scripts", "library"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "scripts")
    (tmp_path / ("library" if "library" in call else "") / "joining.py").write_text("import manyhands as mh\nmh.join()")
    Path("train.py").write_text(f"import os, sys\nsys.path.{call}\nimport joining")
    assert not ScriptSource("train.py").is_for_torchrun
