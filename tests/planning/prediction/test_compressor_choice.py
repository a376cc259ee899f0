"""Tests of ``compress=auto``: a compressor is chosen only if it saves time, and the note reports how much."""

import dataclasses

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import manyhands as mh
from manyhands.api.plans.resolve_plan import read_stored_choice
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import parse_compressor
from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput
from manyhands.planning.prediction.auto import compressor_choice
from manyhands.planning.prediction.auto.compressor_choice import CANDIDATES, choose_compressor, delays_most_of_gradient
from manyhands.planning.simulation.costs.compression import MAX_SAMPLE_NUMEL, measure_exchange_s, sample_layout
from manyhands.testing import run_ranks
from manyhands.training.plan import parse_strategy

SHAPES = [(256, 784), (256,), (10, 256)]
N = sum(torch.Size(shape).numel() for shape in SHAPES)


def link(Bps: float):
    return lambda operation: 1e-5 + operation.payload_B / Bps


def test_shared_memory_gets_no_compressor_and_the_note_says_why():
    choice = choose_compressor(SHAPES, 2, link(50e9), "on shared")
    assert choice.compress == "none"
    assert choice.note.startswith("compress=auto takes none: on shared an exchange takes ")
    ratio = choice.options[0].seconds / choice.dense.seconds
    assert ratio > 1
    assert f"{ratio:.2g} times as long" in choice.note
    assert choice.options[0].compress in choice.note


def test_slow_link_gets_the_fastest_compressor():
    choice = choose_compressor(SHAPES, 2, link(1e5), "on a modem")
    cost = parse_compressor(choice.compress).cost(VectorLayout(SHAPES), 2)
    assert choice.compress != "none"
    assert choice.options[0].compress == choice.compress
    assert [o.seconds for o in choice.options] == sorted(o.seconds for o in choice.options)
    assert f"{cost.sent_B:,} bytes instead of {4 * N:,} (payloads: {cost.route})" in choice.note


def test_link_cost_sums_the_operations_of_an_exchange():
    asked = []
    choose_compressor(
        [(64, 64)], 4, lambda x: asked.append((x.name, x.payload_B)) or 1.0, "here", ["top_k", "one_bit", "powersgd"]
    )
    assert asked[0] == ("all_reduce", 4 * 64 * 64)
    rounds = [
        r
        for text in ("top_k", "one_bit", "powersgd")
        for r in parse_compressor(text).rounds(
            VectorLayout(((64, 64),)), 4, parse_compressor(text).payload_B(VectorLayout(((64, 64),)))
        )
    ]
    assert asked[1:] == rounds
    assert {name for name, _ in rounds} == {"all_gather", "all_to_all", "all_reduce"}


def test_single_worker_or_no_candidates_gets_no_compressor():
    assert "a single worker sends nothing" in choose_compressor(SHAPES, 1, link(1e3), "").note
    assert "no compressor works with this plan" in choose_compressor(SHAPES, 2, link(1e3), "", among=()).note


@pytest.mark.parametrize("text", CANDIDATES)
@pytest.mark.parametrize("size", [2, 3])
def test_coding_time_is_measured_for_every_candidate(text, size):
    assert 0 < measure_exchange_s(parse_compressor(text), VectorLayout(((50, 40), (50,))), size, 0.0) < 10


@given(st.lists(st.lists(st.integers(0, 2000), max_size=3).map(tuple), min_size=1, max_size=5))
def test_model_subset_is_bounded_by_the_request_and_the_model(shapes):
    part, whole = sample_layout(VectorLayout(shapes)), VectorLayout(shapes)
    assert part.numel <= min(MAX_SAMPLE_NUMEL, whole.numel)
    assert (part.numel == 0) == (whole.numel == 0)
    assert whole.numel > MAX_SAMPLE_NUMEL or part.numel == whole.numel


@pytest.mark.parametrize(("shapes", "largest_B"), [([(10,)], 1 << 10), (SHAPES, 1 << 22), ([(5000, 5000)], 1 << 22)])
def test_collectives_are_measured_up_to_the_models_size_or_four_megabytes(shapes, largest_B):
    asked = compressor_choice.list_operations_to_measure(parse_strategy("synchronous"), shapes, 2, CANDIDATES)
    assert {x.name for x in asked} == {"all_reduce", "all_gather", "all_to_all"}
    assert (min(x.payload_B for x in asked), max(x.payload_B for x in asked)) == (1 << 10, largest_B)


# -- where payloads go one by one, and beside Adam ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "pushed", "pulled"), [("gossip(graph='ring')", 2, 0), ("asynchronous(servers=2)", 1, 1), ("ssp", 1, None)]
)
def test_payload_cost_follows_the_strategys_messages(text, pushed, pulled):
    asked = []
    price = lambda x: asked.append(x) or x.payload_B / 1e9  # noqa: E731
    choice = choose_compressor(SHAPES, 4, price, "here", ["bfloat16"], strategy=parse_strategy(text))
    assert {x.name for x in asked} == ({"send"} if pulled == 0 else {"push", "pull"})
    (option,) = choice.options
    if pulled is None:  # the number of pulls depends on which worker is late
        assert option.link_s < choice.dense.link_s
    else:  # neighbors also exchange a small control message
        assert choice.dense.link_s == pytest.approx((pushed + pulled) * 4 * N / 1e9, rel=1e-4)
        assert option.link_s == pytest.approx((pushed / 2 + pulled) * 4 * N / 1e9, rel=1e-4)
        assert option.sent_B == pytest.approx((pushed / 2 + pulled) * 4 * N, rel=1e-4)
    assert option.coding_s > 0


def test_a_dense_pull_leaves_less_to_save_than_a_mean():
    slow = link(1e5)
    mean = choose_compressor(SHAPES, 4, slow, "far", ["top_k"])
    served = choose_compressor(SHAPES, 4, slow, "far", ["top_k"], strategy=parse_strategy("asynchronous(servers=1)"))
    assert mean.options[0].seconds < 0.1 * mean.dense.seconds
    assert 0.5 < served.options[0].seconds / served.dense.seconds < 0.6
    assert served.note.endswith("(payloads: server)")


def test_adam_excludes_compressors_that_delay_most_of_a_gradient():
    assert {text for text in CANDIDATES if delays_most_of_gradient(parse_compressor(text), N)} == {
        "one_bit",
        "top_k",
        "powersgd",
    }
    choice = choose_compressor(SHAPES, 2, link(1e5), "on a modem", adaptive="AdamW")
    assert {option.compress for option in choice.options} == {"bfloat16", "int8", "qsgd"}
    assert "Not tried with AdamW: one_bit, top_k, powersgd." in choice.note
    assert "Not tried" not in choose_compressor(SHAPES, 2, link(1e5), "on a modem").note
    alone = choose_compressor(SHAPES, 2, link(1e5), "", ["top_k"], adaptive="Adam")
    assert alone.compress == "none"
    assert "Not tried with Adam: top_k." in alone.note


@pytest.mark.parametrize(
    ("optimizer", "strategy", "named"),
    [
        ("adam(lr=0.001)", "synchronous", "Adam"),
        ("rmsprop(lr=0.001)", "asynchronous", "RMSprop"),
        ("adagrad(lr=0.01)", "synchronous", "Adagrad"),
        ("sgd(lr=0.1, momentum=0.9)", "synchronous", ""),
        ("adam(lr=0.001)", "local", ""),  # parameters move, and Adam has seen whole gradients
        ("adam(lr=0.001)", "downpour(server='sgd(lr=0.1)')", ""),
        ("sgd(lr=0.1)", "downpour(server='adagrad(lr=0.1)')", "Adagrad"),
    ],
)
def test_adaptive_optimizer_of_compressed_gradients_is_named(optimizer, strategy, named):
    task = mh.Task(model="logistic", data="digits", optimizer=optimizer)
    assert compressor_choice.find_adaptive_optimizer(task, parse_strategy(strategy)) == named


def trying(comm: Communicator) -> list:
    price = compressor_choice.measure_link_costs_in_worker(
        comm, [CommOperation("push", 4096, 2, (0,)), CommOperation("send", 4096, 2, (0, 1), 0, 1)]
    )
    return [price(CommOperation(name, 4096, 2, (0, 1), 0, 1)) for name in ("push", "send")]


@pytest.mark.slow
def test_running_ranks_time_the_strategys_messages():
    first, second = run_ranks(trying, 2, on="threads")
    assert first == second
    assert all(0 < s < 1 for s in first)


# -- in plans ----------------------------------------------------------------------------------------------------------

TASK = mh.Task(model="perceptron(hidden=12)", data="digits", steps=4, batch_size=32)


def test_run_reports_its_compressor_and_resume_keeps_it(tmp_path):
    plan = mh.Plan(workers=2, transport="threads", threads=1, compress="auto")
    first = mh.train(TASK, plan, progress=False, evaluate="never", out=tmp_path)
    (note,) = [n for n in first.notes if n.startswith("compress=auto takes ")]
    assert note.startswith(f"compress=auto takes {first.plan.compress}: on threads ")
    assert read_stored_choice(tmp_path, "compress", str, "none") == first.plan.compress
    longer = mh.Task(model="perceptron(hidden=12)", data="digits", steps=6, batch_size=32)
    again = mh.train(longer, plan, progress=False, evaluate="never", out=tmp_path, resume=True)
    assert again.plan.strategy == first.plan.strategy
    assert f"compress=auto: {first.plan.compress}, as at the beginning of this run" in again.notes


def test_choice_uses_the_links_of_a_given_cluster(monkeypatch):
    mean_option = compressor_choice._estimate_mean_cost

    def with_fixed_coding(*arguments):
        """Fix the coding time, since a measured one would let a fast processor decide the close case."""
        option = mean_option(*arguments)
        return dataclasses.replace(option, coding_s=0.0 if option.compress == "none" else 1e-3)

    monkeypatch.setattr(compressor_choice, "_estimate_mean_cost", with_fixed_coding)
    task = mh.Task(model="perceptron(hidden=5000)", data="digits", steps=2, batch_size=160)
    near = mh.simulate(task, mh.Plan(workers=2, compress="auto"), "wan", compute_s=0.01, sizes=True)
    far = mh.simulate(task, mh.Plan(workers=16, compress="auto"), "wan", compute_s=0.01, sizes=True)
    assert "compress" not in near.summary.strategy
    assert "compress" in far.summary.strategy


def test_options_that_contradict_auto_are_rejected():
    with pytest.raises(BadInput, match="contradict"):
        mh.train(TASK, mh.Plan(workers=2, strategy="synchronous(compress=int8)", compress="auto"), progress=False)


def test_missing_run_has_no_earlier_choice(tmp_path):
    assert read_stored_choice(tmp_path, "compress", str, "none") is None
    (tmp_path / "plan.toml").write_text("[plan]\nworkers = 2\n")
    assert read_stored_choice(tmp_path, "compress", str, "none") == "none"
