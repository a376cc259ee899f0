"""Whatever happens to one worker of a real script, all end, and the right one is named.

The workers keep their deadline of half an hour, so a test that ends has not waited for it. `tests/guards.py` checks
that nothing is left behind.
"""

import os
import re
import signal
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from manyhands.errors import BadInput, ManyhandsError, WorkerFailed
from tests.scripts.user_loop.launching import (
    RUN,
    assert_same_weights,
    ended,
    mpirun,
    run,
    srun,
    started,
    torchrun,
    write,
)
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LOOP = """
from manyhands.scripts.user_loop.join import _process

def main():
    if _process.comm and _process.comm.rank == 1:
        {before}
    worker = mh.join(*sys.argv[1:])
    with worker.main_first():
        if worker.is_main:
            {first}
    model, optimizer, loader = worker.prepare(*parts())
    for epoch in range(3):
        for i, x in enumerate(loader):
            if (worker.rank, epoch, i) == (1, 1, 2):
                {loop}
            train(model, optimizer, [x])
    if worker.is_main:
        {after}
    record(worker, model)

main()
"""
KILL = "os.kill(os.getpid(), signal.SIGKILL)"
#: Where it happens, what happens, the exit status and the message.
ACCIDENTS = {
    "killed": ("loop", KILL, 1, "worker 1 .*failed: its process"),
    "returns": ("loop", "return", 1, "Worker 1 has ended its script at step"),
    "exits_3": ("loop", "sys.exit(3)", 3, "worker 1 at step 8 failed: its script exited with status 3"),
    "raises": ("loop", "1 / 0", 1, "worker 1 at step 8 failed: ZeroDivisionError"),
    "returns_before_join": ("before", "return", 1, r"calls mh.join\(\), but worker 1 has ended its script"),
    "raises_in_first": ("first", "1 / 0", 1, "worker 0 at step 0 failed: ZeroDivisionError"),
    "saves_alone": ("after", "worker.save('saved')", 1, r"worker 0 calls worker.save\(\), but worker 1 has ended"),
    "mean_alone": ("loop", "worker.mean(1.0)", 1, r"Worker 1 calls worker.mean\(\) at step"),
}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def loop_with(place, statement):
    return write(LOOP.format(**dict.fromkeys(("before", "first", "loop", "after"), "pass") | {place: statement}))


@pytest.mark.parametrize(
    ("accident", "workers", "transport", "strategy"),
    [
        ("killed", 3, "shared", "synchronous"),
        ("killed", 2, "mpi", "synchronous"),
        ("returns", 2, "gloo", "local(every=4)"),
        ("returns_before_join", 2, "shared", "synchronous"),
        ("raises_in_first", 2, "gloo", "asynchronous"),
        ("saves_alone", 2, "shared", "asynchronous"),
        ("mean_alone", 2, "shared", "local(every=4)"),
    ],
)
@pytest.mark.sampled(count=3)
def test_failure_stops_all_workers_and_names_the_failed_one(accident, workers, transport, strategy):
    place, statement, status, message = ACCIDENTS[accident]
    with pytest.raises(ManyhandsError, match=message) as caught:
        run(loop_with(place, statement), workers=workers, transport=transport, strategy=strategy)
    assert caught.value.exit_code == status


@pytest.mark.parametrize(("transport", "strategy"), [("shared", "synchronous"), ("gloo", "asynchronous")])
@pytest.mark.sampled
def test_uneven_local_data_ends_with_identical_weights(transport, strategy):
    body = """
        with mh.join() as worker:
            model = train(*worker.prepare(*parts()[:2]), torch.randn(3 + 7 * worker.rank, 6, 4))
        assert worker.step == 10
        record(worker, model)
    """
    run(write(body), transport=transport, strategy=strategy)
    assert_same_weights()


@pytest.mark.parametrize(
    ("launcher", "accident", "strategy"),
    [(torchrun, "exits_3", "synchronous"), (mpirun, "raises", "asynchronous")],
)
@pytest.mark.sampled
def test_failed_worker_is_named_under_a_launcher(launcher, accident, strategy):
    place, statement, _, message = ACCIDENTS[accident]
    status, _, err = launcher(2, loop_with(place, statement), strategy)
    assert status
    assert re.search(message, err), err
    assert "PeerLost" not in err


def test_srun_task_detects_a_killed_peer_and_runs_exit_handlers():
    body = f"""
        log = open("log-" + os.environ["SLURM_PROCID"], "w")
        atexit.register(log.write, "handled")
        worker = mh.join("local(every=100)")
        train(*worker.prepare(*parts()))
        try:
            sys.exit(5)
        except SystemExit:
            if not worker.is_main:
                {KILL}
    """
    _, _, err = srun(2, write(body))
    assert "manyhands: rank 0 lost rank 1" in err
    assert Path("log-0").read_text() == "handled"


def test_an_error_that_the_script_catches_is_still_the_cause():
    body = """
        try:
            with mh.join() as worker:
                1 / worker.is_main
        except ZeroDivisionError:
            threading.Event().wait()
    """
    with pytest.raises(WorkerFailed, match="worker 1 at step 0 failed: ZeroDivisionError"):
        run(write(body), transport="gloo")


def test_a_join_after_a_failure_is_rejected():
    body = """
        try:
            with mh.join():
                1 / 0
        except Exception:
            mh.join()
    """
    with pytest.raises(BadInput, match="after an error has closed the worker"):
        run(write(body))


def test_the_children_of_a_killed_worker_end():
    body = f"""
        import subprocess
        if __name__ == "__main__":
            worker = mh.join()
            child = subprocess.Popen(["sleep", "1000"])
            model, optimizer, loader = worker.prepare(*parts(num_workers=1, collate_fn=len))
            for _ in loader:
                worker.barrier()
                if not worker.is_main:
                    {KILL}
    """
    with pytest.raises(WorkerFailed, match=r"worker 1 .*killed by SIGKILL"):
        run(write(body), transport="gloo")


# -- signals ----------------------------------------------------------------------------------------------------------

ENDLESS = """
worker = mh.join()
prepared, stop = worker.prepare(*parts()), []
{setup}
try:
    while not worker.any(stop):
        Path(f"trains-{{worker.rank}}").touch()
        train(*prepared)
except KeyboardInterrupt:
    {handler}
worker.save("saved")
"""


#: The command line with a clock that puts a second between any two signals, so that none counts as a duplicate.
WITH_SIGNALS_APART = """
import itertools, sys, types
from manyhands import cli
from manyhands.launch.supervision import signals
signals.time = types.SimpleNamespace(monotonic=itertools.count().__next__)
sys.exit(cli.main())
"""


def interrupted(number, *options, setup="", handler="raise", again=False):
    line = [sys.executable, "-c", WITH_SIGNALS_APART, "run"] if again else RUN
    with started([*line, "--workers", "2", *options, write(ENDLESS.format(setup=setup, handler=handler))]) as process:
        wait_until(lambda: len(list(Path().glob("trains-*"))) == 2 or process.poll() is not None)
        os.killpg(process.pid, number) if number == signal.SIGINT else process.send_signal(number)
        if again:
            wait_until(Path("again").exists)
            process.send_signal(number)
        status, _, err = ended(process)
    assert (status, err.splitlines()[-1]) == (130, "manyhands: interrupted"), err
    assert "Traceback" not in err
    return err


def test_ctrl_c_ends_workers_and_servers_after_their_exit_handlers_and_names_the_newest_checkpoint_once():
    setup = "atexit.register(Path(f'handled-{worker.rank}').touch); worker.save('early'); train(*prepared)"
    err = interrupted(signal.SIGINT, "--transport", "gloo", "--strategy", "asynchronous", setup=setup)
    assert len(list(Path().glob("handled-*"))) == 2
    assert err.count("its newest checkpoint is step 0 in early.") == 1


def test_a_script_may_catch_ctrl_c_and_save():
    interrupted(signal.SIGINT, handler="pass")
    assert list(Path("saved").rglob("step-*"))


def test_ctrl_c_saves_beside_an_earlier_training_and_that_can_be_continued():
    Path("out/interrupted").mkdir(parents=True)
    steps = []
    for option, setup in ("--shard=3", ""), ("--strategy=local(every=3)", "worker.load('out/interrupted-2'); "):
        err = interrupted(signal.SIGINT, "--out", "out", option, setup=f"{setup}train(*prepared)")
        assert err.count("add `worker.load('out/interrupted-2')`") == 1
        steps.append(int(re.search(r"step (\d+) is saved", err)[1]))
        assert Path(f"out/interrupted-2/checkpoints/step-{steps[-1]:08}/model.safetensors").exists()
        for marker in Path().glob("trains-*"):
            marker.unlink()
    assert 0 < steps[0] < steps[1]


def test_ctrl_c_within_an_update_saves_all_of_it():
    body = """
        class Halting(torch.optim.SGD):
            def step(self):
                for parameter in self.param_groups[0]["params"]:
                    parameter.data.fill_(7)
                    signal.raise_signal(signal.SIGINT) if parameter.dim() == 2 else None

        model = torch.nn.Linear(2, 1)
        model, optimizer = mh.join().prepare(model, Halting(model.parameters()))
        model(torch.ones(2)).backward()
        optimizer.step()
    """
    with started([*RUN, "--workers", "2", "--out", "out", write(body)]) as process:
        assert "step 1 is saved" in ended(process)[2]
    saved = load_file("out/interrupted/checkpoints/step-00000001/model.safetensors")
    assert {name: x.tolist() for name, x in saved.items()} == {"weight": [[7, 7]], "bias": [7]}


STOPPED_AT = """
torch.manual_seed(0)
worker = mh.join()
model, optimizer, loader = parts(shuffle=True)
by_step, by_epoch = (torch.optim.lr_scheduler.ExponentialLR(optimizer, x) for x in (0.95, 0.5))
model, optimizer, loader, *_ = worker.prepare(model, optimizer, loader, by_step, by_epoch)
worker.load("out/interrupted", missing_ok=True)

def reach(place):
    if sys.argv[1:] == [place, str(worker.step)]:
        if place == "late" and worker.is_main:
            wait_for_other()
        if place != "late" or worker.is_main:
            signal.raise_signal(signal.SIGINT)
        else:  # while it waits for worker 0 in backward()
            threading.Timer(0.3, lambda: (signal.raise_signal(signal.SIGINT), Path("sent").touch())).start()

def wait_for_other():
    while not Path("sent").exists():
        threading.Event().wait(0.01)

for epoch in range(worker.epoch, 3):
    for x in loader:
        reach("forward")
        optimizer.zero_grad()
        loss = model(x).square().mean()
        reach("late")
        loss.backward()
        reach("backward")
        optimizer.step()
        reach("update")
        by_step.step()
    by_epoch.step()
record(worker, model)
"""


@pytest.mark.extra
def test_a_loop_that_is_continued_after_each_ctrl_c_learns_what_an_uninterrupted_one_does():
    def train(*stop, out="out"):
        with started([*RUN, "--workers", "2", "--out", out, write(STOPPED_AT), *stop]) as process:
            return ended(process)[2]

    train(out="whole")
    expected = Path("weights-0").read_text()
    for place, step, saved in [("backward", 2, 3), ("update", 6, 6), ("forward", 11, 11), ("late", 14, 14)]:
        assert f"step {saved} is saved" in train(place, str(step))
    train()
    assert Path("weights-0").read_text() == expected * 2


def test_ctrl_c_does_not_wait_for_a_backward_pass_that_never_comes():
    body = """
        from manyhands.scripts.user_loop import held_interrupt
        held_interrupt.MAX_HOLD_S = 0.1
        train(*mh.join().prepare(*parts()))
        signal.raise_signal(signal.SIGINT)
        threading.Event().wait()
    """
    with started([*RUN, "--workers", "1", "--out", "out", write(body)]) as process:
        assert "step 6 is saved" in ended(process)[2]


@pytest.mark.e2e
def test_ctrl_c_within_an_exchange_is_raised_after_it():
    body = """
        from manyhands.communication.communicator import Communicator
        worker, all_reduce = mh.join(), Communicator.all_reduce
        prepared = worker.prepare(*parts())

        def interrupted(*args, **options):
            Communicator.all_reduce = all_reduce
            signal.raise_signal(signal.SIGINT)
            work = all_reduce(*args, **options)
            Path("exchanged").touch()
            return work

        Communicator.all_reduce = interrupted
        try:
            train(*prepared)
        except KeyboardInterrupt:
            assert worker.step == 0 and Path("exchanged").exists()
            worker.save("saved")
            record(worker, train(*prepared))
    """
    run(write(body), transport="gloo")
    assert_same_weights()


def test_a_script_may_handle_sigterm_and_save():
    interrupted(signal.SIGTERM, setup="signal.signal(signal.SIGTERM, lambda *_: stop.append(1))")
    assert list(Path("saved").rglob("step-*"))


def test_second_signal_kills_a_script_that_keeps_running():
    handler = "Path('again').touch(); threading.Event().wait()"
    interrupted(signal.SIGINT, handler=handler, again=True)
    assert not Path("saved").exists()
