"""Published formulas against their papers' numbers, their limiting cases, and simulated ranks."""

import itertools
import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.partitions.pipeline.scheduling import gpipe, interleaved, one_f_one_b, schedule
from manyhands.planning.prediction.analytic import roofline, winograd
from manyhands.research.literature.formulas import (
    bunch_mode,
    checkpoint_interval,
    formulas,
    hierarchical,
    megatron,
    null_step,
    oyama,
    paleo,
    parameter_server,
    pipeline,
    thakur,
    yan,
)
from manyhands.research.literature.formulas.thakur import HopCost

MESSAGES, BYTES, ADDED = HopCost(1, 0), HopCost(0, 1), HopCost(0, 0, 1)
HOP = HopCost(3.4e-6, 1 / 240e9, 1 / 1000e9)
ranks = st.integers(1, 40)
sizes = st.floats(1, 1e9)


@pytest.mark.parametrize("name", formulas)
def test_every_formula_names_its_paper(name):
    assert formulas.load(name).paper.year >= 1974


# -- Thakur et al.: collectives ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("formula", "expected"),
    [
        (thakur.ring_all_reduce_s, {3: (4, 4 / 3, 2 / 3), 5: (8, 8 / 5, 4 / 5), 6: (10, 5 / 3, 5 / 6)}),
        (thakur.ring_reduce_scatter_s, {3: (2, 2 / 3, 2 / 3), 5: (4, 4 / 5, 4 / 5), 6: (5, 5 / 6, 5 / 6)}),
        (thakur.ring_all_gather_s, {3: (2, 2 / 3, 0), 5: (4, 4 / 5, 0), 6: (5, 5 / 6, 0)}),
        (thakur.recursive_doubling_all_reduce_s, {3: (3, 3, 2), 6: (4, 4, 3), 8: (3, 3, 3)}),
        (
            thakur.recursive_halving_reduce_scatter_s,
            {3: (3, 2, 5 / 3), 5: (4, 11 / 5, 2), 6: (4, 13 / 6, 2), 7: (4, 2, 13 / 7), 8: (3, 7 / 8, 7 / 8)},
        ),
        (thakur.recursive_doubling_all_gather_s, {3: (3, 2, 0), 5: (4, 11 / 5, 0), 7: (4, 2, 0), 8: (3, 7 / 8, 0)}),
        (thakur.rabenseifner_all_reduce_s, {3: (4, 3, 3 / 2), 6: (6, 7 / 2, 7 / 4), 8: (6, 7 / 4, 7 / 8)}),
        (thakur.binomial_broadcast_s, {2: (1, 1, 0), 3: (2, 2, 0), 8: (3, 3, 0)}),
        (thakur.binomial_reduce_s, {2: (1, 1, 1), 3: (2, 2, 2), 8: (3, 3, 3)}),
    ],
)
def test_collective_formulas_match_simulated_counts(formula, expected):
    """Messages in a row, and the parts of the vector sent and added in them, from playing the ranks one by one."""
    for size, counts in expected.items():
        assert [formula(1.0, size, hop) for hop in (MESSAGES, BYTES, ADDED)] == pytest.approx(counts, rel=1e-12)


@given(sizes, ranks)
def test_default_all_reduce_is_the_fastest_algorithm(size_B, p):
    best = thakur.all_reduce_s(size_B, p, HOP)
    assert all(best <= thakur.all_reduce_s(size_B, p, HOP, algorithm=name) for name in thakur.ALL_REDUCES)


def test_recursive_doubling_wins_only_for_small_vectors():
    fastest = [min(thakur.ALL_REDUCES, key=lambda a: thakur.all_reduce_s(n, 16, HOP, algorithm=a)) for n in (8, 1e9)]
    assert fastest[0] == "recursive_doubling"
    assert fastest[1] != "recursive_doubling"


def test_one_rank_is_free_and_unknown_algorithm_is_rejected():
    assert thakur.all_reduce_s(1e6, 1, HOP) == 0
    with pytest.raises(UnknownName, match="rabenseifner"):
        thakur.all_reduce_s(1e6, 2, HOP, algorithm="rabenseifer")


@given(sizes, st.integers(2, 40))
def test_a_reduce_scatter_and_a_gather_are_an_all_reduce(size_B, p):
    halves = thakur.ring_reduce_scatter_s(size_B, p, HOP) + thakur.ring_all_gather_s(size_B, p, HOP)
    assert halves == pytest.approx(thakur.ring_all_reduce_s(size_B, p, HOP), rel=1e-12)


def test_bruck_pairwise_and_scatter_gather_costs():
    assert thakur.bruck_all_gather_s(6.0, 6, MESSAGES) == 3
    assert thakur.bruck_all_gather_s(6.0, 6, BYTES) == 5
    assert thakur.pairwise_all_to_all_s(8.0, 8, HopCost(1, 1)) == 7 + 7
    assert thakur.bruck_all_to_all_s(8.0, 8, HopCost(1, 1)) == 3 + 12
    assert thakur.scatter_gather_broadcast_s(8.0, 8, HopCost(1, 1)) == 3 + 7 + 14


# -- levels ------------------------------------------------------------------------------------------------------------


@given(sizes, st.integers(2, 9))
def test_one_level_is_the_flat_all_reduce(size_B, p):
    assert hierarchical.all_reduce_s(size_B, [(p, HOP)]) == thakur.ring_all_reduce_s(size_B, p, HOP)


@given(sizes, st.integers(2, 9), st.integers(2, 9))
def test_levels_move_as_many_bytes_as_one_ring(size_B, p, q):
    """2(p−1)/p·n within and 2(q−1)/q·n/p between are 2(pq−1)/(pq)·n: bandwidth optimal, whatever the levels."""
    levels = hierarchical.all_reduce_s(size_B, [(p, BYTES), (q, BYTES)])
    assert levels == pytest.approx(thakur.ring_all_reduce_s(size_B, p * q, BYTES), rel=1e-12)


def test_the_outer_link_carries_the_least():
    slow = HopCost(0, 1.0)
    assert hierarchical.all_reduce_s(8.0, [(8, HopCost(0, 0)), (2, slow)]) == thakur.ring_all_reduce_s(1.0, 2, slow)
    assert hierarchical.all_reduce_s(8.0, []) == 0


# -- parameter server --------------------------------------------------------------------------------------------------


@given(st.integers(1, 64), st.floats(1e8, 1e11), st.floats(1e8, 1e11))
def test_with_enough_servers_the_workers_own_port_is_the_bound(workers, worker_Bps, server_Bps):
    servers = parameter_server.min_servers_needed(workers, worker_Bps=worker_Bps, server_Bps=server_Bps)
    seconds = parameter_server.exchange_s(1e8, workers, servers, worker_Bps=worker_Bps, server_Bps=server_Bps)
    assert seconds == pytest.approx(2e8 / worker_Bps, rel=1e-9)
    if servers > 1:
        less = parameter_server.exchange_s(1e8, workers, servers - 1, worker_Bps=worker_Bps, server_Bps=server_Bps)
        assert less >= seconds * (1 - 1e-9)


# -- Paleo -------------------------------------------------------------------------------------------------------------

GPU = paleo.Platform(peak_flops_per_s=6.144e12, memory_Bps=336.5e9, network_Bps=2.5e9)
LAYERS = [paleo.PaleoLayer(1e11, 2e8, 1e8), paleo.PaleoLayer(2e10, 1e9, 1e8)]


def test_a_layer_reads_computes_and_writes_one_after_the_other():
    assert paleo.layer_s(LAYERS[0], GPU) == pytest.approx(3e8 / 336.5e9 + 1e11 / 6.144e12, rel=1e-12)


@pytest.mark.parametrize(("scheme", "times"), [("one_to_all", 14), ("tree", 6), ("butterfly", 3)])
def test_paleo_exchange_schemes(scheme, times):
    assert paleo.exchange_s(2.5e9, 8, GPU, scheme=scheme) == times
    assert paleo.exchange_s(2.5e9, 1, GPU, scheme=scheme) == 0


def test_a_step_is_its_layers_and_the_exchange():
    alone = paleo.step_s(LAYERS, 2.5e9, 1, GPU)
    assert alone == pytest.approx(sum(paleo.layer_s(x, GPU) for x in LAYERS), rel=1e-12)
    assert paleo.step_s(LAYERS, 2.5e9, 8, GPU, scheme="butterfly") == pytest.approx(alone + 3, rel=1e-12)


def test_hybrid_parallelism_exchanges_no_dense_weights():
    conv, dense = LAYERS[:1], LAYERS[1:]
    seconds = paleo.hybrid_step_s(conv, dense, 0.0, 0.0, 4, GPU)
    assert seconds == pytest.approx(paleo.layer_s(conv[0], GPU) + paleo.layer_s(dense[0], GPU) / 4, rel=1e-12)


@given(st.floats(0.05, 1.0))
def test_percent_of_peak_is_recovered_from_timings(percent):
    real = paleo.Platform(GPU.peak_flops_per_s, GPU.memory_Bps, percent_of_peak=percent)
    pairs = [(paleo.layer_s(x, GPU), paleo.layer_s(x, real)) for x in LAYERS]
    assert paleo.fit_percent_of_peak(pairs) == pytest.approx(percent, rel=1e-12)


# -- roofline, Winograd ------------------------------------------------------------------------------------------------


def test_roofline_bounds_are_equal_at_the_ridge():
    machine = {"peak_flops_per_s": 10.6e12, "memory_Bps": 732e9}
    at = roofline.compute_ridge_point(**machine)
    assert roofline.compute_min_time_s(at * 1e9, 1e9, **machine) == pytest.approx(1e9 / 732e9, rel=1e-12)
    assert roofline.compute_min_time_s(2 * at * 1e9, 1e9, **machine) == pytest.approx(2e9 / 732e9, rel=1e-12)
    assert roofline.compute_min_time_s(at * 1e8, 1e9, **machine) == pytest.approx(1e9 / 732e9, rel=1e-12)


@pytest.mark.parametrize(("tile", "kernel", "fewer"), [(2, 3, 2.25), (4, 3, 4.0), (4, 5, 6.25), (6, 3, 5.0625)])
def test_winograd_savings_match_the_paper(tile, kernel, fewer):
    conv = winograd.ConvolutionShape(2, 3, 5, 12, 24, kernel)
    assert winograd.count_direct_multiplications(conv) / winograd.count_multiplications(conv, tile) == fewer


def test_partial_winograd_tiles_count_as_whole():
    conv = winograd.ConvolutionShape(1, 1, 1, 5, 5, 3)
    assert winograd.count_multiplications(conv, 4) == 4 * 36
    assert winograd.count_transformed_elements(conv, 4) == (4 * 36, 4 * 36, 36)


# -- Oyama et al.: asynchronous SGD ------------------------------------------------------------------------------------

periods = st.floats(1e-3, 10)


@given(st.integers(1, 20), st.integers(1, 300), periods, periods)
def test_effective_batch_conserves_gradients(workers, batch, gradient_s, update_s):
    distribution = oyama.effective_batch(workers, batch, gradient_s, update_s)
    assert math.fsum(distribution.probabilities) == pytest.approx(1, abs=1e-12)
    assert distribution.mean == pytest.approx(workers * batch * update_s / gradient_s, rel=1e-9)


@given(periods, periods)
def test_the_mean_staleness_is_the_ratio_of_the_two_times(gradient_s, update_s):
    distribution = oyama.staleness_distribution(gradient_s, update_s)
    assert distribution.mean == pytest.approx(gradient_s / update_s, rel=1e-9)
    assert len(distribution.probabilities) <= 2


def test_effective_batch_matches_random_phase_simulation():
    workers, batch, gradient_s, update_s = 6, 50, 0.35, 1.0
    draw, seen, rounds = random.Random(3), {}, 40_000
    for _ in range(rounds):
        # Events of a worker at phase, phase + T_g, …; how many of them lie in an interval of T_u.
        events = sum(math.floor((update_s - draw.uniform(0, gradient_s)) / gradient_s) + 1 for _ in range(workers))
        seen[events * batch] = seen.get(events * batch, 0) + 1
    distribution = oyama.effective_batch(workers, batch, gradient_s, update_s)
    for value, p in zip(distribution.values, distribution.probabilities, strict=True):
        assert seen.get(value, 0) / rounds == pytest.approx(p, abs=4 * math.sqrt(0.25 / rounds))
    assert sum(seen.values()) == sum(n for v, n in seen.items() if v in distribution.values)


def test_equal_workers_have_staleness_of_workers_minus_one():
    distribution = oyama.server_staleness([2.0] * 5, 0)
    assert (distribution.first, distribution.probabilities) == (4, (1.0,))


def test_slow_worker_is_staler_than_fast_ones():
    cycles = [1.0, 1.0, 4.0]
    means = [oyama.server_staleness(cycles, w).mean for w in range(3)]
    assert means == pytest.approx([1.25, 1.25, 8.0], rel=1e-12)
    assert oyama.server_staleness(cycles, 0).quantile(0.5) == 1
    assert oyama.server_staleness(cycles, 0).variance == pytest.approx(0.25 * 0.75, rel=1e-12)


def test_server_limits_the_cycle_after_saturation():
    assert oyama.server_cycle_s(3, 1.0, 0.1) == 1.1
    assert oyama.server_cycle_s(20, 1.0, 0.1) == 2.0
    assert oyama.sweep_s(60_000, 4, 50, 0.01) == pytest.approx(3.0, rel=1e-12)


# -- Yan et al.: partitions, replicas, servers, threads ----------------------------------------------------------------

NET = [yan.YanLayer(2e8, 4e5, 1e7), yan.YanLayer(4e8, 2e5, 4e7), yan.YanLayer(1e8, 4e3, 8e7)]
XEON = yan.YanMachine(flops_per_s=2e10, interference=0.1, threads=8, network_Bps=1.25e9, latency_s=5e-5)


def test_one_machine_alone_is_serial_training():
    seconds = yan.epoch_s(NET, XEON, yan.MachineAllocation(1, 1, 0, 1), examples=1000, batch=10)
    assert seconds == pytest.approx(1000 * 7e8 / 2e10, rel=1e-12)


def test_threads_without_interference_scale_linearly():
    alone = yan.YanMachine(2e10, 0.0, 8, 1.25e9)
    one, eight = (yan.epoch_s(NET, alone, yan.MachineAllocation(1, 1, 0, h), examples=800, batch=8) for h in (1, 8))
    assert one / eight == pytest.approx(8, rel=1e-12)
    assert yan.machine_flops_per_s(XEON, 8) / yan.machine_flops_per_s(XEON, 1) == pytest.approx(8 / 1.7, rel=1e-12)


def test_a_free_network_makes_replicas_and_partitions_linear():
    free = yan.YanMachine(2e10, 0.0, 1, math.inf)
    serial = yan.epoch_s(NET, free, yan.MachineAllocation(1, 1, 0, 1), examples=1000, batch=10)
    for p, r in ((4, 1), (1, 4), (2, 3)):
        seconds = yan.epoch_s(NET, free, yan.MachineAllocation(p, r, 1, 1), examples=1000, batch=10)
        assert seconds == pytest.approx(serial / (p * r), rel=1e-12)


@pytest.mark.parametrize(("network_Bps", "batch"), list(itertools.product((1.25e7, 1.25e8, 1.25e10), (1, 64))))
@pytest.mark.parametrize("overlapped", [True, False])
def test_best_allocation_matches_exhaustive_search(network_Bps, batch, overlapped):
    machine = yan.YanMachine(2e10, 0.3, 4, network_Bps, 5e-5)
    options = {"examples": 10_000, "batch": batch, "overlapped": overlapped}
    best = yan.epoch_s(NET, machine, yan.find_best_allocation(NET, machine, 9, **options), **options)
    exhaustive_best = min(yan.epoch_s(NET, machine, c, **options) for c in yan.iter_allocations(9, 4))
    assert best == pytest.approx(exhaustive_best, rel=1e-12)


def test_memory_limit_forces_partitions_or_is_rejected():
    options = {"examples": 1000, "batch": 10}
    assert yan.find_best_allocation(NET, XEON, 8, memory_B=4e7, **options).partitions >= 4
    with pytest.raises(BadInput, match="13 would"):
        yan.find_best_allocation(NET, XEON, 8, memory_B=1e7, **options)


# -- Färber & Asanović: bunches ----------------------------------------------------------------------------------------

SPEECH, SPERT = (153, 1000, 56), bunch_mode.NodeSpeeds(connections_per_s=1.2e8, word_s=4e-8, message_s=1e-6)


def test_an_online_pattern_on_one_node_is_plain_training():
    plain = bunch_mode.count_weights(SPEECH) / SPERT.connections_per_s
    assert bunch_mode.pattern_parallel_s(SPEECH, 1, 1, SPERT) == pytest.approx(plain, rel=1e-12)
    assert bunch_mode.network_parallel_s(SPEECH, 1, 1, SPERT) == pytest.approx(plain, rel=1e-12)
    assert bunch_mode.connection_updates_per_s(SPEECH, 1, plain) == pytest.approx(1.2e8, rel=1e-12)


@pytest.mark.parametrize("units", [(64, 128, 64), (64, 128, 128, 64)])
@pytest.mark.parametrize("nodes", [2, 4, 8])
def test_the_two_cost_models_are_equal_at_the_crossover(units, nodes):
    where = bunch_mode.crossover_bunch_size(units, nodes, SPERT)
    below, above = (max(1, int(where * x)) // nodes * nodes for x in (0.5, 2.0))
    for bunch, quicker in ((below, "network"), (above + nodes, "pattern")):
        if bunch:
            pattern = bunch_mode.pattern_parallel_s(units, bunch, nodes, SPERT)
            network = bunch_mode.network_parallel_s(units, bunch, nodes, SPERT)
            assert ("network" if network < pattern else "pattern") == quicker


def test_no_crossover_without_hidden_layers():
    assert bunch_mode.crossover_bunch_size((10, 10), 4, SPERT) == math.inf


def test_eight_nodes_reach_the_rate_that_the_paper_predicts():
    """More than 530 MCUPS on 5 nodes, more than 800 on 8: 1.5 times as much, of 1.6 at most."""
    bunch = 4000
    rates = [
        bunch_mode.connection_updates_per_s(SPEECH, bunch, bunch_mode.pattern_parallel_s(SPEECH, bunch, p, SPERT))
        for p in (5, 8)
    ]
    assert rates[0] > 530e6
    assert rates[1] > 800e6
    assert rates[1] / rates[0] < 8 / 5


# -- Abadi et al.: the null step ---------------------------------------------------------------------------------------

#: From the paper's figures for one worker: 100 MB in 147 ms and 1 GB in 1.01 s; scalars, 1.8 ms to 8.8 ms at 100.
_BPS = (1e9 - 1e8) / (1.01 - 0.147)
SERVICE = null_step.ServerPool(16, worker_Bps=_BPS, server_Bps=_BPS, step_s=0.147 - 1e8 / _BPS, per_worker_s=0.0)
SCALAR = null_step.ServerPool(16, worker_Bps=_BPS, server_Bps=_BPS, step_s=1.73e-3, per_worker_s=(8.8e-3 - 1.8e-3) / 99)


@pytest.mark.parametrize(("moved_B", "measured_s", "within"), [(1e8, 0.613, 0.1), (1e9, 7.16, 0.2)])
def test_one_worker_timing_predicts_a_hundred_workers(moved_B, measured_s, within):
    assert null_step.step_s(moved_B, 100, SERVICE) == pytest.approx(measured_s, rel=within)


def test_scalars_cost_coordination_only():
    assert null_step.step_s(4 * 16, 1, SCALAR) == pytest.approx(1.8e-3, rel=0.01)
    assert null_step.step_s(4 * 16, 100, SCALAR) == pytest.approx(8.8e-3, rel=0.01)


def test_a_sparse_step_takes_milliseconds_whatever_the_table():
    row_B = 32 * 1024.0
    assert null_step.step_s(null_step.sparse_B(32, row_B), 1, SCALAR) < 20e-3


def test_backup_workers_gain_only_if_the_step_shortens():
    """Figure 8: four backups cut the median step by 23 % to 1.93 s; divided by 54/50 that gains 20 %."""
    assert null_step.backup_gain(1.93 / 0.77, 1.93, 50, 4) == pytest.approx(1.2, abs=0.01)
    assert null_step.backup_gain(2.0, 2.0, 50, 5) < 1


# -- pipelines ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("stages", "micro_batches"), [(2, 4), (4, 8), (4, 4), (3, 7)])
@pytest.mark.parametrize("make", [gpipe.gpipe, one_f_one_b.one_f_one_b])
def test_pipeline_step_matches_the_simulated_schedule(make, stages, micro_batches):
    rows = make(stages, micro_batches)
    assert pipeline.bubble_fraction(stages, micro_batches) == pytest.approx(
        schedule.compute_bubble_fraction(rows), rel=1e-12
    )
    assert pipeline.step_s(1, 1, stages, micro_batches) == pytest.approx(schedule.compute_makespan(rows), rel=1e-12)
    held = [pipeline.max_in_flight(s, stages, micro_batches, flush=make is gpipe.gpipe) for s in range(stages)]
    assert held == schedule.count_peak_in_flight(rows)


@pytest.mark.parametrize("chunks", [2, 4])
def test_interleaving_divides_the_bubble(chunks):
    rows = interleaved.interleaved(4, 8, chunks=chunks)
    assert pipeline.bubble_fraction(4, 8, chunks) == pytest.approx(schedule.compute_bubble_fraction(rows), rel=1e-12)
    # The schedule's unit is a chunk's forward; a stage has ``chunks`` of them.
    assert pipeline.step_s(chunks, chunks, 4, 8, chunks=chunks) == pytest.approx(
        schedule.compute_makespan(rows), rel=1e-12
    )


def test_transfer_time_is_paid_once_in_each_direction():
    assert pipeline.step_s(1, 2, 4, 8, hand_over_s=0.5) == pipeline.step_s(1, 2, 4, 8) + 3


# -- Megatron ----------------------------------------------------------------------------------------------------------

GPT_22B = megatron.TransformerShape(48, 6144, 64)
GPT_175B = megatron.TransformerShape(96, 12288, 96)
GPT_530B = megatron.TransformerShape(105, 20480, 128)


def test_megatron_flops_match_the_closed_form():
    for m, sequences in ((GPT_22B, 4), (GPT_175B, 64)):
        s, l, h, v = m.length, m.layers, m.width, m.vocabulary  # noqa: E741
        full = 96 * sequences * s * l * h**2 * (1 + s / (6 * h) + v / (16 * l * h))
        plain = 72 * sequences * s * l * h**2 * (1 + s / (6 * h) + v / (12 * l * h))
        assert megatron.flops_per_step(m, sequences, recompute="full") == pytest.approx(full, rel=1e-12)
        assert megatron.flops_per_step(m, sequences) == pytest.approx(plain, rel=1e-12)
        assert plain < megatron.flops_per_step(m, sequences, recompute="attention") < full


@pytest.mark.parametrize(
    ("model", "micro_batch", "pipeline", "chunks", "recompute", "gib"),
    [
        (GPT_22B, 4, 1, 1, "none", 59.25),
        (GPT_22B, 4, 1, 1, "attention", 9.5625),
        (GPT_175B, 1, 8, 3, "none", 66.84375),
        (GPT_175B, 1, 8, 3, "attention", 12.3515625),
        (GPT_530B, 1, 35, 3, "none", 114.0234375),
        (GPT_530B, 1, 35, 3, "attention", 23.076171875),
    ],
)
def test_activations_are_those_of_figure_1_of_korthikanti(model, micro_batch, pipeline, chunks, recompute, gib):
    held = megatron.activation_B(
        model, micro_batch, 8, pipeline, chunks=chunks, recompute=recompute, sequence_parallel=recompute == "attention"
    )
    assert held / 2**30 == pytest.approx(gib, rel=1e-12)


def test_full_recomputation_keeps_only_the_layer_input():
    assert megatron.activation_B_per_layer(GPT_22B, 4, 8, recompute="full") == 2 * 2048 * 4 * 6144
    traffic = [megatron.tensor_traffic_B(GPT_22B, 4, recompute=r) for r in ("none", "full")]
    assert traffic[1] / traffic[0] == 1.5


# -- checkpoints -------------------------------------------------------------------------------------------------------


@given(st.floats(1, 100), st.floats(1e5, 1e7))
def test_daly_refines_young_where_failures_are_rare(write_s, failure_s):
    young, daly = (
        f(write_s, failure_s) for f in (checkpoint_interval.young_s, checkpoint_interval.compute_daly_interval_s)
    )
    assert daly == pytest.approx(young, rel=0.03)


def test_daly_interval_minimizes_the_expected_time():
    write_s, failure_s = 60.0, 3600.0
    best = min(range(60, 3600), key=lambda t: checkpoint_interval.wall_s(1e6, t, write_s, 30, failure_s))
    assert checkpoint_interval.compute_daly_interval_s(write_s, failure_s) == pytest.approx(best, rel=0.005)
    assert checkpoint_interval.compute_daly_interval_s(7200, 3600) == 3600


def test_cluster_failing_every_three_hours_is_90_percent_efficient():
    """419 unexpected interruptions of 16,384 devices in 54 days: one in 3.1 h."""
    failure_s = 54 * 86400 / 419
    interval = checkpoint_interval.compute_daly_interval_s(30, failure_s)
    assert 1e6 / checkpoint_interval.wall_s(1e6, interval, 30, 60, failure_s) > 0.9
