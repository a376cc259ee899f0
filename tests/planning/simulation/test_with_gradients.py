"""Real gradients in virtual time: the same numbers as training, whatever the clock."""

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.errors import BadInput, InvalidPlan, NonFiniteLoss, UnknownName
from manyhands.planning.simulation import with_gradients
from manyhands.planning.simulation.batched import MIN_BATCHED_WORKERS

LATE = "lognormal(sigma=0.5)"


def task(**changes):
    settings = {"model": "perceptron(hidden=8)", "data": "digits(limit=300)", "batch_size": 48, "epochs": 1, "seed": 3}
    return mh.Task(**settings | changes)


def simulate(strategy="synchronous", workers=3, settings=None, **more):
    return mh.simulate(settings or task(), mh.Plan(strategy=strategy, workers=workers), **{"compute_s": 0.01} | more)


def same(a, b):
    return all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.parametrize("transport", ["threads", pytest.param("shared", marks=pytest.mark.slow)])
def test_two_virtual_workers_match_two_real_ones(transport):
    settings = task(epochs=2, optimizer="sgd(lr=0.1, momentum=0.9)", schedule="cosine", clip=1.0)
    real = mh.train(settings, mh.Plan(workers=2, transport=transport, engine="eager"), progress=False)
    virtual = simulate(workers=2, settings=settings)
    assert same(real.state, virtual.state)
    for mine, theirs in zip(virtual.history, real.history, strict=True):
        for name in ("epoch", "step", "samples", "train_loss", "test_accuracy"):
            assert mine[name] == theirs[name]
        assert mine["test_loss"] == pytest.approx(theirs["test_loss"], rel=1e-6)  # a sum over shares there
    assert virtual.summary.sent_B_per_step == real.summary.sent_B_per_step


def test_one_virtual_worker_is_plain_training():
    real = mh.train(task(), mh.Plan(workers=1, engine="eager"), progress=False)
    assert same(real.state, simulate(workers=1).state)


@pytest.mark.parametrize("strategy", ["synchronous", "local(every=3)"])
def test_stragglers_change_only_times_in_lock_step(strategy):
    calm, late = simulate(strategy), simulate(strategy, stragglers=LATE)
    assert same(calm.state, late.state)
    assert late.summary.wall_s > calm.summary.wall_s


@pytest.mark.parametrize("strategy", ["asynchronous", "ssp(staleness=2)", "hogwild", "gossip", "elastic"])
def test_races_are_reproducible(strategy):
    first, again = (simulate(strategy, 4, stragglers=LATE) for _ in range(2))
    assert same(first.state, again.state)
    assert first.summary.as_dict() | {"peak_memory_B": 0} == again.summary.as_dict() | {"peak_memory_B": 0}
    assert first.summary.train_loss < 2.4


def test_asynchronous_staleness_is_the_number_of_other_workers():
    result = simulate("asynchronous", 6, settings=task(batch_size=60, epochs=3))
    assert result.summary.staleness_mean == pytest.approx(5, abs=1.0)


def test_run_time_is_compute_plus_exchange_costs():
    result = simulate(settings=task(steps=4, epochs=None, batch_size=30), compute_s=0.5)
    parts = result.summary.step_parts_s
    assert parts.compute == pytest.approx(0.5)
    assert 0 < parts.communicate < 1e-3
    assert result.summary.wall_s == pytest.approx(4 * (parts.compute + parts.communicate + parts.wait))


# -- all at once -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("model", ["perceptron(hidden=8)", "cnn"])
def test_batched_gradients_match_per_worker_gradients(model, monkeypatch):
    settings = task(model=model, batch_size=5 * MIN_BATCHED_WORKERS, steps=6, epochs=None)
    at_once = simulate(workers=MIN_BATCHED_WORKERS, settings=settings)
    monkeypatch.setattr(with_gradients, "MIN_BATCHED_WORKERS", 10**9)
    each = simulate(workers=MIN_BATCHED_WORKERS, settings=settings)
    assert at_once.notes == ()
    for name, value in each.state.items():
        assert torch.allclose(at_once.state[name], value, rtol=1e-4, atol=1e-6), name
    assert at_once.summary.train_loss == pytest.approx(each.summary.train_loss, rel=1e-5)
    assert at_once.summary.step_s == each.summary.step_s


def dropping(inputs, classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Dropout(0.5), nn.Linear(16, classes))


def normalising(inputs, classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.Linear(16, classes))


@pytest.mark.parametrize("model", [dropping, normalising])
def test_unbatchable_model_falls_back_to_per_worker_gradients(model):
    result = simulate(
        workers=MIN_BATCHED_WORKERS,
        settings=task(model=model, batch_size=5 * MIN_BATCHED_WORKERS, steps=4, epochs=None),
    )
    assert "one after the other" in result.notes[0]
    assert result.summary.train_loss > 0


# -- ends --------------------------------------------------------------------------------------------------------------


def test_a_run_ends_at_its_virtual_time_and_at_its_target():
    early = simulate(settings=task(epochs=50, seconds=0.5), evaluate=10)
    assert 0.5 <= early.history[-1]["train_s"] < 1.0
    reached = simulate(settings=task(epochs=50, target_accuracy=0.3), evaluate=5)
    assert reached.history[-1]["test_accuracy"] >= 0.3 > reached.history[-2]["test_accuracy"]


def test_a_loss_that_is_not_finite_stops_all():
    with pytest.raises(NonFiniteLoss):
        simulate(settings=task(optimizer="sgd(lr=1e30)"))


def test_failures_shift_the_wall_time_of_records():
    result = simulate(
        settings=task(epochs=3), failures="failures(mtbf_s=0.1, checkpoint_s=0.002, restart_s=0.05, every_s=0.05)"
    )
    assert result.failures.failures > 0
    assert result.summary.wall_s == result.failures.wall_s[-1]
    assert all(record["wall_s"] >= record["train_s"] for record in result.history)


def test_a_cost_that_is_not_given_is_measured():
    result = simulate(compute_s=None, settings=task(steps=2, epochs=None))
    assert result.cost.update_s > 0
    assert result.summary.step_parts_s.compute == pytest.approx(result.cost.compute_s, rel=0.1)


# -- what cannot be ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"compute_s": -1.0}, "compute_s=-1.0"),
        ({"compute_s": None, "update_s": 1.0}, "Give compute_s"),
        ({"evaluate": "end"}, "evaluate='end'"),
        ({"cluster": "ethernet_10"}, "Did you mean 'ethernet_10g'"),
        ({"cluster": "laptop"}, "no link 'between'"),
        ({"stragglers": "lognormal(sigma=0)"}, "sigma=0"),
        ({"failures": "failures(mtbf_s=1e-9)"}, "would not end"),
        ({"sizes": True, "settings": task(seconds=1.0)}, "needs a fixed length"),
    ],
)
def test_invalid_simulation_options_are_rejected(changes, says):
    with pytest.raises((BadInput, InvalidPlan, UnknownName), match=says):
        simulate(**changes)


@pytest.mark.parametrize(
    ("plan", "says"),
    [
        (mh.Plan(workers=32, strategy="hogwild"), "hogwild on transport=simulated"),
        (mh.Plan(workers=2, transport="gloo"), "choose a cluster"),
        (mh.Plan(workers=2, mesh="data=1,tensor=2"), "not simulated yet"),
        (mh.Plan(workers=2, shard=3), "not simulated yet"),
    ],
)
def test_unsupported_plan_is_rejected(plan, says):
    with pytest.raises((BadInput, InvalidPlan), match=says):
        mh.simulate(task(), plan, compute_s=0.01)


def linear():
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))


@pytest.mark.parametrize(
    ("strategy", "compute_s"), [("local(every=3)", 0.01), pytest.param("synchronous", None, marks=pytest.mark.slow)]
)
def test_every_virtual_worker_has_its_own_copy_of_a_live_model(strategy, compute_s):
    live = linear()
    of_live = simulate(strategy, settings=task(model=live), compute_s=compute_s)
    assert same(of_live.state, simulate(strategy, settings=task(model=linear)).state)
    assert same(live.state_dict(), linear().state_dict())
