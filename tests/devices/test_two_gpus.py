"""Every strategy and partitioning on two GPUs, with workers that `train` starts."""

from unittest.mock import patch

import pytest
from safetensors.torch import load_file, save_file

import manyhands as mh
from manyhands.planning.prediction.search import race
from tests.devices.runs import (
    assert_same_model,
    assert_same_state,
    cases_by_machine,
    make_task,
    normed,
    train,
    train_and_resume,
    wide,
)
from tests.devices.test_guarded_steps import assert_fails_as_on_the_cpu, loader
from tests.devices.test_ranks import as_launched, on_ranks

GPUS_NEEDED = 2

TENSOR, PIPELINE, ADAM = {"mesh": "tensor=2"}, {"mesh": "pipeline=2", "micro_batches": 2}, {"optimizer": "adam"}
RATINGS = {"model": "factorisation", "data": "ratings", "loss": "squared_error"}
#: These learn what one worker learns.
EXACT = {
    "synchronous": {"batch_size": 33, "ema": 0.9, "metrics": ["f1"]},
    "empty share": {"batch_size": 1},
    "buckets": {"model": wide, "batch_size": 33, "loss": "cross_entropy(ignore_index=3)", "clip": 0.1},
    "synchronous, gloo": {"transport": "gloo", "batch_size": 33},
    "shard=1": {"shard": 1, "clip": 0.1, **ADAM},
    "shard=2": {"shard": 2},
    "shard=3": {"shard": 3, "clip": 0.1, **ADAM},
    "tensor": {**TENSOR, "clip": 0.1, **ADAM},
    "rotate": {**TENSOR, "tensor": "rotate"},
    "spatial": {**TENSOR, "tensor": "spatial", "model": "cnn"},
    "one_weird_trick": {"tensor": "one_weird_trick", "model": "cnn"},
    "gpipe": {**PIPELINE, "pipeline": "gpipe", "recompute": True, "clip": 0.1, **ADAM},
    **{name: {**PIPELINE, "pipeline": name} for name in ("one_f_one_b", "interleaved", "zero_bubble")},
    "replica_average, gloo": {"strategy": "replica_average", "transport": "gloo"},
    "slice_update": {"strategy": "slice_update"},
}
OVER_NCCL = ("gossip", "push_sum", "diloco(inner=2)", "elastic(every=2)", "elastic(every=2, mode='round_robin')")
OVER_NCCL += ("parallel_sgd", "slice_own_batch", "synchronous(aggregate='median')")
OVER_GLOO = ("ssp", "asynchronous", "downpour", "backup_workers")
OTHERS = {
    **{name: {"strategy": name} for name in OVER_NCCL},
    **{name: {"strategy": name, "transport": "gloo"} for name in OVER_GLOO},
    "local": {"strategy": "local(every=2, state='average')", "model": normed, **ADAM},
    "local, tensor": {"strategy": "local(every=2)", "clip": 0.1, **TENSOR},
    "pipedream": {"strategy": "pipedream", "mesh": "pipeline=2"},
    "redundant": {**TENSOR, "tensor": "redundant"},
    "cannon": {"workers": 4, "mesh": "tensor=4", "tensor": "cannon", "transport": "gloo"},
    "krum": {"workers": 5, "strategy": "synchronous(aggregate='krum')", "transport": "gloo"},
    "sparse table": RATINGS,
    "sparse table, served": {**RATINGS, "strategy": "downpour", "transport": "gloo"},
    "float16": {"precision": "float16", **ADAM},
    "batch norm, three samples": {"model": normed, "batch_size": 3},
    "batch norm": {"model": normed, "precision": "bfloat16"},
}
#: Starting workers takes most of a case's time, so on the fakes the other cases share the workers of a launcher.
WITH_OWN_WORKERS = "synchronous", "gpipe", "downpour", "cannon", "krum"


def train_alone(case, steps):
    task = {name: value for name, value in EXACT[case].items() if name not in vars(mh.Plan())}
    return train(device="cpu", steps=steps, **task)


@pytest.mark.wide
@cases_by_machine(EXACT | OTHERS, on_stand_in=WITH_OWN_WORKERS, quick={"synchronous"})
def test_a_run_trains_evaluates_saves_and_resumes(gpus, case, tmp_path):
    options = (EXACT | OTHERS)[case]
    result = train_and_resume(tmp_path, **{"workers": 2} | options)
    assert result.summary.transport == options.get("transport", "nccl")
    if case in EXACT:
        assert_same_model(result, train_alone(case, 4), gpus)


def all_cases(member, folder, names):
    as_launched(member, folder)
    for number, name in enumerate(names):
        plan = (EXACT | OTHERS)[name] | {"workers": None}
        train(f"{folder}/{number}", steps=1, **plan)
        result = train(f"{folder}/{number}", resume=True, **plan)
        if summary := result.summary:
            assert (summary.device, summary.steps, summary.transport) == ("cuda", 2, plan.get("transport", "nccl")), (
                name
            )
            state = {key: x.contiguous() for key, x in result.model.state_dict().items()}
            save_file(state, f"{folder}/{number}.safetensors")


@pytest.mark.slow
@pytest.mark.parametrize("part", range(8))
@pytest.mark.sampled(count=3)
def test_every_case_of_two_ranks_runs_under_a_launcher(gpus, part, tmp_path):
    names = [name for name, case in (EXACT | OTHERS).items() if "workers" not in case][part::8]
    on_ranks(all_cases, tmp_path, names)
    for number, name in enumerate(names):
        if name in EXACT:
            assert_same_state(load_file(f"{tmp_path}/{number}.safetensors"), train_alone(name, 2), gpus)


@pytest.mark.slow
@pytest.mark.parametrize(("mesh", "compute"), [("data=2", None), ("pipeline=2", "measured")])
def test_predict_measures_a_step(gpus, mesh, compute):
    assert mh.predict(make_task(), mh.Plan(mesh=mesh), compute=compute, fresh=True).summary.step_s.median > 0


@pytest.mark.slow
@pytest.mark.parametrize("nonfinite", ["stop", "skip"])
def test_one_workers_loss_that_is_not_finite_ends_as_on_the_cpu(gpus, nonfinite, tmp_path):
    assert_fails_as_on_the_cpu(tmp_path, workers=2, data=loader(2), nonfinite=nonfinite)


@pytest.mark.wide
def test_search_runs_plans_on_one_and_two_gpus_with_each_engine(gpus):
    lists = {"strategies": ["synchronous"], "compressors": ["none"], "meshes": ["data"], "micro_batches": [1]}
    with patch.object(race, "choose_next_round", lambda *_: []):
        ranking = mh.search(make_task(), workers=[1, 2], threads=[1], **lists)
    ran = {(row.plan.workers, row.plan.device, row.plan.engine) for row in ranking.ranked if row.timed}
    assert ran == {(workers, "cuda", engine) for workers in (1, 2) for engine in ("eager", "graph")}, ranking.refused


@pytest.mark.slow
def test_search_ranks_plans(gpus):
    ranking = mh.search(
        make_task(),
        workers=[1, 2, 4],
        strategies=["synchronous"],
        compressors=["none"],
        threads=[1],
        meshes=["data=1", "data=2", "data=4"],
    )
    assert {row.plan.workers: row.plan.device for row in ranking.ranked} == {1: "cuda", 2: "cuda", 4: "cpu"}
