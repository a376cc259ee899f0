"""Tests of memory prediction: closed forms, pipeline schedules, and invariants of the heap and liveness models."""

import dataclasses
import itertools
import os
import subprocess
import sys

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

import manyhands as mh
from manyhands import api
from manyhands.parallel.partitions.pipeline.scheduling.gpipe import gpipe
from manyhands.parallel.partitions.pipeline.scheduling.one_f_one_b import one_f_one_b
from manyhands.planning.cluster import load
from manyhands.planning.prediction.memory import footprint
from manyhands.planning.prediction.memory.capacity import diagnose_memory, find_memory_problem
from manyhands.planning.prediction.memory.copies import measure_optimizer_memory, measure_strategy_copies
from manyhands.planning.prediction.memory.footprint import predict_memory
from manyhands.planning.prediction.memory.heap import SimulatedHeap
from manyhands.planning.prediction.memory.liveness import PassMemory, compute_peak_B, compute_remaining_B, trace_passes
from manyhands.planning.prediction.memory.parts import PlanMemory
from manyhands.planning.prediction.memory.process import DatasetMemory, ProcessMemory
from manyhands.planning.prediction.memory.timeline import WorkerAllocations, replay_run
from manyhands.training.partitioning import fit_partitioning
from manyhands.training.plan.description import parse_strategy

NO_PROCESS, NO_DATA = ProcessMemory(0, {}), DatasetMemory(0, 0)
#: 64 inputs, 50 hidden neurons, 10 classes.
PARAMETERS_B = 4 * (64 * 50 + 50 + 50 * 10 + 10)


def of(optimizer: str = "sgd(lr=0.1)", batch_size: int = 32, **plan: object) -> PlanMemory:
    task = mh.Task(model="perceptron", data="digits", optimizer=optimizer, batch_size=batch_size)
    decided = api.resolve_for_machine(task, mh.Plan(**plan))
    model, splits = api.build_model_and_data(task, None)
    decided = fit_partitioning(decided, model, task, splits.train)
    return predict_memory(task, decided.plan, model, splits, measured=NO_PROCESS, data=NO_DATA, evaluate="never")


def test_perceptron_memory_matches_a_hand_calculation() -> None:
    alone = of("adam(lr=0.1)", workers=1, transport="shared").largest
    assert (alone.parameters_B, alone.gradients_B, alone.optimizer_B) == (PARAMETERS_B, PARAMETERS_B, 2 * PARAMETERS_B)
    assert of("sgd(lr=0.1,momentum=0.9)", workers=1, transport="shared").largest.optimizer_B == PARAMETERS_B
    assert of(workers=1, transport="shared").largest.optimizer_B == 0


@pytest.mark.parametrize(("batch_size", "arenas"), [(32, 2), (1024, 1)])
def test_the_native_engine_adds_checked_gradients_and_a_small_arena(batch_size: int, arenas: int) -> None:
    """An arena beyond 16 MB is released while torch computes."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 4096), nn.LayerNorm(4096), nn.Linear(4096, 10))
    task = mh.Task(model=model, data="digits", batch_size=batch_size)
    model, splits = api.build_model_and_data(task, None)
    plans = (api.resolve_for_machine(task, mh.Plan(workers=1, engine=engine)).plan for engine in ("eager", "native"))
    eager, native = (
        predict_memory(task, plan, model, splits, measured=NO_PROCESS, data=NO_DATA, evaluate="never").largest
        for plan in plans
    )
    assert native.temporaries_B == eager.temporaries_B + eager.gradients_B
    assert native.activations_B == pytest.approx(arenas * eager.activations_B, rel=0.01)  # the batch is there once


def test_a_large_arena_stays_beside_the_heap_in_a_run_with_evaluations() -> None:
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 4096), nn.LayerNorm(4096), nn.Linear(4096, 10))
    task = mh.Task(model=model, data="digits", batch_size=1024)
    model, splits = api.build_model_and_data(task, None)
    plans = (api.resolve_for_machine(task, mh.Plan(workers=1, engine=engine)).plan for engine in ("eager", "native"))
    eager, native = (predict_memory(task, p, model, splits, measured=NO_PROCESS, data=NO_DATA).largest for p in plans)
    saved_B = 2 * 4 * 1024 * 4096  # what the normalization takes and returns
    assert native.activations_B - eager.activations_B == pytest.approx(saved_B, rel=0.01)


def test_a_worker_loads_only_the_code_that_its_plan_needs() -> None:
    sizes = ProcessMemory(1000, {"recording": 1, "formulas of work": 10, "optimizer's own step": 100})
    task = mh.Task(model="perceptron", data="digits")
    model, splits = api.build_model_and_data(task, None)

    def predict(**plan: object) -> int:
        decided = fit_partitioning(api.resolve_for_machine(task, mh.Plan(workers=2, **plan)), model, task, splits.train)
        return predict_memory(task, decided.plan, model, splits, measured=sizes, data=NO_DATA).largest.process_B

    assert predict(engine="eager") == 1000
    assert predict(engine="native") == 1001
    assert predict(engine="eager", mesh="pipeline=2") == 1010
    assert sizes.estimate_running_B((), own_step=True) == 1110


@pytest.mark.wide
@pytest.mark.parametrize(("module", "expected"), [("transformers.activations", True), ("transformers_of_mine", False)])
def test_a_layer_of_transformers_brings_that_library(module: str, expected: bool, monkeypatch) -> None:
    monkeypatch.setattr(footprint, "get_process_memory", lambda _, __, imports: ProcessMemory(int(imports), {}))
    layer = type("Layer", (nn.ReLU,), {"__module__": module})()
    task = mh.Task(model=nn.Sequential(nn.Flatten(), nn.Linear(64, 10), layer), data="digits")
    plan = api.resolve_for_machine(task, mh.Plan(workers=1, engine="eager")).plan
    assert predict_memory(task, plan, *api.build_model_and_data(task, None), data=NO_DATA).largest.process_B == expected


def test_recorded_blocks_leave_holes_in_proportion_to_the_activations(monkeypatch) -> None:
    task = mh.Task(model="gpt(layers=2,width=32)", data="markov", batch_size=64)
    model, splits = api.build_model_and_data(task, None)
    decided = api.resolve_for_machine(task, mh.Plan(workers=2, shard=3, engine="native"))
    plan = fit_partitioning(decided, model, task, splits.train).plan

    def predict(share: float):
        monkeypatch.setattr(footprint, "RECORDING_HOLES", share)
        return predict_memory(task, plan, model, splits, measured=NO_PROCESS, data=NO_DATA, evaluate="never").largest

    without, with_holes = predict(0), predict(1)
    assert with_holes.tensors_B == without.tensors_B
    assert 0.7 * without.activations_B < with_holes.resident_B - without.resident_B <= without.activations_B


PRINT_IDLE_PROCESS = """
import sys
from manyhands.launch.groups import fork_server
from manyhands.planning.prediction.memory.process import get_process_memory
fork_server.start(with_transformers="inherited" in sys.argv)
print(get_process_memory("shared", 1, "imported" in sys.argv).idle_B)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports the resident set")
def test_a_worker_with_transformers_is_not_remembered_for_one_without(tmp_path) -> None:
    pytest.importorskip("transformers")
    environment = os.environ | {"HOME": str(tmp_path)}
    inherited_B, plain_B, imported_B = (
        int(subprocess.check_output([sys.executable, "-c", PRINT_IDLE_PROCESS, how], env=environment, timeout=300))
        for how in ("inherited", "plain", "imported")
    )
    assert min(inherited_B, imported_B) > plain_B + 30e6


def test_activations_are_the_tensors_saved_for_backward() -> None:
    n = 32
    model = nn.Sequential(nn.Linear(100, 50), nn.ReLU(), nn.Linear(50, 10))
    loss = nn.functional.cross_entropy
    (result,) = trace_passes([model], torch.zeros(n, 100), torch.zeros(n, dtype=torch.int64), loss)
    # The hidden layer after its ReLU (its sum before is gone), log-softmax, the loss and what it divides by.
    assert result.kept_B == 4 * (n * 50 + n * 10 + 1 + 1)
    assert compute_remaining_B((*result.forward, *result.backward)) == 0
    # At the most the gradient of the first weight is made, while the hidden layer's gradient is there.
    assert compute_peak_B((*result.forward, *result.backward)) >= 4 * (100 * 50 + n * 50)
    assert {name for name, size in result.backward if size == 0} == {name for name, _ in model.named_parameters()}


def test_views_and_in_place_operators_allocate_nothing() -> None:
    class Views(nn.Module):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            y = x * 2.0
            return y.view(-1).relu_().unflatten(0, (4, 6)).transpose(0, 1)[1:]

    (result,) = trace_passes([Views()], torch.zeros(4, 6), None, lambda y, _: y.sum(), learning=False)
    assert compute_peak_B(result.forward) == 4 * 24 + 4


def test_untraceable_model_is_tracked_in_a_real_run() -> None:
    class Depends(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 8)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.layer(x) if float(x.sum()) < 1 else x

    (result,) = trace_passes([Depends()], torch.zeros(4, 8), torch.zeros(4, 8), nn.functional.mse_loss)
    assert compute_remaining_B((*result.forward, *result.backward)) == 0
    assert result.kept_B >= 4 * 32


def test_zero_stage_shards_add_up_to_the_whole() -> None:
    whole = of("adam(lr=0.1)", workers=1, transport="shared").largest
    for stage, names in ((2, ("gradients_B", "optimizer_B")), (3, ("parameters_B", "gradients_B", "optimizer_B"))):
        part = of("adam(lr=0.1)", workers=2, transport="gloo", shard=stage).largest
        for name in names:
            assert getattr(whole, name) <= 2 * getattr(part, name) <= 1.05 * getattr(whole, name), (stage, name)
    shared = of("adam(lr=0.1)", workers=2, transport="gloo", shard=1).largest
    assert shared.parameters_B == whole.parameters_B
    assert 2 * shared.optimizer_B == pytest.approx(whole.optimizer_B, rel=0.01)


@pytest.mark.parametrize(("schedule", "most"), [(one_f_one_b, (3, 2, 1)), (gpipe, (6, 6, 6))])
def test_stage_holds_activations_for_each_micro_batch_in_flight(schedule, most) -> None:  # type: ignore[no-untyped-def]
    kept = 1 << 20
    each = PassMemory(forward=(("a", kept),), backward=(("a", -kept),))
    made = schedule(3, 6)
    for rank, in_flight in enumerate(most):
        held = WorkerAllocations(0, list(made.rows[rank]), {rank: each}, {}, measure_optimizer_memory("sgd(lr=0.1)"))
        assert replay_run(held).live_B == in_flight * kept
        again = dataclasses.replace(held, recompute=True)
        assert replay_run(again).live_B == kept


def test_larger_batch_needs_more_memory() -> None:
    result = [of(batch_size=n, workers=1, transport="shared").largest.activations_B for n in (8, 64, 512)]
    assert result == sorted(result)
    assert result[0] < result[2]


@pytest.mark.slow
def test_optimizer_state_and_strategy_copies_are_measured() -> None:
    assert measure_optimizer_memory("sgd(lr=0.1)") == measure_optimizer_memory("sgd(lr=0.2)")
    assert measure_optimizer_memory("sgd(lr=0.1,momentum=0.9)").kept == 1
    assert measure_optimizer_memory("adam(lr=0.1)").kept == 2
    assert measure_optimizer_memory("muon(lr=0.1)").one_by_one
    assert measure_strategy_copies(parse_strategy("diloco(inner=2)"), 2).kept == 2  # the centre and its velocity
    assert measure_strategy_copies(parse_strategy("replica_average"), 4).kept == 4  # a row of each worker
    assert measure_strategy_copies(parse_strategy("hogwild"), 2).kept == 0


def test_shortfall_is_reported_with_changes_that_would_fit() -> None:
    cluster = load("dgx_a100")
    task = mh.Task(model="perceptron", data="digits", optimizer="adam(lr=0.1)", batch_size=1024)
    decided = api.resolve_for_machine(task, mh.Plan(workers=2, transport="gloo")).plan
    model, splits = api.build_model_and_data(task, None)
    known = {"measured": NO_PROCESS, "data": NO_DATA}
    memory = predict_memory(task, decided, model, splits, **known)  # type: ignore[arg-type]
    assert find_memory_problem(memory, cluster, 2) is None
    room = dataclasses.replace(cluster.device.memory, value=memory.tensors_B / 1e9, unit="GB")
    small = dataclasses.replace(cluster, device=dataclasses.replace(cluster.device, memory=room))
    assert find_memory_problem(memory, small, 2, margin=0.0) is None
    problem = find_memory_problem(memory, small, 2)
    assert problem is not None
    assert "too much" in problem.rule
    cured = diagnose_memory(task, decided, model, splits, small, **known)  # type: ignore[arg-type]
    assert cured is not None
    assert "batch_size=512" in cured.cure
    assert diagnose_memory(task, decided, model, splits, small, 0.0, **known) is None  # type: ignore[arg-type]


def test_hole_is_not_reused_for_equal_size_until_tcache_is_full() -> None:
    size, heap, reached = 1 << 20, SimulatedHeap(), list[int]()
    for k in range(60):  # a step: three blocks, of which the third could lie where the first was
        heap.allocate((k, 1), size)
        heap.allocate((k, 2), size)
        heap.free((k, 1))
        heap.allocate((k, 3), size)
        heap.free((k, 2))
        heap.free((k, 3))
        reached.append(heap.reached)
    assert reached[0] >= 3 * size
    assert reached[20] == reached[-1]


def test_evaluation_counts_gathered_and_consensus_parameters() -> None:
    chunk = (("a", 1 << 10), ("a", -(1 << 10)))
    held = WorkerAllocations(
        0, [], {}, {}, measure_optimizer_memory("sgd(lr=0.1)"), evaluation_events=[chunk], chunk_B=1
    )
    assert replay_run(held).live_B == (1 << 10) + 1
    assert replay_run(dataclasses.replace(held, whole_B=1 << 20)).live_B == (1 << 20) + (1 << 10) + 1
    assert replay_run(dataclasses.replace(held, consensus_B=1 << 20, consensus_transport_B=1 << 20)).live_B == 2 << 20


def test_data_loading_peak_precedes_loading_most_code() -> None:
    started = ProcessMemory(idle_B=100 << 20, kernels_B={}, started_B=80 << 20)
    task = mh.Task(model="perceptron", data="digits", batch_size=8)
    decided = api.resolve_for_machine(task, mh.Plan(workers=1, transport="shared")).plan
    model, splits = api.build_model_and_data(task, None)
    loading = predict_memory(task, decided, model, splits, measured=started, data=DatasetMemory(0, 90 << 20)).largest
    assert (loading.phase, loading.resident_B) == ("loading", 170 << 20)


# -- whatever they are given -------------------------------------------------------------------------------------------

orders = st.lists(st.tuples(st.integers(0, 9), st.integers(1, 200_000)), max_size=60)


def _events(order: list[tuple[int, int]]) -> list[tuple[object, int]]:
    """Build events in which a block is allocated when its number first appears, and freed when it appears again."""
    there: dict[int, tuple[object, int]] = {}
    events = list[tuple[object, int]]()
    for i, (number, size) in enumerate(order):
        if number in there:
            block, of_it = there.pop(number)
            events.append((block, -of_it))
        else:
            there[number] = (number, i), size
            events.append(there[number])
    return events


@given(orders)
@settings(deadline=None)
def test_peak_bounds_the_live_bytes_at_every_moment(order: list[tuple[int, int]]) -> None:
    events = _events(order)
    moments = [compute_remaining_B(events[: i + 1]) for i in range(len(events))]
    assert compute_peak_B(events) == max(moments, default=0)


@given(orders, st.sets(st.integers(0, 59), max_size=3))
@settings(deadline=None)
def test_heap_blocks_never_overlap_and_heap_covers_live_bytes(order: list[tuple[int, int]], ends: set[int]) -> None:
    heap, live = SimulatedHeap(), dict[object, int]()
    for i, (block, size) in enumerate(_events(order)):
        if size > 0:
            heap.allocate(block, size)
            live[block] = size
        else:
            heap.free(block)
            del live[block]
        if i in ends:
            heap.pin_top()
        placed = sorted((at, at + room) for at, room in heap._blocks.values() if at >= 0)
        assert all(a[1] <= b[0] for a, b in itertools.pairwise(placed))
        assert sum(live.values()) <= heap.reached


@given(st.integers(1, 64), st.integers(1, 8))
@settings(deadline=None, max_examples=5)
def test_activations_of_a_batch_grow_in_proportion(width: int, times: int) -> None:
    model = nn.Sequential(nn.Linear(16, width), nn.Tanh(), nn.Linear(width, 4))
    kept = []
    for n in (8, 8 * times):
        (result,) = trace_passes([model], torch.zeros(n, 16), torch.zeros(n, 4), lambda y, t: (y - t).abs().sum())
        kept.append(result.kept_B - 4)  # but for the loss
    assert kept[1] == times * kept[0]
