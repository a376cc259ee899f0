"""Under `manyhands run` a script behaves as under ``python``, and under a launcher it joins by itself."""

import gzip
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from manyhands.communication.transports.torch_distributed import rendezvous
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch import environment
from manyhands.scripts.run import script
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.training.machine_facts import collect_machine_environment
from tests.scripts.user_loop.launching import (
    RUN,
    assert_same_weights,
    command,
    run,
    slurm_variables,
    srun,
    torchrun,
    write,
)
from tests.scripts.user_loop.running import warnings_logged
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)
slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@slow
def test_a_script_prints_what_it_prints_under_python():
    Path("my project").mkdir()
    Path("my project/sibling.py").write_text("NAME = 'sibling'")
    text = """\
import atexit, pickle, sys, threading, time
class Own: pass
def late():
    import sibling
    print(sibling.NAME, sys.argv, type(pickle.loads(pickle.dumps(Own()))))
atexit.register(late)
print(__name__, __file__, __package__, __spec__, sys.argv, sys.path[0], ascii("é"))
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
sys.exit(0)
"""
    Path("my project/a b.py").write_text(text, encoding="utf-8-sig", newline="\r\n")
    words = ["my project/a b.py", "--workers", "7", "two words", "", "--help", "--", "-x"]
    expected = command(sys.executable, *words)
    assert expected[0] == 0
    assert command(*RUN, "--workers", "1", *words) == expected
    Path("my project/sibling.py").write_text("import manyhands\nNAME = 'sibling'")  # so only worker 0 prints
    assert command(*RUN, "--workers", "2", *words) == expected


@slow
def test_argparse_output_is_printed_once():
    name = write("import argparse\nargparse.ArgumentParser().parse_args()")
    status, out, err = command(*RUN, "--workers", "2", name, "--help")
    assert (status, out.count("usage: train.py"), err) == (0, 1, "")
    with pytest.raises(BadInput, match=r"^train.py: error: unrecognized arguments: --no\nusage: train.py \[-h]$"):
        run(name, "--no")


@pytest.mark.parametrize("context", [pytest.param(None, marks=pytest.mark.wide), pytest.param("spawn", marks=slow)])
def test_loader_processes_know_the_classes_of_the_script(context):
    body = f"""
        class Batch(list): pass

        if __name__ == "__main__":
            worker = mh.join()
            *both, loader = worker.prepare(*parts(num_workers=1, persistent_workers=True, collate_fn=Batch,
                                                  multiprocessing_context={context!r}))
            record(worker, train(*both, map(torch.stack, loader)))
    """
    run(write(body))
    assert_same_weights()


@slow
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere torch's own watch is all there is for a direct child")
def test_loader_processes_end_with_a_killed_rank():
    """The fork server starts them, so that the rank is not their parent."""
    body = """
        def get_pid(_): return os.getpid()

        if __name__ == "__main__":
            worker = mh.join()
            *_, loader = worker.prepare(*parts(num_workers=1, collate_fn=get_pid, multiprocessing_context="forkserver"))
            for pid in loader:
                Path(f"loader-{pid}").touch()
                worker.barrier()
                os.kill(os.getpid(), signal.SIGKILL)
    """
    assert srun(2, write(body))[0] == 128 + signal.SIGKILL
    pids = {int(path.name.removeprefix("loader-")) for path in Path().glob("loader-*")}
    assert len(pids) == 2
    wait_until(lambda: not any(x.pid in pids and x.status() != psutil.STATUS_ZOMBIE for x in psutil.process_iter()))


@slow
@pytest.mark.parametrize("ending", ["pass", "1 / 0"])
@pytest.mark.sampled
def test_exit_flushes_open_files_and_removes_temporary_ones(ending):
    Path("sibling.py").write_text("log = open('log', 'w')")
    body = f"""
        import gzip, tempfile
        if mh.join().is_main:
            import sibling
            folder, packed = tempfile.TemporaryDirectory(dir="."), gzip.open("log.gz", "wt")
            file = tempfile.NamedTemporaryFile(dir=".")
            sibling.log.write("written, "), packed.write("packed")
            atexit.register(sibling.log.write, "handled")
            {ending}
    """
    try:
        run(write(body))
    except WorkerFailed:
        assert ending != "pass"
    assert Path("log").read_text() == "written, handled"
    assert gzip.decompress(Path("log.gz").read_bytes()) == b"packed"
    assert not list(Path().glob("tmp*"))


@slow
def test_an_exit_with_a_text_is_a_failure_with_that_text():
    with pytest.raises(WorkerFailed, match="failed: no data") as caught:
        run(write("sys.exit('no data')"))
    assert caught.value.exit_code == 1


@slow
def test_a_raised_exit_status_is_that_of_the_script():
    with pytest.raises(WorkerFailed, match=r"worker 1 .*status 3") as caught:
        run(write("raise SystemExit(3 * mh.join().rank)"))
    assert caught.value.exit_code == 3


@slow
def test_a_traceback_has_only_the_frames_of_the_script():
    name = write("def main():\n    1 / mh.join().is_main\nmain()")
    with pytest.raises(WorkerFailed) as caught:
        run(name)
    assert re.findall('File "(.*)"', caught.value.traceback) == [str(Path(name).absolute())] * 2


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("train.py", b"x = 1\nfor\n", "line 2"),
        ("train.py", b"return", "'return' outside function"),
        ("train.py", b"x = '\xe9'", "not valid Python"),
        ("train.py", b"\0", "not valid Python"),
        ("train.py", "x = 1".encode("utf-16"), "Save it as UTF-8"),
        ("train.ipynb", b"{}", "is a notebook"),
        ("train.py", None, "There is no script"),
    ],
)
def test_invalid_script_is_rejected_before_workers_start(name, content, message, monkeypatch):
    monkeypatch.delattr(script, "ScriptSource")
    if content:
        Path(name).write_bytes(content)
    with pytest.raises(BadInput, match=message):
        run(name)


# -- the two lines ----------------------------------------------------------------------------------------------------


@slow
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("train(*parts())", r"trains without mh.join\(\)"),
        ("w = mh.join(); *both, loader = parts(); train(*both, w.prepare(loader))", "no optimizer is prepared"),
        ("mh.join('asynchronous')", 'manyhands run --strategy "asynchronous'),
        ("mh.join(mesh='tensor=4')", "needs 4 ranks; there are 2"),
    ],
)
@pytest.mark.sampled
def test_unworkable_script_gets_an_error_with_the_fix(body, message):
    with pytest.raises(BadInput, match=message):
        run(write(body), transport="gloo")


@slow
def test_a_script_that_never_joins_gets_a_warning():
    with warnings_logged() as messages:
        run(write(""))
    assert messages == ["train.py never called mh.join(), so each of 2 workers did all of its work"]


@slow
@pytest.mark.parametrize(
    ("body", "warnings"),
    [
        ("train(*parts())", 1),
        ("worker.prepare(parts()[0])(torch.ones(4)).sum().backward()", 0),  # its gradients are exchanged
        ("worker.close(); mh.join('local').prepare(parts()[0])(torch.ones(4)).sum().backward()", 1),
    ],
)
@pytest.mark.sampled
def test_training_without_a_prepared_optimizer_gets_a_warning(body, warnings):
    logs = "import logging\nlogging.getLogger('manyhands').addHandler(logging.FileHandler('log'))"
    run(write(f"{logs}\nworker = mh.join()\n{body}"))
    assert Path("log").read_text().count("no optimizer is prepared") == warnings


def joins(*plans):
    body = f"""
        for plan in {plans!r}:
            worker = mh.join(**plan)
            assert all(value in str(getattr(worker.plan, name)) for name, value in plan.items())
            record(worker, train(*worker.prepare(*parts())))
            worker.close()
    """
    return write(body)


@slow
@pytest.mark.parametrize("transport", ["shared", "mpi"])
def test_a_script_joins_again_with_plans_of_its_own(transport):
    plans = {"mesh": "tensor=2"}, {"strategy": "asynchronous"}, {}
    run(joins(*plans), transport=transport)
    assert_same_weights(trainings=3)


@slow
def test_servers_of_the_command_line_serve_every_join():
    run(joins({}, {}), transport="gloo", strategy="asynchronous")
    assert_same_weights(trainings=2)


@slow
def test_under_torchrun_a_server_leaves_the_script_at_join():
    body = """
        worker = mh.join("asynchronous")
        try:
            record(worker, train(*worker.prepare(*parts())))
        finally:
            worker.close()
        try:
            mh.join()
        except Exception as e:
            print(e)
    """
    status, out, err = torchrun(3, write(body))
    assert status == 0, err
    assert out.count("A second mh.join() after a strategy with servers") == 2
    assert_same_weights()


# -- Slurm ------------------------------------------------------------------------------------------------------------


@slow
def test_srun_tasks_can_join_repeatedly():
    status, _, err = srun(2, joins({}, {"strategy": "local"}))
    assert status == 0, err
    assert_same_weights(trainings=2)


@pytest.fixture
def as_task(monkeypatch):
    def set_variables(**changes):
        for name, value in (slurm_variables(0, 3) | changes).items():
            monkeypatch.setenv(name, value)

    return set_variables


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"SLURM_NTASKS": "8"}, ("slurm", 3)),
        ({"PMI_RANK": "0", "PMI_SIZE": "3"}, ("slurm", 3)),
        ({"PMI_RANK": "0", "PMI_SIZE": "6", "MPI_LOCALRANKID": "0"}, ("mpi", 6)),
        ({"SLURM_STEP_NUM_TASKS": "1"}, None),
        ({"SLURM_STEP_ID": "4294967290"}, None),
    ],
)
def test_innermost_launcher_takes_precedence(as_task, changes, expected):
    as_task(**changes)
    launched = environment.detect_launcher()
    assert (launched and (launched.launcher, launched.size)) == expected


@pytest.mark.parametrize(("transport", "expected"), [("auto", ("gloo", 2)), ("mpi", ("mpi", 3))])
def test_srun_takes_gloo_unless_mpi_is_asked_for(as_task, transport, expected):
    as_task()
    plan = resolve_loop_plan(
        {"strategy": "asynchronous", "transport": transport, "device": "cpu"}, collect_machine_environment()
    )
    assert (plan.transport, plan.workers) == expected


@pytest.mark.parametrize(("nodes", "host"), [("a,b[1-2]", "a"), ("n[08-11]", "n08"), ("r[2,4]-n[7,9],x", "r2-n7")])
def test_tasks_rendezvous_on_the_first_node_or_on_loopback(as_task, nodes, host):
    as_task(SLURM_STEP_NODELIST=nodes)
    assert rendezvous.read_current_task().host == "127.0.0.1"
    as_task(SLURM_STEP_NODELIST=nodes, SLURM_STEP_NUM_NODES="3")
    assert rendezvous.read_current_task().host == host


def test_neighboring_jobs_and_steps_have_different_ports(as_task):
    ports = set()
    for n in range(100):
        as_task(SLURM_JOB_ID=str(n // 10), SLURM_STEP_ID=str(n % 10))
        ports.add(rendezvous.read_current_task().port)
    assert len(ports) == 100


def test_busy_or_non_numeric_port_is_rejected(as_task):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        as_task(MASTER_PORT=str(taken.getsockname()[1]))
        with pytest.raises(BadInput, match="Set MASTER_PORT to a free port"):
            rendezvous.connect_to_store(rendezvous.read_current_task(), 5)
    as_task(MASTER_PORT="any")
    with pytest.raises(BadInput, match="a port is a number"):
        rendezvous.read_current_task()


@pytest.mark.wide
def test_launcher_and_workers_start_without_the_trainer_and_the_predictions():
    code = "import sys; from manyhands.scripts.run import job, own_workers, rank; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"manyhands.api", "manyhands.planning.prediction"}.isdisjoint(loaded)
