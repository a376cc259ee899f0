"""Named without options, a scheme reaches 105 % of dense exchange's test loss within 25,600 samples."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import manyhands as mh
from manyhands.communication.compression import compressors, threshold
from manyhands.communication.compression.compressor import compressor_from
from manyhands.communication.compression.layout import Layout
from manyhands.errors import NonFiniteLoss
from manyhands.plan import strategy_from
from manyhands.training.checkpoints import older_defaults, run_state
from tests.consistency.small_tasks import STEPS, TASKS, best_loss

#: What falls short of that. The sparsest two need more samples, and `dgc` has momentum inside, so a lower rate. Votes
#: have no size and do not settle at a constant rate, so `sign_sgd` needs its feedback.
EXCEPTIONS = {
    "top_k": {"steps": 2 * STEPS},
    "dgc": {"steps": 2 * STEPS, "slower": 3},
    "sign_sgd": {"compress": "sign_sgd(feedback=True)"},
}
QUICK = {("strom", "large gradients")}
CELLS = [
    pytest.param(scheme, task, marks=() if (scheme, task) in QUICK else pytest.mark.slow)
    for scheme in compressors
    for task in TASKS
    if scheme != "none"
]


@pytest.mark.parametrize(("scheme", "task"), CELLS)
def test_a_compressor_learns_as_dense_exchange_does(scheme, task):
    loss = best_loss(task, **{"compress": scheme} | EXCEPTIONS.get(scheme, {}))
    assert loss <= 1.05 * best_loss(task, workers=1)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [2, 4])
@pytest.mark.parametrize("task", TASKS)
def test_the_centre_of_elastic_keeps_up(task, workers):
    assert best_loss(task, "elastic", workers=workers) <= 1.05 * best_loss(task, workers=1)


values = st.lists(st.floats(-(2.0**20), 2.0**20, width=32).filter(lambda x: not 0 < abs(x) < 1e-20), min_size=1)


def error(x, tau):
    return float(np.square(x - np.where(np.abs(x) >= tau, tau * np.sign(x), 0)).sum())


@given(values, st.sampled_from([np.float32, np.float64]))
def test_no_power_of_two_leaves_less_error_than_the_chosen_threshold(numbers, dtype):
    x = np.array(numbers, np.float64)
    least = min(error(x, 2.0**power) for power in range(-70, 22))
    assert error(x, threshold.best(x.astype(dtype))) <= least * (1 + 1e-9) + 1e-6 * np.square(x).sum()


@pytest.mark.parametrize("scheme", ["strom", "strom_adaptive", "two_bit", "entropy"])
def test_what_is_sent_scales_with_the_gradient(scheme):
    compressor, x = compressor_from(scheme), torch.randn(1000, generator=torch.Generator().manual_seed(0))

    def sent(x):
        state = compressor.start(Layout(((1000,),)), 0, 2)
        return compressor.decode(compressor.encode(x, state), state)

    assert sent(x).any()
    assert not sent(0 * x).any()
    for scale in (2.0**-30, 2.0**30):
        assert torch.equal(sent(scale * x), scale * sent(x))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_values_that_are_not_finite_do_not_choose_the_threshold(dtype):
    assert threshold.best(np.array([4.0, np.inf, -4.0, np.nan, -np.inf, 0.1], dtype)) == 4.0
    assert threshold.best(np.array([np.nan, np.inf], dtype)) == 0.0


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["gossip", "ssp"])
@pytest.mark.parametrize("scheme", ["strom", "strom_adaptive", "two_bit", "entropy"])
def test_parameters_that_overflow_end_the_run_at_the_next_loss(strategy, scheme):
    task = mh.Task(data="digits(limit=200)", loss="squared_error", optimizer="sgd(lr=3e38)", steps=9)
    plan = mh.Plan(workers=2, transport="threads", engine="eager", strategy=strategy, compress=scheme)
    with pytest.raises(NonFiniteLoss):
        mh.train(task, plan, progress=False, log="none")


def test_the_share_that_is_sent_falls_as_the_run_goes_on():
    compressor, x = compressor_from("strom"), torch.randn(100_000, generator=torch.Generator().manual_seed(0))
    state = compressor.start(Layout(((len(x),),)), 0, 2)
    for step, most in ((0, 12_500), (799, 1000), (10**6, 100)):
        state.numbers["step"] = step
        assert most / 20 < compressor.decode(compressor.encode(x, state), state).count_nonzero() <= most


@pytest.mark.parametrize(
    ("now", "then"),
    [
        ("local(compress=strom(threshold=0.001))", "local(compress=strom)"),
        ("local(compress=random_k(ratio=0.01, seed=1))", "local(compress=random_k(seed=1))"),
        ("local(compress=entropy(of=strom(threshold=0.001)))", "local(compress=entropy)"),
        ("elastic(centre_first=False)", "elastic"),
        ("elastic(every=2, centre_first=False)", "elastic(every=2)"),
        ("local(compress=strom(threshold=0.0015))", "local(compress=strom(threshold=0.0015))"),
    ],
)
def test_older_versions_left_their_defaults_out(now, then):
    assert older_defaults.older_text(str(strategy_from(now))) == str(strategy_from(then))


@pytest.mark.parametrize(
    ("text", "changed"),
    [
        ("elastic(every=2, compress=strom_adaptive)", ["elastic", "strom_adaptive"]),
        ("elastic(momentum=0.9, compress=two_bit)", ["two_bit"]),
        ("local(compress=entropy)", ["strom"]),
        ("local(compress=entropy(of=qsgd))", []),
        ("local(compress=random_k(seed=1))", ["random_k"]),
        ("local(compress=dgc(ratio=0.01))", []),
    ],
)
def test_a_note_names_each_default_that_has_changed(text, changed):
    stored = str(strategy_from(text))
    assert [note.split()[4] for note in older_defaults.notes(stored, stored)] == changed


@pytest.mark.parametrize("is_older", [False, True])
def test_only_an_older_run_is_told_that_its_default_has_changed(is_older, tmp_path):
    def train(steps, **options):
        task = mh.Task(model="perceptron(hidden=8)", data="digits(limit=200)", steps=steps)
        plan = mh.Plan(workers=2, transport="threads", strategy="elastic")
        return mh.train(task, plan, progress=False, log="none", out=tmp_path, **options)

    train(2)
    if is_older:
        (tmp_path / "plan.toml").write_text((tmp_path / "plan.toml").read_text().replace('shares = "equal"', ""))
    assert any("elastic(centre_first=False)" in note for note in train(4, resume=True).notes) == is_older


def test_a_checkpoint_that_left_the_older_default_out_continues_exactly_if_that_is_named(tmp_path, monkeypatch):
    plan = mh.Plan(workers=2, transport="threads", compress="strom(threshold=0.001)")

    def train(steps, **options):
        task = mh.Task(model="perceptron(hidden=8)", data="digits(limit=200)", steps=steps)
        return mh.train(task, plan, progress=False, log="none", **options).state

    collect = run_state.collect

    def as_it_was_written(*arguments, **options):
        state = collect(*arguments, **options)
        return state and state | {"strategy": "synchronous(update='replicated', compress='strom')"}

    with monkeypatch.context() as patch:
        patch.setattr(run_state, "collect", as_it_was_written)
        train(3, out=tmp_path)
    assert "threshold" not in next(tmp_path.glob("checkpoints/*3/state.json")).read_text()
    torch.testing.assert_close(train(6, out=tmp_path, resume=True), train(6), rtol=0, atol=0)
