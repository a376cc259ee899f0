"""What a script finds in the process that `manyhands run` starts for it, and which launcher starts that."""

import json
import os
import pty
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from manyhands import cli
from manyhands.errors import BadInput
from manyhands.launch.script.launcher import list_python_options
from manyhands.launch.script.record import StartRecord
from manyhands.scripts.run.plan import decide_plan
from manyhands.scripts.run.source import ScriptSource
from tests.scripts.user_loop.launching import PATIENCE_S, RUN, command, needs, run

pytestmark = pytest.mark.timeout(300)
slow = pytest.mark.slow
JOINS, STARTS_GROUP = "import manyhands as mh; mh.join()", "import torch; torch.distributed.init_process_group('gloo')"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(text, name="train.py"):
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text(text)
    return name


def write_probe(head, value, name="train.py"):
    return write(f"import json, os, sys\n{head}\njson.dump({value}, open(f'{{os.getpid()}}.seen', 'w'))", name)


def read_probes():
    return [json.loads(path.read_text()) for path in Path().glob("*.seen")]


@pytest.mark.parametrize(
    ("code", "joins"),
    [
        ("import manyhands as hands; hands.join()", True),
        ("from manyhands import (\n    Plan,  # = \n    join as begin,\n)", True),
        ("from manyhands import *; join()", True),
        ("import manyhands; other = manyhands; other.train()", True),
        ("import manyhands as m; getattr(m, 'join')()", True),
        ("m = importlib.import_module('manyhands'); m.join()", True),
        ("from manyhands import integrations", True),
        ("from helpers import hands; hands.join()", True),
        ("import helpers; helpers.hands.join()", True),
        ("import manyhands as mh  # mh.join()\n'mh.join()'; ''.join([])", False),
        ("import helpers; helpers.hands.accelerate(); os.path.join('a')", False),
    ],
)
def test_only_code_says_whether_a_script_with_a_process_group_joins(code, joins):
    write("import manyhands as hands", "helpers.py")
    assert ScriptSource(write(f"{code}\nif old: dist.init_process_group()")).is_for_torchrun != joins


def test_comments_and_docstrings_decide_nothing():
    source = ScriptSource(write("'''No taskset.'''\nimport manyhands\nprint('init_process_group')  # numactl"))
    assert (source.is_for_torchrun, source.places_itself) == (False, False)
    for code in "from os import sched_setaffinity as pin", "os.system('taskset 1 a')", "len(os.sched_getaffinity(0))":
        assert ScriptSource(write(code)).places_itself


def test_workers_are_read_from_a_call_under_any_name():
    name = write("from manyhands import join as begin\nbegin(workers=3)")
    assert decide_plan(ScriptSource(name), {}).workers == 3


@slow
@pytest.mark.parametrize("draw", ["torch.randperm(9)", "random.random()", "numpy.random.rand(312)", ""])
def test_a_hidden_join_is_rejected_after_different_draws(draw):
    early = draw or "torch.manual_seed(1); torch.randperm(9)"
    name = write(f"import numpy, random, torch\n{early}\n__import__('many' + 'hands').join()")
    if draw:
        with pytest.raises(BadInput, match="different random numbers before"):
            run(name)
    else:
        run(name)


@pytest.mark.parametrize(
    ("head", "transport"),
    [
        pytest.param(JOINS, "auto", marks=pytest.mark.wide),
        pytest.param(JOINS, "mpi", marks=slow),
        pytest.param(STARTS_GROUP, "auto", marks=slow),
    ],
)
def test_workers_get_the_options_and_the_path_of_the_command(head, transport):
    needs(transport)
    write("ORIGIN = 'project'", "shadowed.py")
    write("ORIGIN = 'installed'", "installed/shadowed.py")
    value = "[shadowed.ORIGIN, sys.flags.optimize, sys.warnoptions[-1], sys._xoptions, sys.path[:2]]"
    name = write_probe(f"{head}\nimport shadowed" + "\nos.setpgrp()" * (transport != "mpi"), value, "scripts/train.py")
    options = ["-O", "-Wignore::UserWarning", "-Xint_max_str_digits=5000"]
    words = [RUN[0], *options, *RUN[1:], "--workers", "2", "--transport", transport, name]
    status, _, err = command(*words, PYTHONPATH=os.path.abspath("installed"), PYTHONSAFEPATH="1" * (head != JOINS))
    assert status == 0, err
    path = [os.path.abspath("scripts"), os.getcwd()]
    assert read_probes() == 2 * [["project", 1, "ignore::UserWarning", {"int_max_str_digits": "5000"}, path]]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("-OO -uBW error -Xdev -m manyhands -v", "-O -O -u -B -W error -X dev"),
        ("-IP -bmmanyhands -v", "-s -b"),
        ("--check-hash-based-pycs never -X utf8=0 bin/manyhands -v", "--check-hash-based-pycs never -X utf8=0"),
        ("-E -- -v", ""),
    ],
)
def test_the_interpreters_options_end_at_its_program(line, expected, monkeypatch):
    monkeypatch.setattr(sys, "orig_argv", ["python", *line.split()])
    assert list_python_options() == expected.split()


@slow
def test_an_isolated_command_still_connects_its_workers():
    name = write_probe(JOINS, "[mh.join().size, sys.flags.optimize, sys.flags.no_user_site]")
    status, _, err = command(RUN[0], "-I", *RUN[1:], "--workers", "2", name, PYTHONOPTIMIZE="2")
    assert (status, read_probes()) == (0, 2 * [[2, 0, 1]]), err


@slow
@pytest.mark.parametrize("head", [JOINS, STARTS_GROUP])
def test_a_worker_reads_the_terminal_that_controls_its_launcher(head):
    name = write_probe(head, "input()")
    keyboard, terminal = pty.openpty()
    take_terminal = "import os, sys; os.login_tty(0); os.execv(sys.argv[1], sys.argv[1:])"
    try:
        os.write(keyboard, b"Ada\n")
        words = [sys.executable, "-c", take_terminal, *RUN, "--workers", "1", name]
        subprocess.run(words, stdin=terminal, check=True, timeout=PATIENCE_S)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert read_probes() == ["Ada"]


@pytest.mark.parametrize(
    ("head", "line", "variables", "expected"),
    [
        (JOINS, "--workers 2", {"NPROC_PER_NODE": "1", "NO_PYTHON": "1"}, None),
        (JOINS, "--workers 2", {"NNODES": "2"}, None),
        (JOINS, "", {"MASTER_PORT": "29400", "NNODES": "1"}, None),
        (JOINS, "", {"NNODES": "2", "NPROC_PER_NODE": "3"}, (3, 2)),
        (JOINS, "--standalone", {"NPROC_PER_NODE": "3"}, (3, 1)),
        (STARTS_GROUP, "--workers 2", {"NPROC_PER_NODE": "gpu", "MODULE": "1"}, (2, 1)),
        (STARTS_GROUP, "--nproc-per-node 2", {"NPROC_PER_NODE": "3"}, (2, 1)),
        (STARTS_GROUP, "--nproc-per-node gpu --cuda-as-cpu", {}, (1, 1)),
    ],
)
def test_flags_overrule_torchruns_variables(head, line, variables, expected, monkeypatch):
    launched = []
    monkeypatch.setattr(os, "environ", os.environ | {f"PET_{name}": x for name, x in variables.items()})
    monkeypatch.setattr("manyhands.scripts.run.own_workers.launch", lambda _: launched.append(None))
    monkeypatch.setattr(
        "manyhands.scripts.run.elastic.ElasticRun.launch",
        lambda job, _, size, *__, **___: launched.append((size, job.most_machines)),
    )
    assert cli.main(["run", *line.split(), write(head)]) == 0
    assert launched == [expected]


def test_a_record_sets_the_threads_of_all_libraries():
    given = {"OMP_NUM_THREADS": "8", "MKL_NUM_THREADS": "8", "OPENBLAS_NUM_THREADS": "16"}
    assert [StartRecord(threads="2").export(given)[name] for name in given] == ["2", "2", "2"]
    variables = StartRecord(threads="2").export({"OPENBLAS_NUM_THREADS": "1"})
    assert [variables.get(name) for name in given] == ["2", None, "1"]


@slow
@pytest.mark.skipif(sys.platform != "linux" or len(os.sched_getaffinity(0)) < 2, reason="needs two CPUs to divide")
def test_virtual_ranks_have_their_own_cores_and_threads_and_a_new_run_id():
    value = "[list(os.sched_getaffinity(0)), torch.get_num_threads(), os.environ['TORCHELASTIC_RUN_ID']]"
    flags = ["--nproc-per-node", "2", "--virtual-local-rank", "--threads", "1"]
    status, _, err = command(*RUN, *flags, write_probe("import torch", value), MKL_NUM_THREADS="2")
    assert status == 0, err
    cpus, threads, ids = zip(*read_probes(), strict=True)
    assert set(cpus[0]).isdisjoint(cpus[1])
    assert threads == (1, 1)
    assert uuid.UUID(ids[0]) == uuid.UUID(ids[1])
