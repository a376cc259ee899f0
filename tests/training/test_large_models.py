"""Runs in which no process holds the whole model: their results, checkpoints and memory."""

import dataclasses
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_model, save_file

import manyhands as mh
from manyhands.api.train import deferred_model
from manyhands.parallel.interfaces import Block
from manyhands.testing import run_ranks
from manyhands.training.checkpoints import checkpoint, parts
from manyhands.training.checkpoints.parts import PartWriter, TensorPart
from manyhands.training.partitioning import WHOLE_MODEL_NOTE
from tests.training import large_models

ROOT = Path(__file__).parents[2]
SHAPE, CHANNELS_LAST = (4, 6, 3, 2), (0, 2, 3, 1)
BLOCKS = [
    ((0, ((1, 3),)),),
    ((1, ((4, 6), (0, 1))),),
    ((0, ((2, 4),)), (3, ((1, 2),))),
    ((-1, ((5, 100),)),),
    ((1, ()),),
]


@pytest.mark.parametrize("order", [(), CHANNELS_LAST])
@pytest.mark.parametrize("ranges", BLOCKS)
def test_a_part_is_written_where_its_block_puts_it(tmp_path, ranges, order):
    copies = () if ranges[0][0] == -1 else ((0, ((0, 1),)),)
    block = Block(SHAPE, ranges, copies, order=order)
    values, owned = torch.arange(1.0, block.numel + 1), block.owned_numel
    whole, flat = torch.zeros(SHAPE), torch.zeros(SHAPE).view(-1)
    block.put(values, whole)
    flat[block.compute_flat_indices()[7 : min(owned, 40)]] = values[7 : min(owned, 40)]
    for part, expected in ((TensorPart(values, block), whole), (TensorPart(values[7:40], block, 7, True), flat)):
        with (tmp_path / "x").open("w+b") as file:
            file.truncate(8 + expected.nbytes)
            part.write(file, 8)
        assert (tmp_path / "x").read_bytes() == bytes(8) + expected.numpy().tobytes()


def save_columns(comm, folder):
    whole, writer = torch.arange(12.0).view(2, 6), PartWriter(comm)
    block = Block.from_ranges(whole, 1, [(2 * comm.rank, 2 * comm.rank + 2)])
    local = {"w": block.take(whole), "own": torch.tensor(comm.rank)}
    model = writer.add_state_dict(local, {"w": block}, {"w": "w", "tied": "w", "own": "own"})
    ranks, error = writer.add_rank_state({"n": comm.rank, "x": torch.ones(comm.rank)}), ""
    try:
        if comm.rank == 0:
            checkpoint.save(folder, 1, model=model, state={"ranks": ranks}, fill=writer.fill)
    except checkpoint.CheckpointNotWritten as e:
        error = str(e)
    writer.finish()
    return error


@pytest.mark.parametrize("sees_folder", [True, False])
def test_ranks_write_an_ordinary_checkpoint_together(tmp_path, monkeypatch, sees_folder):
    monkeypatch.setattr(parts.os, "access", lambda *_: sees_folder)
    assert run_ranks(save_columns, 3, on="threads", args=[str(tmp_path)]) == [""] * 3
    loaded = checkpoint.load_newest(tmp_path)
    assert torch.equal(loaded.model["w"], torch.arange(12.0).view(2, 6))
    assert loaded.model["tied"] is loaded.model["w"]
    assert loaded.model["own"] == 0
    assert [(own["n"], own["x"].tolist()) for own in loaded.state["ranks"]] == [(0, []), (1, [1]), (2, [1, 1])]


def test_a_failed_write_of_any_rank_leaves_no_checkpoint_and_no_rank_waiting(tmp_path, monkeypatch):
    write = TensorPart.write

    def fail_on_last_rank(part, file, offset_B):
        if part.values.shape == (2,):
            raise OSError(28, "No space left on device")
        write(part, file, offset_B)

    monkeypatch.setattr(TensorPart, "write", fail_on_last_rank)
    assert "No space left" in run_ranks(save_columns, 3, on="threads", args=[str(tmp_path)])[0]
    assert not os.listdir(tmp_path)
    (tmp_path / "file").touch()
    assert "was not written" in run_ranks(save_columns, 3, on="threads", args=[str(tmp_path / "file")])[0]


# -- whole runs, of a small model that counts as large -----------------------------------------------------------------

PLANS = {
    "shard": mh.Plan(workers=2, shard=3, transport="gloo", threads=1),
    "shared shard": mh.Plan(workers=2, shard=3, transport="shared", threads=1),
    "tensor": mh.Plan(mesh="tensor=2", transport="shared", threads=1),
    "pipeline": mh.Plan(mesh="pipeline=2", transport="shared", threads=1),
    "hybrid": mh.Plan(mesh="data=2,tensor=2", transport="shared", threads=1),
    "one": mh.Plan(workers=1, engine="eager", threads=1),
}
TASK = mh.Task(
    model="tests.training.large_models:small",
    data="tests.training.large_models:small_data",
    optimizer="adam(lr=0.01)",
    steps=5,
    batch_size=8,
    ema=0.5,
)


def train(plan, *, in_parts=True, out=None, resume=False, **changes):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deferred_model, "LARGE_MODEL_B", 2**16 if in_parts else 2**40)
        task = dataclasses.replace(TASK, **changes)
        best = {} if out is None else {"keep_best": "test_loss"}
        return mh.train(task, PLANS[plan], out=out, resume=resume, progress=False, log="none", **best)


def is_mapped(result):
    """Return whether the result's parameters lie in a file, as they do only after a run in parts."""
    return not next(result.model.parameters()).untyped_storage().resizable()


def assert_same(a, b, tolerance=0.0):
    torch.testing.assert_close(dict(a), dict(b), rtol=tolerance, atol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("plan", [name for name in PLANS if name != "one"])
@pytest.mark.sampled(count=2)
def test_a_run_in_parts_and_its_resume_equal_a_run_that_gathers(tmp_path, plan):
    whole = train(plan, in_parts=False, out=tmp_path / "whole", model=f"{TASK.model}(dropout=0.1)")
    train(plan, out=tmp_path / "parts", steps=2, model=f"{TASK.model}(dropout=0.1)")
    result = train(plan, out=tmp_path / "parts", resume=True, model=f"{TASK.model}(dropout=0.1)")
    assert is_mapped(result), result.notes
    assert_same(result.model.state_dict(), whole.model.state_dict())
    assert_same(result.state, whole.state)
    assert_same(result.ema, whole.ema)
    assert result.best == whole.best
    written, gathered = (checkpoint.load_newest(tmp_path / name / "checkpoints") for name in ("parts", "whole"))
    for file in ("model.safetensors", "ema.safetensors"):
        assert (written.path / file).read_bytes() == (gathered.path / file).read_bytes()
    assert_same(*({(p, key): x for p, key, x in c.state["optimizer"]} for c in (written, gathered)))
    load_model(large_models.small(), tmp_path / "parts/best/model.safetensors")
    assert all(path.name.startswith("step-") for path in written.path.parent.iterdir())
    result.model(torch.ones(2, 16).double()).sum().backward()
    torch.optim.SGD(result.model.parameters(), lr=1).step()
    assert_same(result.state, whole.state)


@pytest.mark.slow
def test_a_run_in_parts_resumes_on_other_meshes_and_on_one_worker(tmp_path):
    for steps, plan in enumerate(["one", "tensor", "shard", "pipeline", "one"], 1):
        result = train(plan, out=tmp_path, resume=steps > 1, steps=steps)
    expected = train("one")
    assert_same(result.state, expected.state, 1e-9)  # Adam amplifies the rounding of other summation orders
    assert_same(result.ema, expected.ema, 1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "changes", "reason"),
    [
        ("tensor", {"model": "tests.training.large_models:transposed"}, "its initialization calls t_"),
        ("shard", {"optimizer": "adagrad(lr=0.01)"}, "the optimizer creates its state"),
    ],
)
def test_a_run_falls_back_to_the_whole_model_with_a_note(plan, changes, reason):
    result = train(plan, **changes)
    assert any(note.startswith(WHOLE_MODEL_NOTE + reason) for note in result.notes)
    assert_same(result.state, train("one", **changes).state, 1e-9)


@pytest.mark.slow
def test_workers_whose_factories_draw_other_values_start_from_rank_zero():
    result = train("tensor", model="tests.training.large_models:unseeded", optimizer="sgd(lr=0)")
    assert result.state["1.weight"].unique().numel() == 1
    assert torch.equal(result.model[1].weight, result.state["1.weight"])


@pytest.mark.slow
@pytest.mark.parametrize("plan", ["tensor", "pipeline"])
@pytest.mark.sampled
def test_a_published_model_is_read_by_slices_and_its_result_loads_with_from_pretrained(tmp_path, plan):
    transformers = pytest.importorskip("transformers")
    transformers.logging.disable_progress_bar()  # it would leave a thread
    sizes = {"vocab_size": 256, "hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=4, num_key_value_heads=2, tie_word_embeddings=True)
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(tmp_path / "published", max_shard_size="200KB")
    task = {"model": f"hf:{tmp_path / 'published'}", "data": "tests.training.large_models:texts", "loss": None}
    task |= {"optimizer": "sgd(lr=0.1, momentum=0.9)", "steps": 2, "ema": None}
    result = train(plan, **task)
    assert is_mapped(result), result.notes
    result.model.save_pretrained(tmp_path / "tuned")
    tuned = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "tuned")
    assert_same(tuned.state_dict(), train("one", **task).state, 1e-5)


# -- memory ------------------------------------------------------------------------------------------------------------

BLOCKS_OF_LARGE = 32
MODEL_B = BLOCKS_OF_LARGE * 4 * large_models.WIDTH**2 * 4
#: A quarter of parameters, gradients and momentum.
SHARE_B = 3 * MODEL_B // 4


def run_script(folder, plan, options, limit_B=0):
    """Return the completed process of `large_models.main`, and the peaks that it has printed."""
    module = large_models.__name__
    command = [sys.executable, "-m", module, str(folder), plan, f"{module}:pretrained({options})", str(limit_B)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False, cwd=ROOT)
    return done, [json.loads(line) for line in done.stdout.splitlines()]


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts mapped memory in RLIMIT_DATA")
@pytest.mark.parametrize("plan", large_models.FOUR_WORKERS)
@pytest.mark.sampled
def test_four_workers_fine_tune_save_and_resume_under_a_limit_that_the_model_exceeds(tmp_path, plan):
    for i in range(1, BLOCKS_OF_LARGE + 1):
        block = large_models.Residual(large_models.WIDTH).state_dict()
        save_file({f"{i}.{name}": x / 4 for name, x in block.items()}, tmp_path / f"{i}.safetensors")
    done, small = run_script(tmp_path / "small", plan, "blocks=8, width=64")
    assert done.returncode == 0, done.stderr
    interpreter_B, limit_B = small[-1]["worker_B"], small[-1]["data_B"] + int(1.3 * SHARE_B)
    assert 1.3 * SHARE_B < MODEL_B
    large = f"blocks={BLOCKS_OF_LARGE}, folder={str(tmp_path)!r}"
    if plan == "shard":
        # The limit includes torch's own data. So its build decides whether the parameters alone exceed it.
        assert "not fit into memory" in run_script(tmp_path / "one", "one", large, limit_B)[0].stderr

    done, peaks = run_script(tmp_path / "run", plan, large, limit_B)
    assert done.returncode == 0, done.stderr
    sys.stdout.write(f"{plan}: the interpreter takes {interpreter_B}, a share {SHARE_B}, and the peaks are {peaks}\n")
    assert len(peaks) == 2
    assert all(peak["worker_B"] <= interpreter_B + 1.3 * SHARE_B for peak in peaks)
    assert peaks[-1]["launcher_B"] < small[-1]["launcher_B"] + MODEL_B / 2
    trained = checkpoint.load_newest(tmp_path / "run/checkpoints", lazy=True)
    change = trained.model[f"{BLOCKS_OF_LARGE}.layers.2.weight"] - block["layers.2.weight"] / 4
    assert trained.step == 2
    assert 0 < change.abs().max() < block["layers.2.weight"].abs().max() / 8
    shutil.rmtree(tmp_path)
