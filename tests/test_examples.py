"""The examples run by the commands of their README, and learn.

Thresholds lie a few points below what the examples reach, since engines and versions of torch round differently.
"""

import ast
import difflib
import importlib.util
import json
import math
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from itertools import pairwise
from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch

from manyhands._internal.host import cpus

EXAMPLES = Path(__file__).parents[1] / "examples"
README = (EXAMPLES / "README.md").read_text(encoding="utf-8")
#: By file, from the README's table.
COMMANDS = dict(re.findall(r"^\| \[(.+?)\].* \| `(.+?)`.*\|$", README, re.MULTILINE))
PROGRAMS = {
    "python": [sys.executable],
    "manyhands": [sys.executable, "-m", "manyhands"],
    "torchrun": [sys.executable, "-m", "torch.distributed.run"],
}
#: The modules that the manual's reference documents.
PUBLIC = {
    "manyhands",
    *(f"manyhands.{name}" for name in ("api", "data", "testing", "extend", "strategies", "compressors", "errors")),
}
DEADLINE_S = 240

pytestmark = pytest.mark.timeout(2 * DEADLINE_S)


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(EXAMPLES, tmp_path / "examples", ignore=shutil.ignore_patterns("runs", "__pycache__"))


@pytest.fixture
def run(folder, tmp_path):
    """``run(command)`` is its standard output, in a copy of the examples and without data or cached measurements."""
    environment = {k: v for k, v in os.environ.items() if k not in ("MANYHANDS_DATA", "XDG_CACHE_HOME")}
    environment |= {"HOME": str(tmp_path), "MPLBACKEND": "agg"}
    environment["JOBLIB_TEMP_FOLDER"] = str(tmp_path)  # in /dev/shm, other tests would take its files for their leaks

    def run(command):
        program, *arguments = shlex.split(command)
        words = [*PROGRAMS[program], *arguments]
        done = subprocess.run(words, cwd=folder, env=environment, capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def read_code(name):
    text = (EXAMPLES / name).read_text(encoding="utf-8")
    if name.endswith(".py"):
        return text
    return "\n".join("".join(cell["source"]) for cell in json.loads(text)["cells"] if cell["cell_type"] == "code")


def parse_last(label, output):
    return float(re.findall(rf"{label} ([\d.]+)", output)[-1])


def test_the_readme_lists_every_example_and_its_links_exist():
    files = [path for pattern in ("*.py", "*.ipynb", "ddp/*.py", "tuning/*.py") for path in EXAMPLES.glob(pattern)]
    assert set(COMMANDS) == {str(path.relative_to(EXAMPLES)) for path in files}
    assert [link for link in re.findall(r"\]\((.+?)\)", README) if not (EXAMPLES / link).exists()] == []


@pytest.mark.parametrize("name", COMMANDS)
def test_an_example_imports_only_public_names(name):
    for node in ast.walk(ast.parse(read_code(name))):
        if isinstance(node, ast.Import):
            assert {alias.name for alias in node.names if alias.name.startswith("manyhands")} <= PUBLIC
        elif isinstance(node, ast.ImportFrom) and node.module.startswith("manyhands"):
            assert node.module in PUBLIC
            module = importlib.import_module(node.module)
            assert all(hasattr(module, alias.name) and not alias.name.startswith("_") for alias in node.names)


def test_the_diff_of_the_port_is_current():
    original, ported = (read_code(f"ddp/{name}.py").splitlines(keepends=True) for name in ("original", "ported"))
    expected = "".join(difflib.unified_diff(original, ported, "original.py", "ported.py"))
    assert (EXAMPLES / "ddp" / "port.diff").read_text(encoding="utf-8") == expected, f"it should be:\n{expected}"


@pytest.mark.e2e("one_process.py")
def test_the_accelerated_script_learns_in_native_steps(run):
    output = run(COMMANDS["one_process.py"])
    assert 0.94 < parse_last("test accuracy", output) <= 1
    native, steps = map(int, re.search(r"^steps: (\d+) of (\d+) native", output, re.MULTILINE).groups())
    assert 0.9 * steps < native <= steps == 230


@pytest.mark.e2e("image_classifier.py")
def test_the_image_classifier_learns(run):
    assert 0.94 < parse_last("test accuracy", run(COMMANDS["image_classifier.py"])) <= 1


@pytest.mark.e2e("gpt.py")
def test_the_gpt_beats_every_bigram_model(run):
    text = " ".join(" ".join(topics.values()).split())
    firsts = Counter(text[:-1])
    bigram_loss = -sum(n * math.log(n / firsts[a]) for (a, _), n in Counter(pairwise(text)).items()) / (len(text) - 1)
    output = run(COMMANDS["gpt.py"])
    # English has about one bit per character; a lower loss means that attention sees the future.
    assert math.log(2) < parse_last("test loss", output) < 0.85 * bigram_loss
    assert re.search(r"^sample: The .{200}$", output, re.MULTILINE)


@pytest.mark.e2e("ddp/original.py", "ddp/ported.py")
def test_the_port_learns_the_weights_of_distributed_data_parallel(run, folder):
    for name in ("original", "ported"):
        assert parse_last("test accuracy", run(COMMANDS[f"ddp/{name}.py"])) > 0.89
    original, ported = (torch.load(folder / "runs" / f"{name}.pt") for name in ("original", "ported"))
    # Rounding in 220 steps of float32. Another order of the samples gives differences of 0.01 and more.
    torch.testing.assert_close(ported, original, rtol=0, atol=2e-5)


@pytest.mark.e2e("choose_plan.py")
def test_the_search_chooses_its_first_plan_and_that_plan_learns(run):
    output = run(COMMANDS["choose_plan.py"])
    workers, threads, engine = re.findall(r"^ +(\d+) +(\d+) +\d+ +(\w+) +[\d.]+$", output, re.MULTILINE)[0]
    assert f"chosen: workers={workers}, threads={threads}, engine={engine}\n" in output
    assert parse_last("test accuracy", output) > 0.89


@pytest.mark.e2e("custom_strategy.py")
def test_the_custom_strategy_passes_its_check_and_learns(run):
    output = run(COMMANDS["custom_strategy.py"])
    checks = re.findall(r"^threshold (\S+): ([1-9]\d*) bytes sent, \2 declared$", output, re.MULTILINE)
    assert [threshold for threshold, _ in checks] == ["0.0", "0.5"]
    assert parse_last("test accuracy", output) > 0.85


@pytest.mark.slow
def test_the_custom_strategy_works_by_name(run):
    (command,) = re.findall(r"^    (manyhands train .*)$", read_code("custom_strategy.py"), re.MULTILINE)
    summary = json.loads(run(f"{command} --json"))
    assert summary["strategy"] == "custom_strategy:AndMask(threshold=1.0)"
    assert summary["test_accuracy"] > 0.8


@pytest.mark.e2e("slow_network.ipynb")
def test_the_notebook_shows_what_its_text_claims(run):
    """Under ``-c``, as in a kernel, the main module has no file that workers could run."""
    report = """
import json
last = {name: simulation.history[-1] for name, simulation in simulations.items()}
sent_B = {name: simulation.summary.sent_B_per_step for name, simulation in simulations.items()}
print(json.dumps([last, sent_B, len(axes.lines)]))
"""
    output = run(shlex.join(["python", "-c", read_code("slow_network.ipynb") + report]))
    last, sent_B, curves = json.loads(output.splitlines()[-1])
    synchronous, local = last.values()
    assert parse_last("test accuracy", output) > 0.87
    assert synchronous["test_accuracy"] > 0.87
    assert local["test_accuracy"] == pytest.approx(synchronous["test_accuracy"], abs=0.03)
    assert local["train_s"] < synchronous["train_s"] / 2  # virtual time
    assert sent_B["local(every=8)"] == pytest.approx(sent_B["synchronous"] / 8, rel=1e-3)  # uneven shards
    assert curves == 2


@pytest.mark.e2e("finetune.py")
def test_the_fine_tuned_model_improves_and_loads(run, folder):
    import transformers

    from tests.tasks.models.tiny_gpt2 import save_tiny_gpt2

    save_tiny_gpt2(folder / "tiny")
    output = run(f"{COMMANDS['finetune.py']} --model tiny --lr 0.01")
    assert parse_last("test loss after", output) < parse_last("test loss before", output) - 0.3
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "runs" / "finetuned")
    test = torch.tensor(tokenizer("\n".join(topics.values())[: 16 * 64]).input_ids).view(16, 64)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(folder / "runs" / "finetuned")
    assert loaded(input_ids=test, labels=test).loss.item() == pytest.approx(parse_last("loss after", output), abs=1e-3)


@pytest.mark.e2e("tuning/train.py")
def test_the_sweep_keeps_a_model_for_each_trial(run, folder):
    assert "4 trials: 4 done." in run(COMMANDS["tuning/train.py"])
    [out] = folder.glob("sweeps/*")
    assert all(
        0.85 < x["values"]["accuracy"]["mean"] <= 1 for x in json.loads((out / "results.json").read_text())["summary"]
    )
    assert len({torch.load(path)["0.bias"][0].item() for path in out.glob("trials/*/files/model.pt")}) == 4


#: Keeps Ray from contacting anything outside this machine, as in tests/integrations/test_ray.py.
OFFLINE_RAY = """
import atexit, functools, os, shutil, tempfile
atexit.register(shutil.rmtree, folder := tempfile.mkdtemp(), ignore_errors=True)
os.environ.update(RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0", RAY_USAGE_STATS_ENABLED="0", RAY_TMPDIR=folder)
os.environ.update(RAY_worker_niceness="0", RAY_memory_monitor_refresh_ms="0")
import ray
ray._private.services.start_api_server = lambda *_, **__: (None, None)
ray.init = functools.partial(ray.init, resources={"TPU": 0}, num_gpus=0, _node_ip_address="127.0.0.1")
"""


@pytest.mark.parametrize(
    "tuner",
    [
        pytest.param("optuna", marks=pytest.mark.e2e("tuning/with_optuna.py", "optuna")),
        pytest.param("skorch", marks=pytest.mark.e2e("tuning/with_skorch.py")),
        pytest.param("hydra", marks=pytest.mark.e2e("tuning/with_hydra.py", "hydra-joblib-launcher")),
        pytest.param("ray", marks=[pytest.mark.e2e("tuning/with_ray.py"), pytest.mark.measures]),
    ],
)
def test_trials_of_a_tuner_are_replayed_and_share_the_cores(run, folder, tuner):
    if not importlib.util.find_spec(tuner):  # importing it would set variables here
        pytest.skip(f"needs {tuner}")
    name = f"tuning/with_{tuner}.py"
    (folder / name).write_text(OFFLINE_RAY * (tuner == "ray") + read_code(name))
    output = run(COMMANDS[name].replace("accelerate", "accelerate --report report.json"))
    assert 0.85 < parse_last("accuracy", output) <= 1
    assert json.loads((folder / "report.json").read_text())["native_steps"] > 500
    # A trial that is left alone takes all cores.
    assert min(map(int, re.findall(r"threads (\d+):", output))) <= max(cpus.count_allowed_cores() // 2, 1)
