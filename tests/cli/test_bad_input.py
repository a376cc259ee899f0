"""Every mistake ends in one plain message and status 2, before any worker is started."""

import functools
import os

import pytest
import torch

import manyhands as mh
from manyhands.api.runs import run_workers
from manyhands.errors import BadInput


@pytest.fixture(autouse=True)
def no_workers(monkeypatch):
    def team(*_, **__):
        raise AssertionError("a worker was started")

    monkeypatch.setattr(run_workers, "start_worker_group", team)


SMALL = ("train", "--data", "digits")

ERROR_MESSAGES = {
    # arguments: expected part of the message
    ("tran",): "no command named 'tran'. Did you mean 'train'?",
    ("predict", "--compute", "guess"): "no source of the computing time named 'guess'",
    ("search", "--workers", "1,0"): "workers=0: it is a whole number from 1.",
    ("search", "--compress", "top_c"): "Did you mean 'top_k'?",
    ("search", "--mesh", "tensor"): "the form is axis=extent",
    ("search", "--batch-per-worker", "5"): "Use --batch-size.",
    ("search", "--cluster", "dgx_h100", "--measure", "3"): "plans are run on this machine",
    ("search", "--data", "digits", "--limit", "3"): "this search has",
    ("search", "--data", "digits", "--study", "nowhere"): "nowhere holds no rows.sqlite",
    ("search", "--time-limit", "0"): "the time for a search is a positive number",
    ("search", "--target", "0.97"): "the form is figure=number",
    ("search", "--target", "accuracy=97"): "an accuracy is above 0 and at most 1",
    ("search", "--data", "digits", "--target", "acuracy=0.9"): "Did you mean 'accuracy'?",
    (): "no command was given. The commands are accelerate, advise",
    ("--foo",): "no option of manyhands named '--foo'",
    ("train", "--modle", "cnn"): "Did you mean '--model'?",
    ("train", "--modle=cnn"): "named '--modle'. Did you mean '--model'?",
    ("train", "--work", "2"): "Did you mean '--workers'?",  # no abbreviations
    ("verify", "--workrs", "2"): "Did you mean '--workers'?",
    ("train", "cnn"): "train does not take the argument 'cnn'",
    ("predict", "train.py"): "manyhands advise train.py",
    ("train", "--model"): "--model: expected one argument",
    ("report",): "required: DIR",
    ("list", "modles"): "Did you mean 'models'?",
    ("study", "quik"): "Did you mean 'quick'?",
    ("study", "missing.toml"): "missing.toml",
    ("report", "nowhere"): "nowhere",
    ("train", "--workers", "two"): "--workers: 'two' is not an integer",
    ("train", "--lr", "nan"): "--lr: 'nan' is not a finite number",
    ("train", "--lr", "fast"): "--lr: 'fast' is not a number",
    ("train", "--steps", "3", "--epochs", "1"): "--epochs: not allowed with argument --steps",
    ("train", "--batch-size", "3", "--batch-per-worker", "1"): "not allowed with argument --batch-size",
    (*SMALL, "--model", "cn"): "Did you mean 'cnn'?",
    (*SMALL, "--model", "perceptron(hiden=3)"): "Did you mean 'hidden'?",
    (*SMALL, "--model", "perceptron(hidden=-3)"): "hidden=-3",
    (*SMALL, "--model", "perceptron(hidden=__import__('os'))"): "must be an integer",
    (*SMALL, "--model", "perceptron(hidden="): "cannot be read",
    (*SMALL, "--model", "no_such_module:build"): "there is no module 'no_such_module'",
    ("train", "--data", "mnits"): "Did you mean 'mnist'?",
    ("train", "--data", "digits(limit=0)"): "limit",
    ("train", "--data-dir", "no/such/folder"): "the data folder no/such/folder does not exist",
    (*SMALL, "--strategy", "synchronus"): "Did you mean 'synchronous'?",
    (*SMALL, "--strategy", "synchronous(updat='sharded')"): "Did you mean 'update'?",
    (*SMALL, "--strategy", "synchronous(update='sharp')"): "it must be auto, sharded or replicated",
    (*SMALL, "--loss", "cross_entrpy"): "Did you mean 'cross_entropy'?",
    (*SMALL, "--optimizer", "adm"): "Did you mean 'adam'?",
    (*SMALL, "--optimizer", "sgd(lr=0.1, momentun=0.9)"): "Did you mean 'momentum'?",
    (*SMALL, "--lr", "-1"): "Invalid learning rate",
    (*SMALL, "--schedule", "cosin"): "Did you mean 'cosine'?",
    (*SMALL, "--transport", "shred"): "Did you mean 'shared'?",
    (*SMALL, "--transport", "simulated"): "runs in virtual time and cannot train",
    (*SMALL, "--transport", "single", "--workers", "2"): "single has only one worker",
    (*SMALL, "--device", "cdua"): "Did you mean 'cuda'?",
    (*SMALL, "--buffers", "mean"): "average, rank0, local",
    (*SMALL, "--precision", "float16"): "float32, bfloat16",
    (*SMALL, "--allocator", "jemalloc"): "tuned, plain",
    (*SMALL, "--shard", "4"): "shard=4",
    (*SMALL, "--compress", "auto", "--strategy", "synchronous(compress=int8)"): "they contradict each other",
    (*SMALL, "--compress", "top_k", "--strategy", "local(switch=3)"): "use warmup= instead of switch=",
    (*SMALL, "--compress", "strom(threshold=-1.0)"): "it must be above 0",
    (*SMALL, "--compress", "storm"): "Did you mean 'strom'?",
    (
        *SMALL,
        "--compress",
        "top_k",
        "--strategy",
        "push_sum",
    ): "a worker sends away a share of its parameters",
    (*SMALL, "--mesh", "data=3", "--workers", "2"): "mesh(data=3) needs 3 ranks; there are 2",
    (*SMALL, "--mesh", "data=1,expert=2", "--workers", "2"): "the axes that exist are data",
    (*SMALL, "--mesh", "data:2"): "the form is axis=extent",
    (*SMALL, "--workers", "0"): "workers=0",
    (*SMALL, "--workers", "-2"): "workers=-2",
    (*SMALL, "--batch-size", "0"): "batch_size=0",
    (*SMALL, "--batch-size", "-7"): "batch_size=-7",
    (*SMALL, "--batch-per-worker", "0"): "--batch-per-worker 0",
    (*SMALL, "--epochs", "0"): "epochs=0",
    (*SMALL, "--steps", "-1"): "steps=-1",
    (*SMALL, "--seed", "-1"): "seed=-1",
    (*SMALL, "--clip", "0"): "clip=0.0",
    (*SMALL, "--threads", "-1"): "threads=-1",
    (*SMALL, "--micro-batches", "0"): "micro_batches=0",
    (*SMALL, "--timeout", "0"): "timeout_s=0.0",
    (*SMALL, "--evaluate", "always"): "it is epoch, end, never, or",
    (*SMALL, "--checkpoint", "0"): "checkpoint=0",
    (*SMALL, "--keep", "0"): "keep=0",
    (*SMALL, "--resume"): "resume without out",
    (*SMALL, "--out", "/dev/null/run"): "/dev/null/run cannot be written",
    ("train", "--config", "no_such.toml"): "no_such.toml cannot be read",
    ("calibrate", "--transport", "shard"): "Did you mean 'shared'?",
    ("calibrate", "--transport", "nccl"): "it cannot be measured on processor cores",
    ("calibrate", "--out", "/dev/null/mine.toml"): "cannot be written to /dev/null/mine.toml",
    ("simulate", "--cluser", "wan"): "Did you mean '--cluster'?",
    ("simulate", "--data", "digits", "--cluster", "ethernet_1"): "Did you mean 'ethernet_1g'?",
    ("simulate", "--data", "digits", "--cluster", "no_such.toml"): "no_such.toml: it cannot be read",
    ("simulate", "--data", "digits", "--stragglers", "lognorml"): "Did you mean 'lognormal'?",
    ("simulate", "--data", "digits", "--failures", "failures(mtbf=1)"): "Did you mean 'mtbf_s'?",
    ("simulate", "--data", "digits", "--compute-s", "-1"): "compute_s=-1.0",
    ("simulate", "--data", "digits", "--update-s", "1"): "Give compute_s",
    ("simulate", "--data", "digits", "--transport", "gloo"): "choose a cluster",
    ("simulate", "--data", "digits", "--batch-per-worker", "5"): "--workers 64",
    ("simulate", "--data", "digits", "--evaluate", "end"): "epoch, never, or a number of steps",
    ("simulate", "--data", "digits", "--sizes", "--seconds", "3", "--workers", "2"): "needs a fixed length",
    ("simulate", "--data", "digits", "--workers", "32", "--strategy", "hogwild"): "hogwild on transport=simulated",
    ("simulate", "--data", "digits", "--compute-s", "1", "--trace", "no/t.json", "--steps", "1"): "no/t.json cannot be",
    ("verify", "--transport", "gluu"): "Did you mean 'gloo'?",
    ("verify", "--workers", "0"): "workers=0",
    ("verify", "--strategy", "synch"): "no strategy named 'synch'",
    ("verify", "--optimizer", "sdg"): "Did you mean 'sgd'?",
}


@pytest.mark.parametrize(
    ("typed", "message"), ERROR_MESSAGES.items(), ids=lambda x: " ".join(x) if isinstance(x, tuple) else ""
)
def test_bad_option_gives_one_error_message(run, typed, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    status, out, err = run(*typed)
    lines = [line for line in err.splitlines() if not line.startswith("manyhands: data:")]
    assert status == 2
    assert out == ""
    assert message in err
    assert "Traceback" not in err
    if typed:  # without a command, the help is printed above the message
        assert len(lines) == 1
        assert lines[0].startswith("manyhands: ")


def test_invalid_handwritten_schedule_error_points_at_the_fault(run, tmp_path):
    (tmp_path / "mine.txt").write_text("F0 F1 B0 B1\nB0 F0 F1 B1\n")
    for schedule in ("written(rows='F0 F1 B0 B1 / B0 F0 F1 B1')", f"written(file={str(tmp_path / 'mine.txt')!r})"):
        status, out, err = run(*SMALL, "--mesh", "pipeline=2", "--pipeline", schedule)
        assert (status, out) == (2, "")
        assert err.splitlines()[-2:] == ["rank 0  F0  F1  B0  B1", "rank 1  ⇒B0 F0  F1  B1"]
        assert "Traceback" not in err


def test_all_problems_of_a_plan_are_reported_at_once(run):
    _, _, err = run(*SMALL, "--workers", "2", "--mesh", "data=3", "--micro-batches", "0", "--timeout", "-1")
    assert "mesh(data=3)" in err
    assert "micro_batches=0" in err
    assert "timeout_s=-1.0" in err


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("def build(): return 3", "returned a int; the rule is: a model factory returns a torch.nn.Module"),
        ("import no_such_package", "failed: No module named 'no_such_package'"),
        ("1 / 0", "ZeroDivisionError"),
        ("def other(): return 3", "named 'build'"),
        ("def build(width): return 3", "missing a required argument: 'width'"),
    ],
)
def test_bad_factory_gives_one_error_message(run, module, body, message):
    status, out, err = run(*SMALL, "--model", f"{module(body)}:build")
    assert (status, out) == (2, "")
    assert message in err
    assert "Traceback" not in err


def test_strategy_of_the_wrong_type_is_rejected(run, module):
    status, _, err = run(*SMALL, "--strategy", f"{module('class Mine: pass')}:Mine")
    assert status == 2
    assert "a subclass of manyhands' Strategy" in err


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[task]\nmodle = 'cnn'", "no key in [task] of plan.toml named 'modle'. Did you mean 'model'?"),
        ("[plan]\nworker = 2", "Did you mean 'workers'?"),
        ("[tusk]\nmodel = 'cnn'", "no table in plan.toml named 'tusk'. Did you mean 'task'?"),
        ("task = 3", "task is 3, and must be a table of options, [task]"),
        ("[task", "plan.toml is not TOML"),
        ("[task]\ndata = 'digits'\nbatch_size = 'many'", "batch_size='many'"),
        ("[task]\nmodel = '<Sequential>'", "a live object, which a file cannot store"),
    ],
)
def test_bad_config_file_gives_one_error_message(run, tmp_path, monkeypatch, text, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plan.toml").write_text(text)
    status, out, err = run("train", "--config", "plan.toml")
    assert (status, out) == (2, "")
    assert message in err


def test_a_damaged_data_file_is_found(run, tmp_path):
    for name in (
        "train-images-idx3-ubyte",
        "train-labels-idx1-ubyte",
        "t10k-images-idx3-ubyte",
        "t10k-labels-idx1-ubyte",
    ):
        (tmp_path / name).write_bytes(b"\0\0\x08\x03 cut short")
    status, _, err = run("train", "--data", "mnist", "--data-dir", tmp_path)
    assert status == 2
    assert "train-images-idx3-ubyte" in err


def test_existing_run_folder_is_not_overwritten(run, tmp_path):
    (tmp_path / "checkpoints" / "step-00000005").mkdir(parents=True)
    status, _, err = run(*SMALL, "--out", tmp_path)
    assert status == 2
    assert "--resume" in err


def test_optimizer_instance_is_rejected_with_a_working_alternative():
    live = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.25)
    with pytest.raises(BadInput, match=r"functools\.partial\(torch\.optim\.SGD, lr=0\.25\)"):
        mh.train(mh.Task(data="digits", optimizer=live), mh.Plan(workers=2))


def test_optimizer_factory_is_accepted(monkeypatch):
    recipe = functools.partial(torch.optim.SGD, lr=0.25)
    with pytest.raises(AssertionError, match="a worker was started"):
        mh.train(mh.Task(data="digits", optimizer=recipe), mh.Plan(workers=2))


@pytest.mark.parametrize("rank", [0, 1])
def test_only_rank_0_reports_an_error_common_to_all_ranks(run, monkeypatch, rank):
    for name, value in {"RANK": rank, "WORLD_SIZE": 2, "LOCAL_RANK": rank, "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setitem(os.environ, name, str(value))
    status, out, err = run(*SMALL, "--strategy", "synchronus")
    assert (status, out) == (2, "")
    assert ("synchronous" in err) == (rank == 0)


def test_error_of_a_single_rank_names_the_rank(run, monkeypatch):
    for name, value in {"RANK": 1, "WORLD_SIZE": 2, "LOCAL_RANK": 1, "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setitem(os.environ, name, str(value))
    _, _, err = run("train", "--data-dir", "no/such/folder")
    assert err.startswith("manyhands (rank 1): the data folder no/such/folder does not exist")
