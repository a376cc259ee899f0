"""Chunks of logits, micro-batches and checkpointing leave what a language model learns, and follow its memory."""

import pytest
import torch

import manyhands as mh
from manyhands._internal.host import cpus, process_memory
from manyhands.api.plans import model_size, pass_size
from manyhands.api.tasks import user_objects
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput, InvalidPlan
from manyhands.tasks.models import labeled_logits
from tests.api.trained import files
from tests.api.trained.files import LABELS, PAIRS, TEXTS, publish, train, write_csv, write_jsonl

SETTINGS = {"optimizer": "sgd(lr=0.1)", "batch_size": 8, "steps": 2}


@pytest.fixture
def job(tmp_path):
    return {"model": publish(tmp_path / "model", "llama"), "data": write_jsonl(tmp_path / "a.jsonl", PAIRS), **SETTINGS}


@pytest.fixture
def shapes():
    """The shapes of the tokens that a model gets, and the rows of its logits, in training and in evaluation."""
    seen = {(kind, mode): [] for kind in ("tokens", "logits") for mode in ("train", "eval")}

    def watch(module, inputs, output):
        mode = "train" if module.training else "eval"
        if isinstance(module, torch.nn.Embedding) and type(output) is torch.Tensor:
            seen["tokens", mode].append(inputs[0].shape)
        elif getattr(module, "out_features", 0) == 64 and type(output) is torch.Tensor:
            seen["logits", mode].append(output.numel() // 64)

    with torch.nn.modules.module.register_module_forward_hook(watch):
        yield seen


def use_chunks(monkeypatch):
    monkeypatch.setattr(labeled_logits, "CHUNK_B", 1)
    monkeypatch.setattr(labeled_logits, "MIN_CHUNK_ROWS", 5)


def limit_memory(monkeypatch, *, free_B):
    """Leave a worker so much for activations, as far as the choice is concerned."""
    taken_B = 10**6
    monkeypatch.setattr(process_memory, "get_resident_B", lambda: taken_B)
    machine = cpus.describe_machine()._replace(memory_B=int(taken_B + free_B))
    monkeypatch.setattr(cpus, "describe_machine", lambda pid=0: machine)
    monkeypatch.setattr(pass_size, "USABLE_SHARE", 1)
    monkeypatch.setattr(pass_size, "HEAP_FACTOR", 1)


def assert_same_result(first, second):
    torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=2e-6)
    for name in ("train_loss", "test_loss"):
        assert first.history[-1][name] == pytest.approx(second.history[-1][name], rel=1e-5)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("llama", {}),
        pytest.param("gemma", {"loss": "cross_entropy(label_smoothing=0.2)"}, marks=pytest.mark.slow),
        pytest.param("phi", {}, marks=pytest.mark.slow),
        pytest.param("llama", {"lora": 2}, marks=pytest.mark.slow),
    ],
)
def test_logits_in_chunks_train_as_whole_ones(kind, options, job, tmp_path, monkeypatch, shapes):
    job |= {"model": publish(tmp_path / kind, kind), **options}
    whole = train(None, **job)
    assert max(shapes["logits", "train"]) > 15
    shapes["logits", "train"].clear()
    use_chunks(monkeypatch)
    assert_same_result(train(None, **job), whole)
    assert max(shapes["logits", "train"]) <= 5


@pytest.mark.slow
def test_a_model_that_scales_its_logits_keeps_them_whole(job, tmp_path, monkeypatch):
    monkeypatch.setitem(files.DECODERS, "cohere", files.ROTARY)
    job |= {"model": publish(tmp_path / "cohere", "cohere")}
    whole = train(None, **job)
    use_chunks(monkeypatch)
    assert_same_result(train(None, **job), whole)


def test_micro_batches_drop_their_padding_and_limit_the_evaluation(job, shapes):
    whole = train(None, **job)
    for seen in shapes.values():
        seen.clear()
    assert_same_result(train(None, {"workers": 1, "micro_batches": 8}, **job), whole)
    assert {rows for mode in ("train", "eval") for rows, _ in shapes["tokens", mode]} == {1}
    assert len({length for _, length in shapes["tokens", "train"]}) > 2


@pytest.mark.parametrize("engine", ["eager", pytest.param("native", marks=pytest.mark.slow)])
def test_recomputed_layers_train_alike_with_dropout(engine, job, tmp_path):
    job |= {"model": publish(tmp_path / "gpt2", "gpt2")}
    result = train(None, {"workers": 1, "recompute": True, "engine": engine}, **job)
    assert_same_result(result, train(None, **job))
    calls = []
    with torch.nn.modules.module.register_module_forward_pre_hook(lambda module, _: calls.append(type(module))):
        train(None, {"workers": 1, "recompute": True}, **job | {"steps": 1})
        recomputed = calls.count(type(result.model.transformer.h[0].mlp))
        calls.clear()
        train(None, **job | {"steps": 1})
    assert recomputed == calls.count(type(result.model.transformer.h[0].mlp)) + 2


def test_only_a_model_of_transformers_is_recomputed_without_a_pipeline():
    with pytest.raises(InvalidPlan, match="a pipeline axis, or an hf: model that is not partitioned"):
        train(None, {"workers": 1, "recompute": True}, data="digits", steps=1)


def test_a_small_job_is_left_as_it_is(job):
    plan = train(None, **job).plan
    assert (plan.micro_batches, plan.recompute) == (1, False)


@pytest.mark.wide
def test_large_passes_are_divided_on_any_machine_and_a_resumed_run_keeps_that(job, tmp_path, monkeypatch):
    whole = train(None, **job)
    with monkeypatch.context() as patch:
        patch.setattr(pass_size, "MAX_PASS_B", 70_000)
        first = train(tmp_path / "run", **job | {"steps": 1})
    assert first.plan.micro_batches > 1
    assert any("so that activations take" in note for note in first.notes)
    resumed = train(tmp_path / "run", resume=True, **job)
    assert (resumed.plan.micro_batches, resumed.plan.recompute) == (first.plan.micro_batches, False)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=2e-6)


@pytest.mark.slow
def test_a_job_gets_what_its_memory_allows_or_is_refused_with_what_would_fit(job, tmp_path, monkeypatch):
    job |= {"model": publish(tmp_path / "deep", "llama", num_hidden_layers=8), "lora": 1}
    whole = train(None, **job)
    limit_memory(monkeypatch, free_B=60_000)
    fitted = train(None, **job)
    assert (fitted.plan.micro_batches, fitted.plan.recompute) in {(4, True), (8, True)}
    assert_same_result(fitted, whole)
    with pytest.raises(BadInput, match=r"does not fit into memory.* What would fit: --micro-batches \d --recompute"):
        train(tmp_path / "run", {"workers": 1, "micro_batches": 1}, **job)
    limit_memory(monkeypatch, free_B=10_000)
    with pytest.raises(BadInput, match="Not even single samples fit"):
        train(tmp_path / "run", **job)
    assert not (tmp_path / "run").exists()


def compare_samples(outputs, target):
    return torch.nn.functional.cross_entropy(outputs - outputs.mean(0), target)


@pytest.mark.slow
def test_a_loss_of_the_users_keeps_its_whole_batch(tmp_path, monkeypatch):
    monkeypatch.setattr(pass_size, "MAX_PASS_B", 1)
    data = write_csv(tmp_path / "a.csv", ["text", "label"], zip(TEXTS, LABELS, strict=True))
    job = {"model": publish(tmp_path / "bert", "bert"), "data": data, **SETTINGS}
    assert train(None, **job).plan.micro_batches == 8
    assert train(None, **job, loss=compare_samples).plan.micro_batches == 1


@pytest.mark.slow
def test_the_predicted_memory_follows_the_passes(job, tmp_path):
    task = mh.Task(**job | {"model": publish(tmp_path / "deep", "llama", num_hidden_layers=8), "lora": 1})
    whole, divided, recomputed = (
        mh.predict(task, mh.Plan(workers=1, engine="eager", **fields), compute="roofline").memory.largest.activations_B
        for fields in ({}, {"micro_batches": 4}, {"recompute": True})
    )
    assert 3 < whole / divided < 4.5
    assert recomputed < whole / 3


@pytest.mark.slow
@pytest.mark.skipif(library.load() is None, reason="there is no native library")
def test_only_a_long_run_of_a_large_model_is_native(job, monkeypatch):
    monkeypatch.setattr(user_objects, "DRY_RUN_FROM_B", 1)
    monkeypatch.setattr(library, "has_faster_products", lambda: True)
    monkeypatch.setattr(model_size, "MIN_RECORDED_PASSES", 4)
    engines = [train(None, {"workers": 1, "engine": "auto", "micro_batches": n}, **job).plan.engine for n in (1, 2)]
    assert engines == ["eager", "native"]


@pytest.mark.slow
@pytest.mark.skipif(library.load() is None, reason="there is no native library")
@pytest.mark.parametrize(("is_faster", "engine"), [(True, "native"), (False, "eager")])
def test_small_shards_are_native_only_with_faster_products(is_faster, engine, monkeypatch):
    monkeypatch.setattr(library, "has_faster_products", lambda: is_faster)
    assert train(None, {"mesh": "tensor=2", "engine": "auto"}, data="digits", steps=1).plan.engine == engine


def test_the_launcher_gets_the_weights_of_a_worker_in_its_own_process(job):
    """Its copy is released before the worker starts, and offered again when that has built its own."""
    alone = mh.train(mh.Task(**job), mh.Plan(workers=1, engine="eager"), progress=False)
    torch.testing.assert_close(alone.model.state_dict(), train(None, **job).model.state_dict())
