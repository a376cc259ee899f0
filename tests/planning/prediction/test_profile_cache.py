"""A cached profile gives the prediction that a fresh one gives, whatever was asked before."""

import dataclasses
import itertools
import json

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands import api
from manyhands.errors import BadInput
from manyhands.planning.cluster import Quantity, load, write
from manyhands.planning.cluster.measured import Measurements
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.memory import process
from manyhands.planning.prediction.memory.footprint import predict_memory
from manyhands.planning.prediction.profiles import cache, measured_step
from manyhands.planning.prediction.profiles.cache import fingerprint_data
from manyhands.research.studies.runner.simulated_cells import load_cluster
from manyhands.tasks.data import load as load_data

TASK = mh.Task(model="perceptron(hidden=64)", data="digits", batch_size=64, steps=20)


def make_cluster(speed):
    """Nodes of one core, with a link of 10 ms and 1 MB/s made ``speed`` times as fast."""
    base = load("ethernet_1g")
    link = dataclasses.replace(
        base.get_link("between"),
        latency=Quantity(1e-2 / speed, "s", "test"),
        bandwidth=Quantity(1e6 * speed, "B/s", "test"),
    )
    node = dataclasses.replace(base.node, devices=Quantity(1, "count", "test"))
    return dataclasses.replace(base, node=node, links={**base.links, "between": link})


def make_record(exchanges=(), **fields):
    rows = torch.tensor([[1e-3, 1e-4, 0.0]] * 4, dtype=torch.float64)
    return {"rows": rows, "samples": 64, "elements": 1.0, "exchanges": exchanges, "actions": [], "hops": []} | fields


def make_key(task=TASK, plan=None, cluster="wan", data=None):
    model, splits = api.build_model_and_data(task, None)
    given = PredictionContext(task, load(cluster), model, splits if data is None else load_data(data), here=False)
    return cache._make_key(given, api.resolve_for_machine(task, plan or mh.Plan(workers=2)).plan)


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setattr("manyhands._internal.cache.get_cache_root", lambda: tmp_path)


def test_cached_equals_fresh_after_another_cluster(monkeypatch):
    exchanges = [["all_reduce", 4000, 2, [0, 1], None, None, False, "cut", 2.0]]
    calls = []
    monkeypatch.setattr(
        measured_step,
        "_measure",
        lambda *a, **_: calls.append(a) or [measured_step.join_records([make_record(exchanges)])],
    )
    plan = mh.Plan(mesh="tensor=2")
    slow = mh.predict(TASK, plan, make_cluster(1), memory=False)
    cache.PROFILES.clear_memory()
    cached = mh.predict(TASK, plan, make_cluster(10), memory=False)
    assert len(calls) == 1
    assert cached.step_s == mh.predict(TASK, plan, make_cluster(10), memory=False, fresh=True).step_s
    # Two all-reduces between two ranks are two messages; the faster link saves nine tenths of each.
    assert slow.step_s - cached.step_s == pytest.approx(
        2 * 0.9 * make_cluster(1).get_link("between").transfer_time_s(4000)
    )
    assert cached.summary.step_parts_s.compute == pytest.approx(1e-3)


def test_exchanges_of_later_pipeline_stages_count():
    exchange = ["all_reduce", 40, 2, [2, 3], None, None, False, "cut", 4.0]
    joined = measured_step.join_records([make_record(), make_record([exchange])])
    assert joined.cut_exchanges == ((cache.decode_operation(exchange[:-1]), 2.0),)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "plan"),
    [
        (TASK.model, {"workers": 2}),
        (TASK.model, {"workers": 2, "shard": 2}),
        (TASK.model, {"workers": 2, "shard": 3}),
        (TASK.model, {"mesh": "tensor=2"}),
        (TASK.model, {"mesh": "data=2,tensor=2"}),
        (TASK.model, {"mesh": "pipeline=2", "pipeline": "gpipe(cut='output')"}),
        (TASK.model, {"mesh": "pipeline=2", "strategy": "pipedream", "pipeline": "pipedream(cut='output')"}),
        ("perceptron(hidden=(32, 32, 32))", {"mesh": "tensor=2,pipeline=2", "pipeline": "gpipe(cut='hidden3')"}),
    ],
    ids=str,
)
def test_a_faster_link_is_faster_for_every_partition(model, plan, monkeypatch):
    monkeypatch.setattr(measured_step, "MEASUREMENT_S", 0.02)
    monkeypatch.setattr(
        measured_step, "can_measure_exchanges", lambda _: False
    )  # the links count, not this machine's transport
    task = dataclasses.replace(TASK, model=model)
    measured = Measurements(when="2026-01-01") if "shard" in plan else None  # sharding needs a calibrated cluster

    def predict_s(speed):
        cluster = dataclasses.replace(make_cluster(speed), measured=measured)
        return mh.predict(task, mh.Plan(threads=1, **plan), cluster, memory=False).step_s

    first_s = predict_s(1)
    cache.PROFILES.clear_memory()
    monkeypatch.setattr(
        measured_step, "_measure", lambda *_, **__: pytest.fail("the cached profile serves every cluster")
    )
    steps_s = [predict_s(speed) for speed in (1, 10, 100)]
    assert steps_s[0] == first_s
    assert all(slower > faster for slower, faster in itertools.pairwise(steps_s))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "scheme", "mesh"),
    [
        ("cnn", "spatial", "tensor=2"),
        ("cnn", "one_weird_trick", "data=2"),
        (TASK.model, "rotate", "tensor=2"),
        (TASK.model, "redundant", "tensor=4"),
        (TASK.model, "cannon", "tensor=4"),
    ],
)
def test_partition_that_sends_messages_is_not_modeled(model, scheme, mesh):
    plan = mh.Plan(mesh=mesh, tensor=scheme, threads=1)
    with pytest.raises(BadInput, match="only collectives are modelled"):
        mh.predict(dataclasses.replace(TASK, model=model), plan, make_cluster(1), memory=False)


def test_the_key_ignores_the_cluster_and_the_length_of_the_run():
    assert make_key() == make_key(dataclasses.replace(TASK, steps=5, seed=3), cluster="dgx_h100")


def test_key_depends_on_the_loaded_data():
    assert len({make_key(), make_key(data="digits(limit=100)"), make_key(data="synthetic(inputs=(1, 28, 28))")}) == 3


@pytest.mark.parametrize("change", [{"ema": 0.9}, {"nonfinite": "skip"}, {"clip": 1.0}, {"batch_size": 8}], ids=str)
def test_key_depends_on_options_that_change_a_step(change):
    assert make_key() != make_key(dataclasses.replace(TASK, **change))


def test_key_depends_on_the_machine(monkeypatch):
    before = make_key()
    monkeypatch.setattr(cache, "describe_machine", lambda: {"processor": "another"})
    assert make_key() != before


def test_key_depends_on_the_content_of_a_schedule_file(tmp_path):
    file, keys = tmp_path / "schedule.txt", set()
    for rows in ("F0 F1 B0 B1\nF0 B0 F1 B1", "F0 F1 B0 B1\nF0 F1 B0 B1"):
        file.write_text(rows)
        keys.add(make_key(plan=mh.Plan(mesh="pipeline=2", pipeline=f"written(file={str(file)!r})")))
    assert len(keys) == 2


def test_the_key_changes_with_a_live_model():
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    task = dataclasses.replace(TASK, model=model)
    keys = [make_key(task), make_key(task)]
    model.append(nn.Linear(10, 10))
    keys.append(make_key(task))
    model[1].requires_grad_(False)
    keys.append(make_key(task))
    assert keys[0] == keys[1]
    assert len(set(keys)) == 3


def test_an_entry_that_includes_a_clusters_cost_is_not_read(tmp_path):
    given = PredictionContext(TASK, load("wan"), *api.build_model_and_data(TASK, None), here=False)
    plan = api.resolve_for_machine(TASK, mh.Plan(workers=2)).plan
    cache.store(given, plan, measured_step.join_records([make_record()]))
    cache.PROFILES.clear_memory()
    assert cache.load(given, plan) is not None
    (file,) = (tmp_path / "profiles").iterdir()
    file.write_text(json.dumps(json.loads(file.read_text()) | {"cut_s": 0.25}))
    assert cache.load(given, plan) is None
    file.write_text("[" * 100_000)
    assert cache.load(given, plan) is None


def test_the_memory_of_data_is_cached_by_what_was_loaded(monkeypatch):
    names = []
    monkeypatch.setattr(process, "_load_or_measure", lambda _, name, *args, **kwargs: names.append(name))
    for result in ("digits", "synthetic", "digits"):
        process.get_dataset_memory("auto", None, fingerprint_data(load_data(result)))
    assert names[0] == names[2] != names[1]


@pytest.mark.slow
def test_the_memory_of_a_live_model_follows_its_changes():
    def predict_B(model):
        task = dataclasses.replace(TASK, model=model)
        plan = api.resolve_for_machine(task, mh.Plan(workers=1, engine="eager")).plan
        return predict_memory(task, plan, model=model, splits=load_data("digits")).tensors_B

    added = [nn.Linear(10, 2000), nn.Tanh(), nn.Linear(2000, 10)]
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
    predict_B(model)
    model.extend(added)
    assert predict_B(model) == predict_B(nn.Sequential(*model))


def test_a_study_reads_a_changed_cluster_file_again(tmp_path):
    for speed in (1, 10):
        write(make_cluster(speed), tmp_path / "c.toml")
        assert load_cluster(str(tmp_path / "c.toml")).get_link("between").latency.si == 1e-2 / speed
