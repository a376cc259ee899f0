"""Hugging Face's Trainer and models on two workers, against the stock Trainer and plain torch."""

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from manyhands._internal.registry import import_object
from manyhands.errors import OutOfStep
from manyhands.scripts.user_loop.join import script_context
from manyhands.testing import run_ranks
from tests.scripts.user_loop.running import assert_all_equal, fresh

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ["transformers", "accelerate"])), reason="needs the extra transformers"
    ),
]

#: In float64; but their language models compute norms and the loss in float32.
TOLERANCE = {"classifier": 1e-12, "causal": 2e-6, "seq2seq": 2e-6}


def job(comm, name, plan, options):
    function = import_object(f"tests.integrations.transformers_jobs:{name}", kind="job")
    with fresh(options.pop("dtype", "float64")), script_context(comm, {"device": "cpu"}):
        return None if plan is None and comm.rank else function(plan, **options)


def on_two(name, plan, folder, **options):
    return run_ranks(job, 2, args=(name, plan, {"folder": str(folder), **options}), timeout_s=200)


def stock(name, folder, **options):
    """Without manyhands, but in a worker's process, so that this one need not import transformers."""
    return on_two(name, None, folder, **options)[0]


@pytest.mark.parametrize(
    ("kind", "plan", "options"),
    [
        pytest.param("causal", {}, {}, marks=pytest.mark.e2e("transformers")),
        ("causal", {}, {"gradient_accumulation_steps": 1, "max_grad_norm": 0.0, "num_train_epochs": 1}),
        ("causal", {}, {"label_smoothing_factor": 0.1, "activation_checkpointing": True}),
        ("causal", {}, {"stream": True, "max_steps": 5}),
        ("causal", {"reduction": "sum"}, {}),
        ("causal", {"shard": 3}, {"load_best_model_at_end": True, "greater_is_better": True}),
        ("classifier", {}, {"sums": True}),
        ("classifier", {}, {"times": 2}),
        ("classifier", {}, {"train_sampling_strategy": "group_by_length"}),
        ("classifier", {}, {"load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 1}),
        ("classifier", {"shard": 2}, {}),
        ("seq2seq", {"shard": 1}, {"predict_with_generate": True, "generation_max_length": 4}),
    ],
    ids=str,
)
@pytest.mark.sampled(count=2)
def test_synchronous_workers_learn_log_and_predict_as_the_stock_trainer(tmp_path, kind, plan, options):
    expected = stock("train", tmp_path / "stock", kind=kind, **options)
    results = on_two("train_without_warnings", plan, tmp_path, kind=kind, **options)
    assert_all_equal(results, expected, TOLERANCE[kind])


@pytest.mark.parametrize(("plan", "options"), [({}, {"bf16": True}), ({"compress": "int8"}, {})], ids=str)
def test_low_precision_workers_stay_near_the_stock_trainer(tmp_path, plan, options):
    expected = stock("train", tmp_path / "stock", dtype="float32", **options)
    results = on_two("train", plan, tmp_path, dtype="float32", **options)
    assert_all_equal([result["log"][-1] for result in results], expected["log"][-1], 2**-7)


def test_only_worker_0_writes(tmp_path):
    on_two("train_in_own_folder", {}, tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["0"]
    assert [path.name for path in tmp_path.glob("0/checkpoint-*")] == ["checkpoint-6"]
    assert (tmp_path / "0/model.safetensors").is_file()
    assert not list(tmp_path.rglob("*.pt*"))


@pytest.mark.parametrize("plan", [{}, {"shard": 3}, {"strategy": "local(every=4)"}], ids=str)
@pytest.mark.sampled
def test_a_resumed_training_continues_bit_for_bit_between_epochs_and_within_one(tmp_path, plan):
    options = {"kind": "classifier", "dropout": 0.2, "save_steps": 1}
    whole = on_two("train", plan, tmp_path, **options)[0]
    for step in (2, 3):
        resumed = on_two("train", plan, tmp_path, resume=f"{tmp_path}/checkpoint-{step}", **options)
        assert_all_equal([result["weights"] for result in resumed], whole["weights"], 0)


def test_a_checkpoint_of_the_stock_trainer_is_resumed(tmp_path):
    options = {"kind": "classifier", "resume": f"{tmp_path}/checkpoint-3"}
    stock("train", tmp_path, kind="classifier")
    assert_all_equal(on_two("train", {}, tmp_path, **options), stock("train", tmp_path, **options))


@pytest.mark.parametrize("strategy", ["diloco(inner=2)", "gossip", "asynchronous"])
def test_relaxed_strategies_evaluate_and_save_synchronized_weights(tmp_path, strategy):
    first, second = on_two("train", {"strategy": strategy}, tmp_path, optim="sgd", learning_rate=0.1)
    losses = {row["step"]: row["eval_loss"] for row in second["log"] if "eval_loss" in row}
    for step in (3, 6):
        saved = stock("saved", tmp_path / f"checkpoint-{step}")
        assert saved["eval_loss"] == losses[step]
    assert losses[3] != losses[6]
    assert_all_equal([first["weights"], second["weights"]], saved["weights"], 0)
    # An untrained model guesses among 20 tokens, and log(20) is 3.
    assert first["log"][0]["loss"] == second["log"][0]["loss"] == pytest.approx(3, abs=0.1)


@pytest.mark.parametrize("plan", [{}, {"shard": 3}], ids=str)
def test_user_loop_trains_generates_and_saves_as_plain_torch(tmp_path, plan):
    results = on_two("own_loop", plan, tmp_path)
    assert_all_equal(results, stock("own_loop", tmp_path / "stock"), TOLERANCE["causal"])
    assert torch.equal(stock("saved", tmp_path)["weights"], results[0]["weights"])
    assert load_file(tmp_path / "model.safetensors").keys() == load_file(tmp_path / "stock/model.safetensors").keys()


@pytest.mark.parametrize(
    ("plan", "options", "advice"),
    [
        ({}, {"auto_find_batch_size": True}, "Set per_device_train_batch_size"),
        ({}, {"per_device_train_batch_size": 1}, "Use 2 or more"),
        ({}, {"optim": "lomo"}, "before gradients are exchanged"),
        ({"shard": 3}, {"kind": "seq2seq", "predict_with_generate": True}, "Use shard=1"),
        ({"micro_batches": 2}, {}, "Use gradient_accumulation_steps"),
        ({}, {"times": 2, "max_steps": 1}, "Call worker.close()"),
        ({"shard": 3}, {"times": 2, "max_steps": 1}, "Start the script again"),
    ],
)
def test_unsupported_settings_are_rejected(tmp_path, plan, options, advice):
    assert all(advice in message for message in on_two("refusal", plan, tmp_path, **options))


TORCHRUN = (
    "-m torch.distributed.run --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:0 --local-addr 127.0.0.1"
)


def started_by(launcher, folder, monkeypatch, *, use_cpu=False):
    script = folder / "train.py"
    script.write_text(
        f"import sys\nsys.path.append({str(Path(__file__).parents[2])!r})\n"
        "from tests.integrations.transformers_jobs import trainer_of\n"
        f"trainer_of({str(folder)!r}, use_cpu={use_cpu}).train()\n"
    )
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("RES_OPTIONS", "attempts:0")  # torch's store would ask a name server about the loopback address
    return subprocess.run([sys.executable, *launcher.split(), script], capture_output=True, text=True, cwd=folder)


def test_a_script_changes_only_its_import(tmp_path, monkeypatch):
    stock("train", tmp_path / "stock", dtype="float32")
    process = started_by("-m manyhands run --workers 2", tmp_path, monkeypatch)
    assert process.returncode == 0, process.stderr
    assert process.stdout.count("train_loss") == 1
    assert "on 2 workers" in process.stderr
    ours, theirs = (load_file(folder / "checkpoint-6/model.safetensors") for folder in (tmp_path, tmp_path / "stock"))
    assert_all_equal([ours], theirs, TOLERANCE["causal"])


def test_ranks_connected_by_accelerate_are_rejected(tmp_path, monkeypatch):
    process = started_by(TORCHRUN, tmp_path, monkeypatch, use_cpu=True)
    assert process.returncode
    assert "Start it with: manyhands run --workers 2" in process.stderr


def test_a_callback_that_stops_one_worker_ends_all_with_the_reason(tmp_path):
    with pytest.raises(OutOfStep, match="worker 0 ends the training, but that of worker 1 begins a step"):
        on_two("stop_alone", {}, tmp_path)
