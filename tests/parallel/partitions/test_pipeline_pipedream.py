"""PipeDream follows its paper's delayed update rule on every transport, and reports its staleness."""

import pytest
import torch

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.testing import run_ranks
from tests.parallel.partitions import pipelines

slow = pytest.mark.slow
#: By steps: micro-batches of equal size, of unequal sizes, some without samples.
SAMPLES = [12, 12, 11, 3]
TRANSPORTS = [
    ("single", 1),
    ("threads", 2),
    ("simulated", 3),
    ("shared", 2),
    pytest.param("shared", 3, marks=slow),
    ("gloo", 2),
    pytest.param("gloo", 3, marks=slow),
    pytest.param("mpi", 2, marks=slow),
]


@pytest.mark.parametrize(("on", "size"), TRANSPORTS)
@pytest.mark.parametrize("vertical_sync", [False, True])
def test_parameters_match_the_delayed_rule(vertical_sync, on, size):
    options = {"vertical_sync": vertical_sync, "opt": "momentum"}
    results = run_ranks(pipelines.check_pipedream_against_rule, size, on=on, args=(6, SAMPLES, options))
    for stage, (steps, peak_stashed) in enumerate(results):
        delay = size - 1 if vertical_sync else size - 1 - stage
        for step in steps:
            first_version = step[0][4]
            for updates, (logged_stage, _, forward, backward, newest) in enumerate(step):
                assert logged_stage == stage
                assert forward == backward
                assert newest == first_version + updates
                assert newest - backward == min(updates, delay)
        assert peak_stashed == (min(size, 6) if vertical_sync and size > 1 else size - stage if stage < size - 1 else 0)


@pytest.mark.parametrize("options", [
    {"in_flight": 1},
    {"in_flight": 2},
    {"in_flight": 2, "vertical_sync": True},
    {"opt": "adam", "recompute": True},
    {"model": "pairs"},
    {"model": "tied", "vertical_sync": True},
    {"loss": "counted"},
], ids=str)  # fmt: skip
def test_delayed_rule_holds_for_options_models_and_losses(options):
    run_ranks(pipelines.check_pipedream_against_rule, 3, on="simulated", args=(5, [10, 7], options))


@pytest.mark.parametrize("on", ["simulated", pytest.param("shared", marks=slow), pytest.param("gloo", marks=slow)])
@pytest.mark.parametrize("loss", ["mean", "counted"])
def test_replicas_split_each_micro_batch(loss, on):
    """Shares of unequal size, too, and micro-batches of which only some replicas have samples."""
    options = {"replicas": 2, "opt": "momentum", "loss": loss}
    run_ranks(pipelines.check_pipedream_against_rule, 4, on=on, args=(4, [16, 13, 5], options))


@pytest.mark.parametrize("on", ["threads", pytest.param("gloo", marks=slow)])
@pytest.mark.parametrize("replicas", [1, 2])
def test_nonfinite_loss_stops_all_ranks_with_finite_parameters(replicas, on):
    assert run_ranks(pipelines.run_pipedream_with_infinite_input, 2 * replicas, on=on, args=(replicas,)) == [
        [True, True]
    ] * (2 * replicas)


def test_resume_between_steps_is_exact():
    assert run_ranks(pipelines.measure_pipedream_resume_error, 2, on="threads") == [0.0, 0.0]


# -- as users train it -------------------------------------------------------------------------------------------------


def train(strategy, mesh, transport="threads", *, out=None, resume=False, plan_options=(), **changes):
    defaults = {"model": "perceptron(hidden=(12, 10))", "data": "digits", "steps": 6, "batch_size": 24}
    plan = mh.Plan(strategy=strategy, mesh=mesh, transport=transport, threads=1, engine="eager", **dict(plan_options))
    task = mh.Task(**defaults | {"optimizer": "adam(lr=0.01)"} | changes)
    return mh.train(task, plan, out=out, resume=resume, progress=False, evaluate="end")


def have_equal_parameters(a, b):
    return all(torch.equal(value, b.model.state_dict()[name]) for name, value in a.model.state_dict().items())


def test_one_stage_is_plain_sgd_bit_for_bit():
    plain, one = train("synchronous", "data=1", "single"), train("pipedream", "pipeline=1", "single")
    assert have_equal_parameters(plain, one)
    assert one.summary.train_loss == plain.summary.train_loss
    # Micro-batches are batches of their own, one after the other: so is a pipeline with one in flight.
    plan_options = {"micro_batches": 4}
    four = train("pipedream", "pipeline=1", "single", plan_options=plan_options)
    assert have_equal_parameters(
        four, train("pipedream(in_flight=1)", "pipeline=2", "shared", plan_options=plan_options)
    )
    assert four.summary.staleness_max == 0


@pytest.mark.wide
@pytest.mark.parametrize("mesh", ["pipeline=2", pytest.param("data=2,tensor=2,pipeline=2", marks=slow)])
def test_training_is_deterministic_and_reports_staleness(mesh):
    plan_options = {
        "micro_batches": 6,
        "pipeline": "pipedream(cut='hidden2')",
    }  # automatic stages are timed, and may differ
    first, again = (train("pipedream", mesh, t, plan_options=plan_options) for t in ("threads", "shared"))
    assert have_equal_parameters(first, again), "no race decides anything"
    assert first.summary.staleness_max == 1
    assert first.summary.staleness_mean == pytest.approx(0.5 * 5 / 6)
    assert str(first.plan.strategy) == "pipedream"
    assert first.plan.pipeline.startswith("pipedream(cut=")


@pytest.mark.wide
def test_resume_is_exact_and_continues_on_another_mesh(tmp_path):
    plan_options = {"micro_batches": 4, "pipeline": "pipedream(cut='hidden2')"}
    once = train("pipedream", "pipeline=2", plan_options=plan_options)
    train("pipedream", "pipeline=2", out=tmp_path, steps=4, plan_options=plan_options)
    assert have_equal_parameters(
        once, train("pipedream", "pipeline=2", out=tmp_path, resume=True, plan_options=plan_options)
    )
    assert train("synchronous", "tensor=2", out=tmp_path, resume=True, steps=8).summary.steps == 8


@pytest.mark.wide
def test_outline_matches_measured_traffic():
    plan_options = {"micro_batches": 4, "pipeline": "pipedream(cut='hidden2')"}
    task = mh.Task(model="perceptron(hidden=(12, 10))", data="digits", steps=2, batch_size=24)
    plan = mh.Plan(strategy="pipedream", mesh="data=2,pipeline=2", transport="threads", **plan_options)
    outline = mh.api.outline_plan(task, plan).parts[0]
    assert outline.sent_B == 0
    assert outline.cut_B == mh.train(task, plan, progress=False, evaluate="never").summary.sent_B_per_step


@pytest.mark.parametrize(
    ("strategy", "mesh", "plan_options", "message"),
    [
        ("pipedream(in_flight=0)", "pipeline=2", {}, "in_flight=0: it must be an integer of at least 1"),
        ("pipedream(in_flight=3)", "pipeline=2", {}, "Use in_flight=2 at most"),
        ("pipedream(in_flight=2)", "pipeline=1", {}, "Use in_flight=1 at most"),
        ("pipedream(vertical_sync=2)", "pipeline=2", {}, "it is True or False"),
        ("pipedream", "pipeline=2", {"clip": 1.0}, "the norm of the whole gradient is never known"),
        ("pipedream", "pipeline=2", {"pipeline": "gpipe"}, "this strategy has its own schedule"),
        ("pipedream", "pipeline=2", {"pipeline": "pipedream(in_flight=2)"}, "to the strategy, e.g."),
        ("synchronous", "pipeline=2", {"pipeline": "pipedream"}, r"Use strategy=pipedream \(--strategy pipedream\)"),
        ("pipedream", "pipeline=2", {"loss": None}, "Give the loss to the task"),
        ("pipedream", "pipeline=2", {"shard": 1}, "only the synchronous strategy"),
    ],
)
def test_invalid_plan_is_rejected_before_start(strategy, mesh, plan_options, message):
    plan = {k: v for k, v in plan_options.items() if k in ("pipeline", "shard")}
    with pytest.raises(BadInput, match=message):
        train(strategy, mesh, plan_options=plan, **{k: v for k, v in plan_options.items() if k not in plan})
