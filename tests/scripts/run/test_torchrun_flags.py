"""`manyhands run` takes the command lines of torchrun."""

import os
import signal
from pathlib import Path

import pytest
from torch.distributed.run import get_args_parser

from manyhands import cli
from manyhands.cli import options
from manyhands.cli.arguments.torchrun_flags import list_flags
from manyhands.errors import BadInput
from manyhands.scripts.run.source import ScriptSource
from tests.scripts.run.test_torchrun_scripts import in_own_folder, write  # noqa: F401
from tests.scripts.user_loop.launching import RUN, command, ended, run, started
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(300)


def test_each_spelling_of_each_flag_means_what_it_means_to_torch():
    theirs, ours = get_args_parser(), options.build_parsers()[1]["run"]
    for name, action in theirs._option_string_actions.items():
        if action.dest not in ("help", "module", "print_completion"):  # the last serves only the word `torchrun`
            words = [name, *([] if action.nargs == 0 else [next(iter(action.choices or "3"))]), "train.py"]
            flags = list_flags(ours.parse_args(options.torchrun_flags.spell_out(words, ours)))
            assert theirs.parse_args([*flags, "train.py"]) == theirs.parse_args(words)


def test_flags_may_be_shortened_and_those_after_the_script_are_its_own(monkeypatch):
    monkeypatch.setenv("PET_MAX_RESTARTS", "4")
    args = options.parse(["run", "--nproc=2", "--threads", "1", "--nnode", "1", "./train", "--nproc", "-m"])
    assert list_flags(args) == ["--max-restarts=4", "--nproc-per-node=2", "--nnodes=1"]
    assert (args.program, args.arguments) == ("./train", ["--nproc", "-m"])


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--nproc-per-node many", "Unsupported nproc_per_node"),
        ("--max-restarts x", "invalid int"),
        ("--workers 2 --nproc-per-node 3", "Give one"),
        ("--hosts localhost --tee 3", "--tee with --hosts"),
        ("--no-python", "There is no program"),
    ],
)
def test_bad_flags_are_rejected_before_any_work(line, message, capsys):
    assert cli.main(["run", *line.split(), write("")]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("call", "expected"), [("accelerate", True), ("join", False)])
def test_a_script_may_use_manyhands_beside_its_process_group(call, expected):
    assert ScriptSource(write(f"import manyhands as mh\nmh.{call}()")).is_for_torchrun == expected


@pytest.mark.slow
def test_a_module_restarts_logs_and_fails_as_under_torchrun():
    write("""
        init_process_group("gloo")
        print("attempt", os.environ["TORCHELASTIC_RESTART_COUNT"])
        torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))(torch.ones(2)).sum().backward()
        dist.barrier()
        sys.exit(3)
    """)
    status, out, err = command(
        *RUN, "--nproc_per_node=2", "--max_restarts=1", "-t", "1", "--log-dir=logs", "-m", "train"
    )
    assert (status, "ChildFailedError" in err) == (1, True)
    assert sorted(out.splitlines()) == [f"[default{rank}]:attempt {n}" for rank in (0, 1) for n in (0, 1)]


@pytest.mark.slow
@pytest.mark.parametrize("head", ["", "import manyhands"])
def test_a_hangup_reaches_the_handlers(head):
    Path("train.py").write_text(f"""{head}
import os, signal, sys
signal.signal(signal.SIGHUP, lambda *_: sys.exit(os.mkdir(f"saved-{{os.getpid()}}")))
os.mkdir(f"ready-{{os.getpid()}}")
signal.pause()
""")
    with started([*RUN, "--workers", "2", "train.py"]) as process:
        wait_until(lambda: len(list(Path().glob("ready-*"))) == 2)
        process.send_signal(signal.SIGHUP)
        assert ended(process) == (130, "", "manyhands: interrupted\n")
    assert len(list(Path().glob("saved-*"))) == 2


@pytest.mark.slow
def test_a_second_interrupt_ends_ranks_that_go_on_after_the_first():
    Path("train.py").write_text("""
import os, signal
signal.signal(signal.SIGINT, lambda *_: os.mkdir(f"heard-{os.getpid()}"))
os.mkdir(f"ready-{os.getpid()}")
while True:
    signal.pause()
""")
    with started([*RUN, "--workers", "2", "train.py"]) as process:
        for mark in ("ready-*", "heard-*"):
            wait_until(lambda mark=mark: len(list(Path().glob(mark))) == 2)
            process.send_signal(signal.SIGINT)
        assert ended(process) == (130, "", "manyhands: interrupted\n")


@pytest.mark.slow
def test_a_rank_that_has_to_be_killed_is_not_taken_for_the_cause():
    os.mkfifo("ready")
    Path("train.py").write_text("""
import os, signal, sys
signal.signal(signal.SIGTERM, signal.SIG_IGN)
rank = int(os.environ["RANK"])
open("ready", "wr"[rank]).close()
sys.exit(3) if rank else signal.pause()
""")
    with started([*RUN, "--workers", "2", "train.py"]) as process:
        assert ended(process) == (3, "", "manyhands: worker 1 failed: its script exited with status 3\n")


@pytest.mark.slow
def test_a_script_that_starts_its_own_ranks_is_told_the_command():
    body = """
        def work(rank):
            init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=2)

        torch.multiprocessing.start_processes(work, nprocs=2, start_method="fork")
    """
    with pytest.raises(BadInput, match="manyhands accelerate"):
        run(write(body))
