"""Under `manyhands run`, worker 0 reads standard input, and each line of standard error is shown once."""

import os
import pty
import subprocess

import pytest

from manyhands.launch.supervision.output import StderrDeduplicator
from tests.scripts.user_loop.launching import PATIENCE_S, RUN, needs, write

pytestmark = pytest.mark.timeout(300)

SCRIPT = """
    import logging, warnings
    worker = mh.join()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    to_stdout = logging.getLogger("to stdout")
    to_stdout.addHandler(logging.StreamHandler(sys.stdout))
    to_stdout.propagate = False

    logging.info("loss of %d", worker.rank)
    sys.stderr.write(f"\\rbar of {worker.rank}")
    sys.stderr.write("\\n")
    logging.warning("logged by all")
    warnings.warn("warned by all")
    if not worker.is_main:
        logging.error("logged by one")
        to_stdout.warning("logged to stdout by one")
        print("printed", "by one", file=sys.stderr)
        try:
            input()
        except EOFError as error:
            print(error, end="", file=sys.stderr)
    answer = worker.gather(input("name? ") if worker.is_main else "")[0]
    if worker.is_main:
        print(answer, sys.stdin.isatty(), repr(sys.stdin.read()))
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_script(*options, **streams):
    words = [*RUN, "--workers", "2", *options, write(SCRIPT)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S, check=False, **streams)
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["auto", "mpi"])
def test_worker_0_reads_a_pipe_and_other_workers_show_only_their_own_errors(transport):
    needs(transport)
    out, err = run_script("--transport", transport, input="Ada\nthe rest")
    assert out == "name? Ada False 'the rest'\n"
    once = ["loss of 0", "bar of 0", "logged by all", "UserWarning: warned by all", "logged by one"]
    once += ["[worker 1] logged to stdout by one", "[worker 1] printed by one", "only worker 0 has it"]
    assert {text: err.count(text) for text in once} == dict.fromkeys(once, 1)
    assert " of 1" not in err


@pytest.mark.slow
def test_worker_0_reads_a_terminal_and_all_output_shows_everything():
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, b"Ada\n\x04")
        out, err = run_script("--all-output", stdin=terminal)
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert "Ada True ''" in out
    assert [err.count(text) for text in ("loss of 1", "bar of 1", "logged by all")] == [1, 1, 2]


def test_held_line_waits_one_period_and_is_dropped_if_duplicated(capsys):
    lines = StderrDeduplicator()
    lines.add(1, "12:00:01,5 common")
    lines.add(2, "bad sample 17")
    lines.release()
    assert capsys.readouterr().err == ""
    lines.add(0, "12:00:02,7 common")
    lines.add(0, "bad sample 3")
    lines.release()
    assert capsys.readouterr().err == "[worker 2] bad sample 17\n"
