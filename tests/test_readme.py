"""The README's commands run as they are written there, with options added only to make them short.

Each test takes its commands from its marker, which `test_ci.py` compares with the README.
"""

import itertools
import json
import math
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from pydoc_data.topics import topics

import pytest

from tests.ci import E2E_TIMEOUT_S
from tests.launch.hosts.fake_ssh import write_files
from tests.launch.hosts.network import Network
from tests.tasks.data import mnist_files
from tests.test_documentation import ROOT, blocks
from tests.waiting import UNREACHABLE_TIMEOUT_S

BIN = Path(sys.executable).parent
#: Makes a target use this interpreter's environment, as it is.
INSTALLED = (f"--file={ROOT / 'Makefile'}", f"BIN={BIN}", "--assume-old=native", "--assume-old=.venv/.docs")
#: One run of every plan, however long that takes.
ONE_ROUND = f"--quick --time-limit {UNREACHABLE_TIMEOUT_S} --out study"
SSH_CONFIG = "Host a\n  HostName node1\nHost b\n  HostName node2\n"
FILES = {
    "train.py": next(block.text for block in blocks(ROOT / "docs" / "workers.md") if block.file == "train.py"),
    "notes.txt": " ".join(" ".join(topics.values()).split())[:20_000],
}


@pytest.fixture
def commands(request):
    return request.node.get_closest_marker("e2e").args


@pytest.fixture
def run(tmp_path):
    """``run(command, *more)`` is its standard output, in a folder with `FILES` and without data or caches."""
    write_files({tmp_path / name: text for name, text in FILES.items()})
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("MANYHANDS_DATA", "XDG_", "MAKE", "HF_"))}
    environment |= {"HOME": str(tmp_path), "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}", "HF_HUB_OFFLINE": "1"}

    def run(command, *more, cwd=tmp_path, **variables):
        words = [*shlex.split(command), *more]
        done = subprocess.run(words, cwd=cwd, env=environment | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def assert_script_has_learned(output):
    """The script has no seed. Its last loss is near 0.1, and guessing gives 0.69."""
    epoch, loss = output.splitlines()[-1].split()
    assert epoch == "2"
    assert float(loss) < 0.5


@pytest.mark.e2e("make demo")
def test_the_demo_prints_times_and_that_the_results_agree(run, commands):
    output = run(*commands, *INSTALLED, "ARGS=--epochs 5")
    assert "×" in output
    assert "The results agree" in output


@pytest.mark.e2e("make study")
@pytest.mark.measures
def test_the_study_reaches_its_target_on_the_native_engine(run, commands, tmp_path):
    output = run(*commands, *INSTALLED, f"ARGS={ONE_ROUND}")
    rows = {line.partition("  ")[0]: line.split() for line in output.splitlines() if " native " in line}
    for plan in ("one worker", "synchronous"):
        assert float(rows[plan][rows[plan].index("native") + 1]) >= 95
    assert (tmp_path / "study" / "report.html").is_file()


@mnist_files.needs_mnist
@pytest.mark.e2e
def test_the_study_reads_mnist_from_a_folder(run, tmp_path):
    (tmp_path / "FOLDER").symlink_to(mnist_files.REAL.resolve())
    output = run("make study", *INSTALLED, f"ARGS=--data-dir FOLDER {ONE_ROUND} --steps 4 --workers 1 --no-predict")
    assert "on mnist" in output.lower()


@pytest.mark.e2e("make docs")
def test_the_manual_builds(run, commands):
    assert "manyhands" in (ROOT / run(*commands, *INSTALLED, cwd=ROOT).splitlines()[-1]).read_text(encoding="utf-8")


@pytest.mark.e2e("pip install path/to/clone")
def test_an_installed_clone_trains_without_the_native_library(run, commands, tmp_path):
    (tmp_path / "path/to").mkdir(parents=True)
    (tmp_path / "path/to/clone").symlink_to(ROOT)
    options = "--no-index", "--no-deps", "--no-build-isolation", "--no-compile", "--target=site"
    run(*commands, *options, MANYHANDS_BUILD="none")
    train = "site/bin/manyhands train --model perceptron --data digits --epochs 10 --workers 1 --json"
    summary = json.loads(run(train, "--optimizer=adam(lr=0.01)", PYTHONPATH=str(tmp_path / "site")))
    assert summary["engine"] == "eager"  # the checkout would have the native one
    assert summary["test_accuracy"] > 0.85


@pytest.mark.e2e("manyhands doctor")
@pytest.mark.measures
def test_the_doctor_finds_no_fault(run, commands):
    assert "torch" in run(*commands)


@pytest.mark.e2e("manyhands run --workers 2 train.py")
def test_the_script_learns_on_two_workers(run, commands):
    assert_script_has_learned(run(*commands))


@pytest.mark.e2e(
    "manyhands sweep --over seed=1..20 --over lr=0.1,0.01 --minimize loss train.py --seed {seed} --lr {lr}"
)
def test_the_sweep_runs_the_script_of_its_guide(run, commands, tmp_path):
    (tmp_path / "train.py").write_text(next(blocks(ROOT / "docs" / "sweeps.md")).text)
    answer = json.loads(run(commands[0].replace("1..20", "1 --json")))
    assert [trial["metrics"]["loss"] < 0.3 for trial in answer["trials"]] == [True, True]  # guessing gives 0.43
    assert answer["best"]["mean"] == min(trial["metrics"]["loss"] for trial in answer["trials"])


@pytest.mark.e2e("manyhands train --model hf:distilbert/distilgpt2 --data notes.txt --mesh pipeline=2")
def test_a_published_model_learns_in_a_pipeline(run, commands, tmp_path):
    """A small GPT-2 in a folder of that name replaces the download."""
    from tests.tasks.models.tiny_gpt2 import ALPHABET, save_tiny_gpt2

    save_tiny_gpt2(tmp_path / "distilbert/distilgpt2")
    summary = json.loads(run(*commands, "--steps", "20", "--optimizer=adamw(lr=0.01)", "--json"))
    assert summary["workers"] == 2
    assert summary["train_loss"] < math.log(len(ALPHABET)) - 0.3


@pytest.fixture
def run_on_laptop(tmp_path):
    """Like `run`, on a machine that reaches the hosts ``a`` and ``b`` by ssh."""
    files = FILES | {".ssh/config": SSH_CONFIG}
    with Network(tmp_path, pin=True) as network:
        write_files({network.laptop.disk / name: text for name, text in files.items()})

        def run(command, *more):
            done = network.laptop.run(*shlex.split(command), *more, timeout_s=E2E_TIMEOUT_S)
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        yield run


@pytest.mark.e2e("manyhands predict --hosts a,b --model gpt --data notes.txt")
@pytest.mark.measures
def test_two_hosts_are_predicted(run_on_laptop, commands):
    predicted = json.loads(run_on_laptop(*commands, "--batch-size", "4", "--json"))
    assert predicted["hosts"] == {"a": 1, "b": 1}
    assert predicted["step_s"]["median"] > 0
    assert predicted["advice"]["sentence"]


@pytest.mark.e2e("manyhands run --hosts a,b --out runs/first train.py", "manyhands watch runs/first")
def test_the_script_learns_on_two_hosts_and_is_watched(run_on_laptop, commands):
    output, view = map(run_on_laptop, commands)
    assert_script_has_learned(output)
    assert "finished" in view


TUTORIAL = ROOT / "docs" / "tutorial.md"
LEARNS = r"accuracy 0\.[89]"
TUTORIAL_PHRASES = LEARNS, "training took", "OK: ", "The command to run", "accuracy", LEARNS, "parallel.py", LEARNS


def list_tutorial_files():
    """Return its script with a shorter training, and the copy that it asks the reader to make."""
    script = next(blocks(TUTORIAL)).text.replace("default=60", "default=4")
    (lines,) = (block.text for block in blocks(TUTORIAL) if block.language == "diff")
    added = "".join(line[1:] for line in lines.splitlines(keepends=True) if line.startswith("+"))
    return {"train.py": script, "parallel.py": script.replace("\nfor epoch", f"{added}\nfor epoch")}


@pytest.mark.e2e("manyhands accelerate --compare train.py", "manyhands advise train.py", "manyhands check train.py")
def test_the_tutorial_runs_and_each_output_has_the_words_that_it_shows(tmp_path):
    parts = list(blocks(TUTORIAL))
    steps = [(own, shown) for own, shown in itertools.pairwise(parts) if own.language == "sh"]
    files = list_tutorial_files() | {".ssh/config": SSH_CONFIG}
    with Network(tmp_path, pin=True) as network:
        write_files({network.laptop.disk / name: text for name, text in files.items()})
        for (own, shown), phrase in zip(steps, TUTORIAL_PHRASES, strict=True):
            words = shlex.split(own.text.replace("seed=1..3", "seed=1").replace("advise", "advise --seconds 1"))
            done = network.laptop.run(*words, timeout_s=E2E_TIMEOUT_S)
            assert done.returncode == 0, done.stdout + done.stderr
            assert re.search(phrase, done.stdout + done.stderr), done.stdout + done.stderr
            assert re.search(phrase, shown.text)
