"""On every schedule and transport, gradients match one process and memory in flight matches the schedule."""

import pytest
import torch
from torch import nn

from manyhands.errors import BadInput, CommunicationError, WorkerFailed
from manyhands.parallel.partitions.pipeline import schedules
from manyhands.parallel.partitions.pipeline.runtime import PipelineTimes, compute_measured_bubble
from manyhands.parallel.partitions.pipeline.scheduling import gpipe
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    MATMUL_COSTS,
    compute_makespan,
    count_peak_in_flight,
)
from manyhands.parallel.partitions.pipeline.split_backward import backward_inputs_first
from manyhands.parallel.partitions.pipeline.stage_p2p import StageOutputSpec, StageTensorSpec
from manyhands.testing import run_ranks
from tests.matrices import halved
from tests.parallel.partitions import pipelines

slow = pytest.mark.slow
TRANSPORTS = [
    *(("single", 1), ("threads", 4), ("simulated", 2), ("shared", 2)),
    *(("threads", 2), ("simulated", 3), ("shared", 3), ("gloo", 2), ("gloo", 3), ("mpi", 2)),
]
#: The transports of the quick tests, without and with recomputation.
PLAIN, RECOMPUTED = [("single", 1), ("simulated", 2)], [("single", 1), ("threads", 4), ("shared", 2)]
BUILT_IN = [name for name in schedules if name != "written"]
#: The first batch sends shapes, later ones use slots; the last ones have micro-batches that are smaller, empty, larger.
SAMPLES = [8, 8, 7, 2, 0, 13, 8]


def iter_cases():
    for recompute, quick in ((False, PLAIN), (True, RECOMPUTED)):
        yield from (pytest.param(recompute, *place, marks=() if place in quick else slow) for place in TRANSPORTS)


@pytest.mark.parametrize(("schedule", "recompute", "on", "size"), halved(BUILT_IN, list(iter_cases())))
def test_gradients_match_one_process(schedule, recompute, on, size):
    options = {"recompute": recompute}
    results = run_ranks(pipelines.check_gradients, size, on=on, args=(schedule, 4, SAMPLES, options), timeout_s=30)
    order = schedules.load(schedule)(size, 4)
    assert [held for held, _ in results] == count_peak_in_flight(order)  # never more, and as much as it needs


@pytest.mark.parametrize(
    ("options", "schedule", "on"),
    halved(
        [
            {"model": "pairs"},
            {"model": "pairs", "recompute": True},
            {"model": "tied"},
            {"model": "overwriting"},
            {"model": "overwriting", "recompute": True},
            {"model": "frozen first"},
            {"model": "frozen first", "recompute": True},
            {"loss": "counted"},
            {"loss": "counted", "recompute": True},
            {"loss": "summed", "shares": 3},
            {"loss": "unsure"},
            {"views": False},
        ],
        ["one_f_one_b", "zero_bubble"],
        ["threads", "shared", pytest.param("gloo", marks=slow)],
    ),
    ids=str,
)
def test_gradients_match_for_all_models_and_losses(options, schedule, on):
    run_ranks(pipelines.check_gradients, 2, on=on, args=(schedule, 3, [7, 7, 5], options))


@pytest.mark.parametrize(("model", "schedule"), halved(["dropout", "plain", "batchnorm"], BUILT_IN))
def test_recomputation_is_bit_identical(schedule, model):
    """Uses transports whose ranks have their own generators; threads would share one."""
    assert run_ranks(pipelines.compare_recomputation, 2, on="shared", args=(schedule, 3, model)) == [True, True]
    assert run_ranks(pipelines.compare_recomputation, 2, on="simulated", args=(schedule, 3, model)) == [True, True]


@pytest.mark.parametrize("schedule", BUILT_IN)
def test_running_statistics_see_each_micro_batch_once(schedule):
    run_ranks(pipelines.check_batch_norm_statistics, 2, on="simulated", args=(schedule,))


@pytest.mark.parametrize("on", ["threads", "simulated", "shared", pytest.param("gloo", marks=slow)])
@pytest.mark.parametrize("schedule", BUILT_IN)
def test_payload_is_activations_and_their_gradients(schedule, on):
    results = run_ranks(pipelines.check_gradients, 2, on=on, args=(schedule, 4, [8, 8], {}))
    stages = schedules.load(schedule)(2, 4).stages
    each_way = 8 * pipelines.WIDTH * 8
    boundaries = [(s % 2, (s + 1) % 2) for s in range(stages - 1)]
    expected = [each_way * sum((r in b) for b in boundaries) for r in range(2)]
    assert [sent for _, sent in results] == expected


@pytest.mark.parametrize("schedule", ["gpipe", "one_f_one_b", "interleaved", "pipedream"])
@pytest.mark.parametrize(("size", "micro_batches"), [(2, 4), (2, 16), (4, 8)])
def test_batch_duration_matches_the_schedule(schedule, size, micro_batches):
    """In virtual time, exactly: for two ranks and four micro-batches a fifth is bubble."""
    results = run_ranks(pipelines.measure_virtual_bubble, size, on="simulated", args=(schedule, micro_batches))
    order = schedules.load(schedule)(size, micro_batches)
    duration = compute_makespan(order, {**MATMUL_COSTS, "B": 2})
    assert [r[0] for r in results] == [pytest.approx(duration, rel=1e-12)] * size
    if schedule in ("gpipe", "one_f_one_b"):
        waited = sum(w for _, w in results) / (size * duration)
        assert waited == pytest.approx(gpipe.bubble_fraction(size, micro_batches), rel=1e-12)


def test_measured_bubble_is_the_idle_fraction():
    times = [PipelineTimes(batch_s=10, compute_s=8), PipelineTimes(batch_s=9, compute_s=8)]
    assert compute_measured_bubble(times) == pytest.approx(0.2)
    assert compute_measured_bubble([PipelineTimes()]) == 0.0


# -- backward in two parts ---------------------------------------------------------------------------------------------


class Counting(torch.autograd.Function):
    """A product that notes which of its gradients were computed."""

    @staticmethod
    def forward(ctx, x, weight, done):
        ctx.save_for_backward(x, weight)
        ctx.done = done
        return x @ weight

    @staticmethod
    def backward(ctx, g):
        x, weight = ctx.saved_tensors
        ctx.done.append("both")
        return g @ weight.T, x.T @ g, None


def run_forward(model: nn.Module, n: int = 5) -> tuple[torch.Tensor, torch.Tensor, list[nn.Parameter]]:
    x = torch.randn(n, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(n)).requires_grad_()
    return x, model(x), list(model.parameters())


@pytest.mark.parametrize("make", [
    lambda: nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6, bias=False), nn.LayerNorm(6)),
    lambda: nn.Sequential(nn.Unflatten(1, (1, 6)), nn.Conv1d(1, 3, 3), nn.BatchNorm1d(3), nn.Flatten()),
    lambda: nn.TransformerEncoderLayer(6, 2, 12, dropout=0.0, batch_first=True),
    pipelines.build_tied,
    lambda: nn.Sequential(nn.Linear(6, 6), nn.Softmax(1)),
])  # fmt: skip
def test_split_backward_matches_plain_backward(make):
    torch.manual_seed(0)
    model = make().double()
    x, y, weights = run_forward(model)
    g = torch.randn_like(y)
    y.backward(g)
    expected, expected_input_grad = [p.grad for p in weights], x.grad
    model.zero_grad()
    x, y, _ = run_forward(model)
    (input_grad,), deferred = backward_inputs_first([y], [g], [x])
    torch.testing.assert_close(input_grad, expected_input_grad, rtol=1e-12, atol=1e-12)
    assert x.grad is None
    deferred.accumulate()
    for p, w in zip(weights, expected, strict=True):
        torch.testing.assert_close(p.grad, w, rtol=1e-12, atol=1e-12)


def test_weight_gradients_are_deferred_and_added_in_place():
    model = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6)).double()
    x, y, weights = run_forward(model)
    for p in weights:
        p.grad = torch.ones_like(p)
    views = [p.grad for p in weights]
    _, deferred = backward_inputs_first([y], [torch.ones_like(y)], [x])
    assert all(bool((v == 1).all()) for v in views)
    seen = []
    hooks = [p.register_post_accumulate_grad_hook(seen.append) for p in weights]
    deferred.accumulate()
    assert all(p.grad is v for p, v in zip(weights, views, strict=True))
    assert not any(bool((v == 1).all()) for v in views)
    assert len(seen) == len(weights)  # gradient hooks are called
    for h in hooks:
        h.remove()
    deferred.accumulate()  # nothing is left to do
    assert len(seen) == len(weights)


def test_each_node_runs_once_for_inputs_and_once_for_weights():
    """The products of a chain are run through for the inputs once; later each is entered for its weights alone."""
    x = torch.ones(2, 3, dtype=torch.float64, requires_grad=True)
    weights = [torch.ones(3, 3, dtype=torch.float64, requires_grad=True) for _ in range(3)]
    done: list[str] = []
    y = x
    for w in weights:
        y = Counting.apply(y, w, done)
    _, deferred = backward_inputs_first([y], [torch.ones_like(y)], [x])
    assert len(done) == 3
    deferred.accumulate()
    assert len(done) == 6


def test_output_independent_of_inputs_gets_weight_gradients():
    weight = torch.ones(3, dtype=torch.float64, requires_grad=True)
    x = torch.ones(3, dtype=torch.float64, requires_grad=True)
    outputs = [x * 2, weight * 3]
    (input_grad,), deferred = backward_inputs_first(outputs, [torch.ones(3).double(), torch.ones(3).double()], [x])
    assert input_grad.tolist() == [2.0] * 3
    deferred.accumulate()
    assert weight.grad.tolist() == [3.0] * 3


# -- what goes wrong ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("case", "ranks", "why"),
    [
        ("schedule", (0, 1), "⇒"),
        ("ranks", (0, 1), "schedule is for 3 ranks, and there are 2"),
        ("stages", (0, 1), "it must hold"),
        ("loss", (1,), "without a loss"),
    ],
)
def test_invalid_pipeline_is_rejected_at_construction(case, ranks, why):
    messages = run_ranks(pipelines.get_error_message, 2, on="threads", args=(case, 0))
    for rank in ranks:
        assert why in messages[rank]


@pytest.mark.parametrize(
    ("case", "why"),
    [
        ("sum", "no reduction='sum'"),
        ("handed over", "returned a dict"),
        ("shape", r"returned float64\[2, 3\] for 2 samples, but float64\[2, 6\] before"),
        ("dtype", "dense tensors of common dtypes"),
    ],
)
def test_invalid_stage_output_or_loss_is_reported(case, why):
    with pytest.raises((WorkerFailed, BadInput), match=why):
        run_ranks(raise_error_message, 2, on="threads", args=(case,))


def raise_error_message(comm, case: str) -> None:
    message = pipelines.get_error_message(comm, case)
    if message:
        raise BadInput(message)


@pytest.mark.parametrize("on", ["threads", "simulated", "shared"])
def test_failing_stage_stops_the_others(on):
    with pytest.raises(WorkerFailed, match="this stage breaks") as caught:
        run_ranks(pipelines.run_with_failing_stage, 3, on=on)
    assert "pipeline: in the forward of stage 1, micro-batch " in caught.value.traceback


def test_different_output_specs_print_differently():
    one = StageTensorSpec(torch.float32, (2, 3), True)
    forms = [
        StageOutputSpec(True, (one,)),
        StageOutputSpec(False, (one,)),
        StageOutputSpec(True, (StageTensorSpec(torch.float32, (2, 3), False),)),
    ]
    assert [str(f) for f in forms] == ["float32[2, 3]", "(float32[2, 3])", "float32[2, 3] without a gradient"]


@pytest.mark.parametrize("on", ["threads", "shared"])
def test_timeout_names_the_absent_rank_and_pending_action(on):
    message = run_ranks(pipelines.run_with_absent_stage, 2, on=on)[0]
    assert message.startswith("DeadlineExceeded")
    assert "rank 1" in message
    assert "(pipeline: in the backward of stage 0, micro-batch 0)" in message


def test_deadlock_names_the_waiting_rank():
    with pytest.raises(CommunicationError, match="rank 0 waits"):
        run_ranks(run_only_rank_0, 2, on="simulated")


def run_only_rank_0(comm) -> None:
    order = schedules.load("gpipe")(2, 2)
    pipeline = pipelines.Pipeline({comm.rank: pipelines.build_plain().double()}, order, comm, pipelines.mean_loss)
    if comm.rank == 0:
        pipeline.run(*pipelines.make_batch(4), 4)
