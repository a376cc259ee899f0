"""The contract: every strategy in the catalogue keeps the promises of DESIGN §7, on every transport.

A new strategy joins by its line in `consistency.strategies`, with every variant that its fields spell out as a
`Literal`. Per commit: all of them on `TRANSPORTS`, the `FAMILIES` on `OTHERS`; `-m slow` runs each on all five. Where
a claim is about the model, the optimizer or the loss, whose code is the same on every transport, its cases run in
virtual time, but for those that only repeat another with other numbers, and on shared memory those that take another
path through the communication. In the lesser claims the strategies take turns on the transports (`halved`).
"""

import dataclasses
import itertools
import sys
import typing

import pytest
import torch

from manyhands.communication.reduction import compute_slice_bounds
from manyhands.engine.kernels.bindings import library
from manyhands.parallel.interfaces import Strategy
from manyhands.parallel.strategies import strategies
from manyhands.tasks.optim.update_rules import rounds_by_position
from tests.matrices import halved, pairwise
from tests.parallel.strategies import jobs
from tests.parallel.strategies.contract_checks import (
    JOINED,
    OPTIMIZERS,
    TOGETHER,
    assert_declared,
    assert_identical,
    assert_joined,
    plain,
    run,
    setting,
    strategy_from,
)
from tests.parallel.strategies.jobs import problem

TRANSPORTS = ("simulated", "shared")
OTHERS = ("threads", "gloo", "mpi")
#: One of each family, for the transports that only carry bytes.
FAMILIES = (
    *("synchronous(update='sharded')", "synchronous(update='replicated')", "replica_average", "slice_update"),
    *("asynchronous", "backup_workers", "elastic", "gossip"),
)


def variants(cls: type[Strategy]) -> list[str]:
    """The class with its defaults, and with every value that a field spells out; ``auto`` decides for one of those."""
    choices = {}
    hints = typing.get_type_hints(cls)
    for name in (f.name for f in dataclasses.fields(cls)):
        if typing.get_origin(hints[name]) is typing.Literal:
            choices[name] = [value for value in typing.get_args(hints[name]) if value != "auto"]
    made = [cls(**dict(zip(choices, values, strict=True))) for values in itertools.product(*choices.values())]
    return list(dict.fromkeys(map(str, made)))


STRATEGIES = [text for name in strategies for text in variants(strategies.load(name))]
#: Those of which every variant is looked at from all sides at each commit: all workers agree in every step. Of a class
#: that relaxes that its defaults are; the rest is in a few tests, and in the last one.
LOCKSTEP = [t for t in STRATEGIES if strategy_from(t).lockstep]
CHOSEN = [t for t in STRATEGIES if t in LOCKSTEP or t in strategies]


# -- promise 1: one worker is plain torch, bit for bit -----------------------------------------------------------------

ALONE = {
    **{name: problem(optimizer=name, dtype="float32") for name in OPTIMIZERS},
    "clip": problem(optimizer="momentum", dtype="float32", clip=0.05),
    "schedule": problem(optimizer="momentum", dtype="float32", schedule=True),
    "schedule, adam": problem(optimizer="adam", dtype="float32", schedule=True),
    "tied": problem("tied", "nesterov", dtype="float32"),
    "frozen": problem("frozen", "adamw", dtype="float32"),
    "unused": problem("unused", "adamw", dtype="float32"),
    "unused, decay": problem("unused", "decay", dtype="float32"),
    "unused, clip": problem("unused", "momentum", dtype="float32", clip=0.05),
    "used later": problem("used_later", "momentum", dtype="float32"),
    "used later, adamw": problem("used_later", "adamw", dtype="float32"),
    "mixed": problem("mixed", "momentum", dtype="mixed", clip=0.05),
    "conv": problem("conv", "momentum", dtype="float32", clip=0.05),
    "conv, adam": problem("conv", "adam", dtype="float32"),
    "norm": problem("norm", "momentum", dtype="float32"),
    "tokens": problem(loss="tokens", dtype="float32"),
    "sum": problem("regression", "small_sgd", "sum", dtype="float32"),
    "sum and l2": problem("regression", "small_sgd", "sum_l2", dtype="float32"),
    "own loss": problem("own_loss", "momentum", "own", dtype="float32"),
    "lbfgs": problem(optimizer="lbfgs", dtype="float32"),
}


#: What strategies that relax the meeting can get wrong when alone: how they call the optimizer, and whose loss it is.
ALONE_IN_ITS_OWN_WAY = (
    *("momentum", "adam", "adamw", "clip", "schedule", "tied", "unused, decay", "used later", "mixed", "norm"),
    *("tokens", "sum and l2", "lbfgs"),
)


def assert_as_plain(mine, theirs, **options):
    """Assert equal bits. Only on Windows does torch itself round a flat vector unlike its parts, by a last bit."""
    tolerance = 1e-6 if sys.platform == "win32" and rounds_by_position() else 0
    torch.testing.assert_close(mine, theirs, rtol=tolerance, atol=tolerance / 10, **options)


def alone(text: str, name: str):
    """One of `ALONE`, slow where it is a matter of the model or the optimizer that `LOCKSTEP` looks at already."""
    marks = () if text in LOCKSTEP or name in ALONE_IN_ITS_OWN_WAY else pytest.mark.slow
    return pytest.param(text, ALONE[name], id=f"{text}-{name}", marks=marks)


@pytest.mark.covering
@pytest.mark.parametrize(("text", "spec"), [alone(text, name) for text in CHOSEN for name in ALONE])
def test_one_worker_is_plain_torch_bit_for_bit(text, spec):
    if not strategy_from(text).single_worker_matches_optimizer:
        pytest.skip("a second rule works on top of the optimizer, alone too")
    (mine,) = run(text, "single", 1, spec)
    theirs = plain(spec)
    for step, (a, b) in enumerate(zip(mine["parameters"][1:], theirs["parameters"], strict=True)):
        assert_as_plain(a, b, msg=f"after step {step}: {{}}".format)
    assert_as_plain(mine["losses"], theirs["losses"])
    assert_as_plain(mine["buffers"], theirs["buffers"])
    assert set(mine["sent_B"]) == {0}
    assert torch.equal(mine["consensus"], mine["final"])


@pytest.mark.parametrize(
    ("text", "on"), halved(CHOSEN, [*TRANSPORTS, *(pytest.param(on, marks=pytest.mark.slow) for on in OTHERS)])
)
def test_one_worker_of_a_transport_for_many_is_plain_torch_too(text, on):
    if not strategy_from(text).single_worker_matches_optimizer:
        pytest.skip("a second rule works on top of the optimizer, alone too")
    spec = ALONE["nesterov"]
    (mine,) = run(text, on, 1, spec)
    assert_as_plain(mine["parameters"][-1], plain(spec)["parameters"][-1])
    assert_declared(text, [mine])


def test_a_weighted_loss_whose_weights_add_up_to_less_than_one_is_their_mean():
    spec = problem(loss="weighted")
    (mine,) = run("synchronous(update='sharded')", "single", 1, spec)
    assert (mine["parameters"][-1] - plain(spec)["parameters"][-1]).abs().max() <= JOINED


def test_l2_is_the_gradient_of_half_lambda_w_squared():
    """`jobs.plain` adds λ·w by hand; here autograd differentiates λ/2·‖w‖²."""
    spec = ALONE["sum and l2"] | {"dtype": "float64"}
    with jobs.one_thread():
        model, opt = jobs.build(spec)
        for x, target in jobs.batches(spec):
            opt.zero_grad()
            l2 = sum(p.square().sum() for p in model.parameters()) * (jobs.LOSSES["sum_l2"].l2 / 2)
            (jobs.LOSSES["sum_l2"](model(x), target)[0] + l2).backward()
            opt.step()
    assert (jobs.vector(model.parameters()) - plain(spec)["parameters"][-1]).abs().max() <= JOINED


# -- promise 1: N workers are one worker on the joined batch -----------------------------------------------------------


#: The last two send workers down different paths in the first step, where collectives must match all the same.
ACROSS = (
    *("nesterov", "clip", "tokens", "uneven", "fewer samples than workers", "sum and l2"),
    *("first batch smaller than the workers", "used by one worker"),
)
#: What is another exchange, and not only another number in it: several pieces, a norm, idle workers, unlike paths.
CARRIED = ("nesterov", "clip", "first batch smaller than the workers", "used by one worker")


#: On shared memory per commit: `ACROSS`, and other ways through the update and the buckets.
ON_SHARED = (*ACROSS, "adam", "tied", "used later", "conv")
#: In virtual time not per commit: another optimizer or loss in the place of one that is there, or two cases in one.
#: "tokens, sgd, uneven" is none of them: momentum, as "tokens" has it, is refused by some and makes others inexact.
REPEATED = (
    *("adagrad", "rmsprop", "schedule", "clip, sgd", "used later, adamw", "used by one worker, clip", "weighted"),
    *("micro", "micro, tokens", "micro, sum and l2", "sum", "sum and l2, uneven"),
)


def together(on: str, name: str):
    """One of `TOGETHER`, slow where only the model, the optimizer or the loss is another and that is looked at."""
    slow = name not in ON_SHARED if on == "shared" else name in REPEATED
    marks = pytest.mark.slow if slow else ()
    return pytest.param(on, TOGETHER[name], id=f"{name}-{on}", marks=marks)


@pytest.mark.covering
@pytest.mark.parametrize(("on", "spec"), [together(on, name) for on in TRANSPORTS for name in TOGETHER])
@pytest.mark.parametrize("text", LOCKSTEP)
def test_three_workers_are_one_on_the_joined_batch(text, on, spec):
    assert_joined(text, on, 3, spec)


def across(name: str, on: str):
    """One of `ACROSS`, slow on shared memory where it is another number in the same exchange."""
    marks = pytest.mark.slow if on == "shared" and name not in (*CARRIED, "uneven") else ()
    return pytest.param(name, on, marks=marks)


@pytest.mark.covering
@pytest.mark.parametrize(("name", "on"), [across(name, on) for name in ACROSS for on in TRANSPORTS])
@pytest.mark.parametrize("text", [t for t in CHOSEN if t not in LOCKSTEP])
def test_relaxed_strategies_keep_declared_traffic_and_exactness(text, name, on):
    assert_joined(text, on, 3, TOGETHER[name])


#: Even and odd, powers of two, and more than a small machine has cores; three workers are in most other tests.
SIZES = [("simulated", 5), ("shared", 4)]
SIZES += [pytest.param("simulated", size, marks=pytest.mark.slow) for size in (2, 8)]
SIZES += [pytest.param("shared", size, marks=pytest.mark.slow) for size in (2, 5, 8)]


@pytest.mark.parametrize(("text", "on", "size"), halved(CHOSEN, SIZES))
def test_any_number_of_workers_is_one_on_the_joined_batch(text, on, size):
    assert_joined(text, on, size, TOGETHER["adam"])
    assert_joined(text, on, size, TOGETHER["uneven, sgd"])


@pytest.mark.covering
@pytest.mark.parametrize(
    ("text", "name", "on"),
    halved(FAMILIES, [n if n in CARRIED else pytest.param(n, marks=pytest.mark.slow) for n in ACROSS], OTHERS),
)
def test_a_family_keeps_its_promises_on_the_other_transports(text, name, on):
    assert_joined(text, on, 3, TOGETHER[name])


def test_the_families_are_strategies_of_the_catalogue():
    assert all(str(strategy_from(text)) in STRATEGIES or text in strategies for text in FAMILIES)
    assert {strategy_from(text).name for text in STRATEGIES} == set(strategies)


@pytest.mark.parametrize(("text", "on"), halved(CHOSEN, TRANSPORTS))
def test_a_model_of_two_dtypes_is_trained_in_both(text, on):
    """The float32 half rounds at 6e-8, and the gradient of the float64 half passes through it."""
    spec = problem("mixed", "momentum", dtype="mixed", clip=0.05)
    assert_joined(text, on, 3, spec, tolerance=1e-6)


# -- micro-batches -----------------------------------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("parts", [2, 3, 8, 50])
@pytest.mark.parametrize(
    ("model", "optimizer", "loss"),
    [("mlp", "momentum", "mean"), ("mlp", "adam", "tokens"), ("regression", "small_sgd", "sum_l2")],
)
def test_micro_batches_change_nothing_but_rounding(parts, model, optimizer, loss):
    spec = problem(model, optimizer, loss, micro_batches=parts)
    (mine,) = run("synchronous(update='sharded')", "single", 1, spec)
    whole = plain(spec)
    assert (mine["parameters"][-1] - whole["parameters"][-1]).abs().max() <= JOINED
    assert mine["losses"] == pytest.approx(whole["losses"], abs=JOINED)


# -- losses are what is reported ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("text", CHOSEN)
def test_the_local_losses_weighted_by_samples_are_the_loss_of_the_joined_batch(text):
    spec = TOGETHER["uneven, sgd"]
    results = run(text, "simulated", 3, spec)
    if strategy_from(text).uses_whole_batch:
        shares = [[1.0, 0, 0]] * len(spec["batches"])
    else:
        shares = [[(hi - lo) / n for lo, hi in jobs.cut(n, 3, "uneven")] for n in spec["batches"]]
    if strategy_from(text).exact(setting("simulated", 3, spec)):
        for step, weights in enumerate(shares):
            joined = sum(w * r["losses"][step] for w, r in zip(weights, results, strict=True))
            assert joined == pytest.approx(plain(spec)["losses"][step], abs=JOINED)


# -- promise 2 ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("text", "on"), halved(STRATEGIES, TRANSPORTS))
def test_everybody_starts_with_rank_0s_parameters(text, on):
    results = run(text, on, 3, TOGETHER["tied"])
    start = jobs.vector(jobs.build(TOGETHER["tied"])[0].parameters())
    assert all(torch.equal(r["parameters"][0], start) for r in results)


@pytest.mark.parametrize(("text", "on"), halved(STRATEGIES, TRANSPORTS))
def test_after_finish_all_workers_hold_the_consensus(text, on):
    results = run(text, on, 3, TOGETHER["adamw"])
    assert all(torch.equal(r["final"], results[0]["consensus"]) for r in results)


@pytest.mark.parametrize("text", [t for t in STRATEGIES if strategy_from(t).deterministic])
def test_results_on_shared_memory_are_those_in_virtual_time_bit_for_bit(text):
    spec = TOGETHER["uneven"]
    a, b = run(text, "simulated", 3, spec), run(text, "shared", 3, spec)
    assert all(torch.equal(x, y) for x, y in zip(a[0]["parameters"], b[0]["parameters"], strict=True))


@pytest.mark.covering(at_most=4)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))])
@pytest.mark.parametrize("text", [t for t in CHOSEN if strategy_from(t).deterministic])
def test_dawdling_workers_do_not_change_a_single_bit(text, seed):
    # Several pieces (two groups), so that one is exchanged while another waits.
    spec = problem(optimizer="nesterov", shares="uneven", batches=(8,) * 5)
    steady = run(text, "shared", 3, spec)
    slow = run(text, "shared", 3, spec | {"delays": seed})
    assert_identical(text, slow)
    for a, b in zip(steady[0]["parameters"], slow[0]["parameters"], strict=True):
        assert torch.equal(a, b)


@pytest.mark.parametrize(("text", "on"), halved(CHOSEN, TRANSPORTS))
def test_bfloat16_autocast_keeps_replicas_identical_and_parameters_in_float32(text, on):
    spec = problem(optimizer="momentum", dtype="float32", precision="bfloat16")
    results = run(text, on, 3, spec)
    assert_identical(text, results)
    assert results[0]["losses"][-1] == results[0]["losses"][-1]  # not NaN
    if strategy_from(text).exact(setting(on, 3, spec)):
        moved = results[0]["parameters"][-1] - results[0]["parameters"][0]
        expected = plain(spec)["parameters"][-1] - results[0]["parameters"][0]
        # bfloat16 keeps 8 bits: single gradients are off by a percent, their sum points the same way.
        assert torch.nn.functional.cosine_similarity(moved, expected, dim=0) > 0.99
        assert not torch.equal(moved, expected)


# -- unused parameters, memory formats, tied ones ----------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize(
    ("text", "on", "optimizer"),
    halved(
        CHOSEN,
        [
            *(("simulated", optimizer) for optimizer in ("decay", "adamw")),
            ("shared", "decay"),
            *(pytest.param("simulated", optimizer, marks=pytest.mark.slow) for optimizer in ("momentum", "adam")),
            *(pytest.param("shared", optimizer, marks=pytest.mark.slow) for optimizer in ("adamw", "momentum", "adam")),
        ],
    ),
)
def test_weight_decay_does_not_touch_a_parameter_that_no_loss_depends_on(text, on, optimizer):
    results = run(text, on, 3, problem("unused", optimizer))
    model = jobs.build(problem("unused", optimizer))[0]
    at = sum(p.numel() for p in model.first.parameters())
    spare = slice(at, at + sum(p.numel() for p in model.spare.parameters()))
    first, last = results[0]["parameters"][0], results[0]["parameters"][-1]
    # Averaging equal numbers rounds; decay would move them by a thousandth.
    assert (first - last)[spare].abs().max() <= 1e-14
    assert not torch.equal(first, last)


@pytest.mark.parametrize(("text", "on"), halved(CHOSEN, TRANSPORTS))
def test_a_parameter_that_comes_into_use_does_so_in_all_its_slices(text, on):
    """Weight decay begins for the whole of it, also where a slice's own gradient is zero."""
    spec = problem("used_later_in_part", "decay")
    assert_joined(text, on, 3, spec)


@pytest.mark.covering
@pytest.mark.parametrize(("text", "on"), halved(CHOSEN, ["single", *TRANSPORTS]))
def test_convolutions_stay_in_channels_last_memory(text, on):
    results = run(text, on, 1 if on == "single" else 3, problem("conv", "adam"))
    for result in results:
        weight, gradient = result["strides"][0]
        assert weight == gradient == [27, 1, 9, 3]  # (8, 3, 3, 3) with the channel last


@pytest.mark.parametrize("text", CHOSEN)
def test_tied_parameters_stay_one_tensor(text):
    results = run(text, "shared", 3, TOGETHER["tied"])
    assert all(r["tied"] == 5 for r in results)  # two biases more than two layers' four: the shared weight is one


@pytest.mark.parametrize("text", LOCKSTEP)
def test_workers_of_a_common_copy_hold_one_copy_of_the_optimizers_state_together(text):
    """ZeRO-1: slices of state add up to one copy; where everybody updates everything, to N.

    (Servers keep their state themselves, and HOGWILD's workers a state each beside one copy of the parameters.)
    """
    spec = problem(optimizer="adam")
    results = run(text, "shared", 3, spec)
    numel = sum(p.numel() for p in jobs.build(spec)[0].parameters())
    common = strategy_from(text).parameters == "common"
    assert sum(r["state"] for r in results) == (2 if common else 6) * numel  # Adam keeps two numbers an element


# -- side state: buffers -----------------------------------------------------------------------------------------------


def by_hand(spec: dict, size: int) -> list[list[torch.Tensor]]:
    """Each rank's BatchNorm statistics by the formula r ← (1 − m) r + m·batch's, variance unbiased."""
    result = []
    for rank in range(size):
        mean, var = torch.zeros(jobs.INPUTS).double(), torch.ones(jobs.INPUTS).double()
        for x, target in jobs.batches(spec):
            lo, hi = jobs.cut(len(target), size, spec["shares"])[rank]
            mean = 0.75 * mean + 0.25 * x[lo:hi].mean(0)
            var = 0.75 * var + 0.25 * x[lo:hi].var(0, unbiased=True)
        result.append([mean, var])
    return result


@pytest.mark.covering
@pytest.mark.parametrize(
    ("on", "policy"),
    [
        *(("simulated", policy) for policy in ("average", "rank0", "local")),
        ("shared", "average"),
        *(pytest.param("shared", policy, marks=pytest.mark.slow) for policy in ("rank0", "local")),
    ],
)
@pytest.mark.parametrize("text", [t for t in CHOSEN if not strategy_from(t).uses_whole_batch])
def test_buffers_follow_their_policy(text, on, policy):
    spec = problem("norm", "sgd", buffers=policy, batches=(8, 8, 8))
    results, expected = run(text, on, 3, spec), by_hand(spec, 3)
    for rank, result in enumerate(results):
        mean, var, tracked, passes = result["agreed"]
        # What is exported under ``local`` is rank 0's.
        average = [sum(column) / 3 for column in zip(*expected, strict=True)]
        wanted = average if policy == "average" else expected[0]
        assert (mean - wanted[0]).abs().max() <= JOINED
        assert (var - wanted[1]).abs().max() <= JOINED
        assert tracked.dtype == torch.int64
        assert passes.dtype == torch.int32
        assert int(tracked) == int(passes) == 3
        own_mean, own_var, *_ = result["buffers"]  # training itself goes on with each worker's own
        assert (own_mean - expected[rank][0]).abs().max() <= JOINED
        assert (own_var - expected[rank][1]).abs().max() <= JOINED


# -- promise 5: a loss that is not finite ------------------------------------------------------------------------------

#: In the first step nothing has been exchanged yet.
POISONED = [("simulated", 0), ("simulated", 2), ("shared", 2), pytest.param("shared", 0, marks=pytest.mark.slow)]


@pytest.mark.covering
@pytest.mark.parametrize(("text", "on", "step", "size", "rank"), halved(LOCKSTEP, POISONED, [(1, 0), (3, 0), (3, 2)]))
def test_nan_on_one_worker_stops_all_at_that_step_with_the_parameters_untouched(text, on, step, rank, size):
    spec = problem(optimizer="momentum", poison=(rank, step))
    clean = run(text, on, size, spec | {"poison": None})
    results = run(text, on, size, spec)
    for result in results:
        assert result["raised"][0] == step
        assert f"at step {step}" in result["raised"][1]
        assert torch.equal(result["parameters"][-1], clean[0]["parameters"][step])


@pytest.mark.covering
@pytest.mark.parametrize(
    ("text", "on", "step", "size", "rank"),
    halved([t for t in CHOSEN if not strategy_from(t).lockstep], POISONED, [(1, 0), (3, 0), (3, 2)]),
)
def test_nan_stops_all_at_the_next_sync_without_spreading(text, on, step, rank, size):
    for result in run(text, on, size, problem(optimizer="momentum", poison=(rank, step))):
        raised, message = result["raised"]
        assert raised == step
        assert f"of worker {rank} is not finite at step {step}" in message
        assert result["parameters"][-1].isfinite().all()


# -- the approximate ones do what they say -----------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("optimizer", ["sgd", "nesterov", "adam"])
@pytest.mark.parametrize("shares", ["even", "uneven"])
@pytest.mark.parametrize("on", TRANSPORTS)
def test_averaging_parameters_is_the_naive_loop_over_p_models(on, shares, optimizer):
    spec = problem(optimizer=optimizer, shares=shares)
    results = run("replica_average(what='parameters')", on, 3, spec)
    for mine, naive in zip(results[0]["parameters"][1:], jobs.naive_parameter_average(spec, 3), strict=True):
        assert (mine - naive).abs().max() <= JOINED


@pytest.mark.parametrize("batches", [(8, 8, 5), (8, 2, 8)])
@pytest.mark.parametrize(("on", "optimizer"), halved(TRANSPORTS, ["sgd", "momentum", "adam"]))
def test_slices_from_own_shares_are_the_naive_loop_over_p_models(on, batches, optimizer):
    spec = problem(optimizer=optimizer, batches=batches)
    results = run("slice_own_batch", on, 3, spec)
    numel = len(results[0]["parameters"][0])
    naive = jobs.naive_own_slices(spec, 3, compute_slice_bounds(numel, 3))
    for mine, theirs in zip(results[0]["parameters"][1:], naive, strict=True):
        assert (mine - theirs).abs().max() <= JOINED


# -- optimizers that look at whole tensors -----------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("on", TRANSPORTS)
@pytest.mark.parametrize("text", CHOSEN)
def test_whole_tensor_optimizer_works_or_is_rejected_by_the_plan(text, on):
    spec = problem(optimizer="lbfgs", batches=(8, 8))
    # LBFGS divides by products of differences, which magnifies rounding.
    assert_joined(text, on, 3, spec, tolerance=1e-9)


# -- all of this on the native engine ----------------------------------------------------------------------------------

on_native = pytest.mark.skipif(library.load() is None, reason=library.explain_missing())
NATIVE = {
    "momentum": problem(optimizer="momentum", dtype="float32", engine="native"),
    "uneven, clip": problem(dtype="float32", engine="native", shares="uneven", clip=0.05),
    "frozen": problem("frozen", "momentum", dtype="float32", engine="native"),
    "unused": problem("unused_in_chain", "decay", dtype="float32", engine="native"),
    "fewer samples than workers": problem(dtype="float32", engine="native", batches=(8, 2, 1, 1, 8)),
    "sum and l2": problem("regression", "small_sgd", "sum_l2", dtype="float32", engine="native"),
    "micro": problem(optimizer="momentum", dtype="float32", engine="native", micro_batches=3),
}
#: Why 1e-6: it computes in float32, which rounds at 6e-8; a step adds some dozen numbers below 1, and there are five.
JOINED_NATIVE = 1e-6


def native(text: str):
    """Per commit one problem a strategy, by turns, so that each is there several times."""
    chosen = list(NATIVE)[CHOSEN.index(text) % len(NATIVE)] if text in CHOSEN else None
    return [pytest.param(text, name, marks=() if name == chosen else pytest.mark.slow) for name in NATIVE]


@on_native
@pytest.mark.parametrize(("text", "name"), [cell for text in STRATEGIES for cell in native(text)])
def test_on_the_native_engine_one_worker_is_plain_sgd_on_it_bit_for_bit(text, name):
    if not strategy_from(text).single_worker_matches_optimizer:
        pytest.skip("a second rule works on top of the optimizer, alone too")
    spec = NATIVE[name] | {"micro_batches": 1}
    (mine,) = run(text, "single", 1, spec)
    theirs = plain(spec)
    assert mine["recorded"]
    assert mine["losses"] == theirs["losses"]
    for a, b in zip(mine["parameters"][1:], theirs["parameters"], strict=True):
        assert torch.equal(a, b)


@on_native
@pytest.mark.parametrize("on", ["simulated", pytest.param("shared", marks=pytest.mark.slow)])
@pytest.mark.parametrize(("text", "name"), [cell for text in STRATEGIES for cell in native(text)])
def test_on_the_native_engine_three_workers_are_one_on_the_joined_batch(text, name, on):
    assert_joined(text, on, 3, NATIVE[name], tolerance=JOINED_NATIVE)
    assert run(text, on, 3, NATIVE[name])[0]["recorded"]


#: Models with a forward of their own. Batch sizes repeat, so that programs are replayed as well as recorded.
RECORDED = {
    name: problem(model, optimizer, loss, dtype="float32", engine="native", batches=(8, 8, 8, 5, 5, 8), **options)
    for name, (model, optimizer, loss, options) in {
        "tied, clip": ("tied", "momentum", "mean", {"clip": 0.05, "shares": "uneven"}),
        "used later": ("used_later", "decay", "mean", {"clip": 0.05}),
        "routed": ("routed", "momentum", "mean", {}),
        "table": ("routed_table", "decay", "mean", {}),
        "own loss": ("own_loss", "sgd", "own", {}),
        "micro": ("conv", "momentum", "weighted", {"micro_batches": 2}),
    }.items()
}


@pytest.mark.covering(at_most=6)
@on_native
@pytest.mark.parametrize(("text", "name", "on"), pairwise(STRATEGIES, RECORDED, ("simulated", "threads", "gloo")))
def test_on_the_recorded_step_workers_keep_their_promises(text, name, on):
    assert_joined(text, on, 2, RECORDED[name], tolerance=JOINED_NATIVE, reference={"engine": "eager"})
    assert run(text, on, 2, RECORDED[name])[0]["recorded"]


# -- all variants ------------------------------------------------------------------------------------------------------


#: Each rank of MPI imports torch, and idle ranks of gloo poll, so these two get the sizes whose groups stay cached.
EVERYWHERE = [
    (text, on, min(size, 3) if on in ("gloo", "mpi") else size)
    for text, on, size in pairwise(STRATEGIES, (*TRANSPORTS, *OTHERS), (2, 3, 4, 8))
]


@pytest.mark.slow
@pytest.mark.parametrize(("text", "on", "size"), EVERYWHERE)
def test_each_variant_keeps_its_promises_on_each_transport_and_at_each_size(text, on, size):
    optimizers = itertools.product(("sgd", "nesterov", "adam", "adamw", "adagrad", "rmsprop"), (None, 0.05))
    specs = [problem(optimizer=optimizer, clip=clip) for optimizer, clip in optimizers] + list(TOGETHER.values())
    if text not in LOCKSTEP:  # of these it is mostly the bytes that are compared
        specs = [TOGETHER[name] for name in (*ACROSS, "adam", "momentum")]
    able = [spec for spec in specs if not strategy_from(text).problems(setting(on, size, spec))]
    if not able:
        pytest.skip(f"refused at plan time: {strategy_from(text).problems(setting(on, size, specs[0]))[0].rule}")
    for spec in able:
        assert_joined(text, on, size, spec)
