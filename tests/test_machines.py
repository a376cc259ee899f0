"""Defaults change the time from machine to machine, and not what is learned."""

import functools
import json
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands._internal.host import cpus, system
from manyhands._internal.timing import use_torch_threads
from manyhands.api.plans.resolve_plan import PlanResolver, resolve_for_machine
from manyhands.cli import main, options
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.arguments.settings import get_given_options
from manyhands.cli.hosts.job import build_job
from manyhands.engine.kernels.bindings import kernels, library
from manyhands.launch.hosts.checks import spread_workers
from manyhands.planning.prediction.search.findings import SearchState
from manyhands.research.studies import presets
from manyhands.research.studies.grid import FactorGrid, Study
from manyhands.research.studies.runner.resolved_cells import resolve_cell
from manyhands.scripts.run.plan import decide_plan
from manyhands.scripts.run.source import ScriptSource
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.training.machine_facts import collect_machine_environment
from tests.machines import CORES, GB, MACHINES, on_each_machine, use_machine
from tests.test_ci import list_readme_commands
from tests.test_documentation import FILES_PAGE, blocks, commands
from tests.training.test_sample_mixing import Call, X, Y, normalize

ALONE = [(1, cores) for cores in CORES]
TWO = [(2, max(1, cores // 2)) for cores in CORES]
UP_TO_TWO = [(1, 1), *TWO[1:]]
UP_TO_FOUR = [(1, 1), (4, 1), (3, 2), (4, 4), (4, 32), (2, 1), (4, 2)]
NORMALIZED = {"model": "cnn(batch_norm=True)", "data": "digits"}
SCRIPT = """
import sys, torch, manyhands as mh
from torch import nn
worker = mh.join(engine="eager")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).double()
loader = torch.utils.data.DataLoader(torch.randn(64, 4).double(), 16)
model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
for x in loader:
    nn.functional.mse_loss(model(x), x[:, :1]).backward()
    optimizer.step()
    optimizer.zero_grad()
print(model[0].weight.sum().item())
"""


@pytest.fixture(autouse=True)
def on_cpus_in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    Path("train.py").write_text(SCRIPT)
    with use_torch_threads(torch.get_num_threads()):
        yield


def get_layout(plan):
    return plan.workers, plan.threads


def decide(task, plan=None):
    decision = PlanResolver(task, plan or mh.Plan())
    decision.build(None)
    return decision


def decide_command(command):
    """Return the workers and threads of a command before it has a model; with ``--hosts``, each host's ranks."""
    words = shlex.split(command)[1:]
    args = options.parse(words)
    if "hosts" in args:
        return spread_workers([None] * 2, [cpus.count_usable_cores()] * 2, build_job(args, words)[1])
    if args.command == "run":
        return get_layout(resolve_loop_plan(get_given_options(args, *vars(mh.Plan())), collect_machine_environment()))
    return get_layout(resolve_for_machine(*build_task_and_plan(args)[:2]).plan)


COMMANDS = {
    "manyhands run --workers 2 train.py": TWO,
    "manyhands train --model hf:distilbert/distilgpt2 --data notes.txt --mesh pipeline=2": TWO,
    "manyhands predict --hosts a,b --model gpt --data notes.txt": [[1, 1]] * 7,
    "manyhands run --hosts a,b --out runs/first train.py": [[1, 1]] * 7,
    "manyhands run --hosts a,b --strategy local train.py": [[1, 1]] * 7,
    "manyhands train --hosts a,b --strategy asynchronous": [[2, 1]] * 7,  # with a server
    "manyhands run train.py": ALONE,
    "manyhands run --strategy local train.py": TWO,
    "manyhands train": [(1, 1), (4, 1), (6, 1), (4, 4), (4, 32), (2, 1), (4, 2)],
    "manyhands train --batch-size 4096": [(cores, 1) for cores in CORES],
    "manyhands train --batch-size 4096 --threads 4": [(max(1, cores // 4), 4) for cores in CORES],
    "manyhands train --batch-size 8": ALONE,
    "manyhands train --batch-size 8 --shard 3": TWO,
    "manyhands train --batch-per-worker 64": TWO,
    "manyhands train --shares 2,1": TWO,
    "manyhands train --compress top_k": TWO,
    **{f"manyhands train --strategy {name}": TWO for name in ("local", "asynchronous", "hogwild", "gossip", "diloco")},
}


@pytest.mark.parametrize("command", COMMANDS)
def test_the_plan_of_a_command_on_each_machine(command):
    Path("notes.txt").write_text("text")
    assert on_each_machine(lambda: decide_command(command)) == COMMANDS[command]


def test_every_command_of_the_readme_that_has_a_plan_is_checked():
    others = {x.split()[1] for x in list_readme_commands() - COMMANDS.keys() if x.startswith("manyhands ")}
    assert others <= {"accelerate", "study", "search"} | {
        "doctor",
        "watch",
        "advise",
        "check",
        "sweep",
    }  # tested below, or without a plan


@pytest.mark.parametrize(
    ("arguments", "workers"),
    [("", 1), ("workers=3", 3), ("mh.Plan(mesh='tensor=2')", 2), ("'local'", 2), ("shares=[3, 2, 1]", 3)],
)
def test_a_script_gets_the_workers_that_it_names(arguments, workers):
    def count(**options):
        return decide_plan(ScriptSource("train.py"), options).workers

    Path("train.py").write_text(f"mh.join({arguments})\n' '.join('ssp')")
    assert on_each_machine(count) == [workers] * 7
    assert count(workers=5) == 5


@pytest.mark.parametrize(
    ("script", "workers"),
    [
        ("from settings import LARGE as PLAN\nmh.join(PLAN)", 3),
        ("import settings\nsettings.connect()", 3),
        ("from settings import SMALL\nmh.join(SMALL)", 1),
    ],
)
def test_a_script_gets_the_workers_of_the_plan_that_it_imports(script, workers):
    Path("settings.py").write_text("LARGE = mh.Plan(workers=3)\nSMALL = mh.Plan()\ndef connect(): mh.join(LARGE)")
    Path("train.py").write_text(script)
    assert decide_plan(ScriptSource("train.py"), {}).workers == workers


@pytest.mark.slow
def test_a_script_that_names_its_workers_runs_without_options():
    Path("train.py").write_text("import manyhands as mh\nprint(mh.join(workers=2).size)")
    assert subprocess.check_output([sys.executable, "-m", "manyhands", "run", "train.py"], text=True) == "2\n"


def test_a_robust_rule_gets_the_fewest_workers_that_it_needs():
    command = "manyhands train --strategy 'synchronous(aggregate=krum)'"
    assert on_each_machine(lambda: decide_command(command)[0]) == [5] * 7


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(8), Call(normalize)], ids=["layer", "function"])
def test_batch_statistics_get_one_worker_and_too_many_a_warning(layer):
    task = mh.Task(model=nn.Sequential(nn.Linear(8, 8), layer, nn.Linear(8, 3)), data=(X, Y), batch_size=64)
    assert on_each_machine(lambda: get_layout(decide(task).plan)) == ALONE
    with use_machine("16 cores"):
        (note,) = decide(task, mh.Plan(workers=16)).notes
    assert "batch, and each of 16 workers sees only 4 of its 64 samples" in note


def test_a_batch_is_no_larger_than_the_data():
    task = mh.Task(model=nn.Linear(8, 3), data=(X[:32], Y[:32]), batch_size=4096)
    assert on_each_machine(lambda: get_layout(decide(task).plan)) == UP_TO_TWO


@pytest.mark.parametrize(("method", "workers"), [("forkserver", 4), ("spawn", 2)])
def test_workers_and_their_replicas_fit_into_memory(monkeypatch, method, workers):
    monkeypatch.setattr(system, "START_METHOD", method)
    model = nn.Linear(8, int(0.9 * GB) // (8 * 4 * 4), bias=False, device="meta")
    with use_machine("8 GB"):
        decision = PlanResolver(mh.Task(model=model, data=(X.repeat(4, 1), Y.repeat(4)), batch_size=256), mh.Plan())
        assert decision.plan.workers == 8
        decision.build(None, builder=lambda *_, **__: model)
    assert get_layout(decision.plan) == (workers, 8 // workers)


@pytest.mark.skipif(library.load() is None, reason="needs the native library")
def test_accelerate_keeps_to_the_quota_and_one_node_and_gives_unequal_cores_several_tasks():
    def count_threads():
        with use_torch_threads(len(cpus.describe_machine().core_speeds)), mh.accelerate(nn.Linear(2, 2)):
            return kernels.count_threads(), torch.get_num_threads()

    assert on_each_machine(count_threads) == list(zip([1, 4, 32, 16, 64, 2, 8], [1, 4, 14, 16, 128, 2, 8], strict=True))


def build_study():
    with use_torch_threads(len(cpus.describe_machine().core_speeds)):  # torch's default
        return presets.build_default_study(quick=True, task={"data": "digits"})


def test_the_default_study_differs_only_in_the_threads_of_its_baseline():
    plans = on_each_machine(lambda: [resolve_cell(cell).plan for cell in build_study().cells()])
    assert [each[0].threads for each in plans] == [1, 4, 14, 16, 128, 2, 8]
    assert all(each[1:] == plans[0][1:] for each in plans)


def test_a_study_without_workers_looks_at_its_model():
    (cell,) = Study("own", task=NORMALIZED, plan={}, grids=(FactorGrid({"task.seed": (0,)}),)).cells()
    assert on_each_machine(lambda: get_layout(resolve_cell(cell).plan)) == ALONE


@pytest.mark.slow
def test_a_search_tries_only_plans_that_keep_batch_statistics_and_all_workers_busy(monkeypatch):
    def stop(_, plans, __):
        raise LookupError(plans)

    def find_most_parts(task, **lists):
        with pytest.raises(LookupError) as stopped:
            mh.search(mh.Task(**task), plan=mh.Plan(transport="threads"), **lists)
        plans = [resolve_for_machine(mh.Task(), x).plan for x in stopped.value.args[0] if x.mesh is None]
        return max(x.workers for x in plans), max(x.micro_batches for x in plans)

    monkeypatch.setattr(SearchState, "decide", stop)
    assert on_each_machine(lambda: find_most_parts({"data": "digits"})) == [(min(n, 100), 4) for n in CORES]
    assert on_each_machine(lambda: find_most_parts(NORMALIZED)) == [(1, 1)] * 7
    assert find_most_parts(NORMALIZED, workers=[2]) == (2, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("by_command", "machine", "layout"), [(False, "1 core", (4, 1)), (True, "128 on two sockets", (4, 2))]
)
def test_a_run_keeps_its_workers_on_another_machine(by_command, machine, layout):
    train = functools.partial(mh.train, progress=False, log="none", checkpoint="end")
    with use_machine("8 GB"):
        train(mh.Task(data="digits", steps=3), out="run")
    with use_machine(machine):
        if by_command:
            assert main(["train", "--resume", "--out", "run", "--steps", "6"]) == 0
        else:
            train(mh.Task(data="digits", steps=6), out="run", resume=True)
    plan = tomllib.loads(Path("run/plan.toml").read_text())["plan"]
    assert (plan["workers"], plan["threads"]) == layout


@pytest.mark.slow
def test_a_script_with_batch_statistics_learns_the_same_unless_it_is_warned(capfd):
    def run(*words):
        assert main(["run", *words, "train.py"]) == 0
        return capfd.readouterr()

    alone = float(run("--workers", "1").out)
    with use_machine("128 on two sockets"):
        assert float(run().out) == pytest.approx(alone, abs=1e-12)
    warning = "BatchNorm (1) uses the statistics of the batch, and each of 2 workers sees only 8 of its 16 samples"
    command = [sys.executable, "-m", "manyhands", "run", "--workers", "2", "train.py"]
    assert warning in subprocess.run(command, capture_output=True, text=True, check=True).stderr


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("data", ["customers.csv", "photos", "chats.jsonl"])
@pytest.mark.sampled
def test_the_manuals_commands_learn_the_same_on_each_machine(data, tmp_path, monkeypatch, capfd):
    pytest.importorskip("peft")
    pytest.importorskip("timm")
    from tests.api.trained import files

    monkeypatch.setattr("tqdm.tqdm.monitor_interval", 0)
    monkeypatch.setattr("manyhands.api.tasks.held_out.MAX_TINY_PRODUCTS", 0)  # a tiny table gets one worker anywhere
    chats = [[{"role": "user", "content": x["prompt"]}, {"role": "assistant", "content": "w20"}] for x in files.PAIRS]
    files.write_csv(Path("customers.csv"), ["tenure", "Churn"], [(i % 50, "AB"[i % 50 < 20]) for i in range(80)])
    files.write_jsonl(Path("chats.jsonl"), [{"messages": messages} for messages in chats])
    files.write_photos(Path("photos"))
    small = {
        "timm:resnet18.a1_in1k": ["timm:test_resnet(pretrained=False)", "--steps", "4"],
        "hf:HuggingFaceTB/SmolLM2-135M-Instruct": [files.publish(tmp_path / "decoder", "llama")],
    }
    lines = [line for block in blocks(FILES_PAGE) if block.language == "sh" for line in commands(block)]
    command = next(line for line in lines if f"--data {data}" in line).partition(" --out")[0]
    words = [new for word in shlex.split(command)[1:] for new in small.get(word, [word])]

    def train():
        out = Path(f"run-{cpus.count_usable_cores()}")
        assert main([*words, "--json", "--evaluate=end", "--checkpoint=end", "--log=none", f"--out={out}"]) == 0
        return json.loads(capfd.readouterr().out) | tomllib.loads((out / "plan.toml").read_text())["plan"]

    runs = on_each_machine(train)
    assert [(x["workers"], x["threads"]) for x in runs] == (UP_TO_FOUR if data == "customers.csv" else ALONE)
    # Only rounding differs, which Adam amplifies where a gradient is near zero.
    assert [x["train_loss"] for x in runs] == pytest.approx([runs[0]["train_loss"]] * len(MACHINES), rel=1e-2)
