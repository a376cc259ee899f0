"""Generated loops, in which new things happen at late steps, observe what they do in a process without manyhands.

A longer run: ``python -m tests.engine.tape.test_generated_loops COUNT SEED [interpreter | fake | gpu]``.
"""

import collections
import contextlib
import json
import subprocess
import sys
from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, assume, given, reject, seed, settings
from hypothesis import strategies as st

import manyhands as mh
from manyhands._internal.graph_switch import turn_graphs_on
from manyhands._internal.torch_compat.modes import list_function_modes
from manyhands.engine.tape.follow import boundaries
from manyhands.engine.tape.ir import functions
from manyhands.engine.tape.match import device_calls
from manyhands.engine.tape.policy import loops as loop_policy
from manyhands.engine.tape.replay import recording
from tests import guards
from tests.engine.tape import loops
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.fake_gpu import use_fake_gpu, use_interpreter
from tests.engine.tape.loops import CHOICES, CONTEXTS, DIVISIONS, ENDINGS, EVENTS, OPERATIONS, RETENTIONS, STEPS, Loop
from tests.engine.tape.programs import needs_library
from tests.torch_versions import EXPORT_OBSTACLE, IS_OLD_TORCH

pytestmark = needs_library

#: Nine steps of float32; a missed or stale operation changes results by far more.
TOLERANCE = {"rtol": 2e-4, "atol": 2e-5}
ALWAYS, LATE = list(range(STEPS)), [5]
#: Operations that leave some or all of their steps to torch.
BY_TORCH = {
    *("mask", "count", "function", "hook_tensor", "change_input", "hook_parameter", "script", "func.grad", "vmap"),
    *("subclass", "checkpoint", "catch_bad_index", "catch_bad_matrix", "pack", "align", "scale_by_variable"),
    *(
        "checkpointed block",
        "checkpointed tanh",
        "reentrant block",
        "hook_earlier",
        "change_after_region",
        "second_head",
    ),
    *("pass twice", "tensors as numbers", "read an earlier result"),
    *CHOICES,
    *DIVISIONS,
    *(name for name in EVENTS if not name.startswith(("read", "keep", "set", "refer"))),
}
#: A GPU ends the process at a bad index. The others' draws depend on values, which the fake GPU cannot follow.
NOT_ON_GPU = {"catch_bad_index", "rrelu", "poisson"}
ORDINARY = [name for name in OPERATIONS if name not in BY_TORCH]

late_steps = st.integers(1, STEPS - 1).flatmap(lambda n: st.sampled_from([[n], ALWAYS[n:], ALWAYS[n::2]]))
operands = st.integers(1, 3)
places = st.sampled_from(["thread", *CONTEXTS]) | st.just("thread")
any_operation = st.sampled_from(list(OPERATIONS))
#: Operations that end a region.
CUTS = ["function", "hook_tensor", "mask", "checkpointed block", "hook_earlier", "change_after_region", "read all"]
DERIVATIVES = [
    "differentiate",
    "differentiate_output",
    "differentiate_twice",
    "differentiate_parts",
    "keep",
    "pass twice",
]
REWRITTEN = [
    "count in inference",
    "count distinct",
    "tensors as numbers",
    "pure function",
    "part of a pure function",
    "scale_by_variable",
    "repeated layer",
    "filter_modes",
]
TAGS = ["tag", "tagged input"]
STOCK = [name for name in OPERATIONS if name.startswith("stock")]
statements = st.one_of(
    st.tuples(st.sampled_from(REWRITTEN), st.just(ALWAYS), operands, operands, st.none() | places, late_steps),
    st.tuples(st.sampled_from(STOCK), st.just(ALWAYS), operands, operands, st.none() | places, late_steps),
    st.tuples(st.sampled_from(TAGS), late_steps | st.just(ALWAYS), operands, operands, st.none(), st.just([])),
    st.tuples(st.sampled_from(list(CHOICES)), st.just(ALWAYS), operands, operands, st.none(), st.just([])),
    st.tuples(st.sampled_from(list(DIVISIONS)), st.just(ALWAYS), operands, operands, st.none(), st.just([])),
    st.tuples(st.sampled_from(DERIVATIVES), st.just(ALWAYS), operands, operands, st.none(), st.just([])),
    st.tuples(st.sampled_from(CUTS), st.just(ALWAYS), operands, operands, st.none(), st.just([])),
    st.tuples(st.sampled_from(ORDINARY), st.just(ALWAYS), operands, operands, st.none(), st.just([])),
    st.tuples(st.sampled_from(ORDINARY), st.just(ALWAYS), operands, operands, places, late_steps),
    st.tuples(any_operation, late_steps, operands, operands, st.none(), st.just([])),
    st.tuples(any_operation, late_steps | st.just(ALWAYS), operands, operands, st.none() | places, st.just(ALWAYS)),
)
generated_loops = st.fixed_dictionaries(
    {"body": st.lists(statements, min_size=1, max_size=6)}
    | dict.fromkeys(["accumulates", "appears", "unrolls"], st.booleans()),
    optional={
        "rows": late_steps.map(lambda steps: [3 if step in steps else 4 for step in ALWAYS])
        # Six rows equal the width by chance.
        | st.lists(st.sampled_from([0, 1, *2 * [2, 3, 4, 5, 6, 7, 12, 17]]), min_size=STEPS, max_size=STEPS),
        "rebinding": st.tuples(st.sampled_from(list(loops.REBINDINGS)), late_steps),
        "ending": st.tuples(st.sampled_from(list(ENDINGS)), late_steps | st.just(ALWAYS)),
    },
)


def start_plain_process(*words):
    return subprocess.Popen(
        [sys.executable, loops.__file__, *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


@pytest.fixture(scope="module")
def plain():
    with guards.session_scope():
        process = start_plain_process()
    with process:
        yield process


def join_numbers(seen):
    return np.concatenate([np.ravel(x) for _, x in seen])


def is_chaotic(appears, unrolls, **description):
    """Whether plain torch disagrees with itself if its first weights are rounded differently."""
    expected, loop = join_numbers(Loop(**description).run()), Loop(**description)
    generator = torch.Generator().manual_seed(0)
    for p in loop.model.parameters():
        p.data.mul_(1 + 1e-7 * torch.randn(p.shape, generator=generator))
    return not np.allclose(join_numbers(loop.run()), expected, equal_nan=True, **TOLERANCE)


def check_loop(plain, *, checks=False, appears=False, unrolls=False, **description):
    """Assert that a loop observes the same here and in the ``plain`` process; return its report."""
    plain.stdin.write(json.dumps(description) + "\n")
    plain.stdin.flush()
    functions._known.clear()  # or earlier loops would use up the values that a variable may have
    try:
        loop = Loop(**description)
        context = contextlib.nullcontext() if checks else without_periodic_checks()
        objects = () if appears or "rebinding" in description else (loop.model, loop.large, loop.optimizer)
        any_batch = mock.patch.object(boundaries, "MIN_FEATURE_ELEMENTS", 1)
        rounds = mock.patch.object(loop_policy, "MAX_ROUNDS", 1 + unrolls)
        launches = mock.patch.object(device_calls, "PART_S", 3 * device_calls.MIN_OPERATOR_S if unrolls else 1)
        with context, any_batch, rounds, launches, without_budget(), mh.accelerate(*objects) as acceleration:
            actual = loop.run()
    finally:
        expected = json.loads(plain.stdout.readline())
    assert not list_function_modes()
    for (ours, _), (theirs, _) in zip(actual, expected, strict=True):
        assert ours == theirs, (ours, theirs)
    np.testing.assert_allclose(join_numbers(actual), join_numbers(expected), **TOLERANCE)
    reasons = acceleration.report().torch_steps
    assert not [x for x in reasons if "differs from torch" in x or "recording it fails" in x or "played again" in x]
    return acceleration.report()


def check_generated_loops(plain, count, number=0, device="cpu"):
    """Check ``count`` loops; return how many loops and steps were native."""
    totals = collections.Counter()

    @seed(number)
    @settings(max_examples=count, deadline=None, database=None, suppress_health_check=list(HealthCheck))
    @given(generated_loops)
    def check(description):
        assume(device == "cpu" or not {name for name, *_ in description["body"]} & NOT_ON_GPU)
        description = description | {"device": device}
        try:
            native = check_loop(plain, **description).native_steps
        except AssertionError as error:
            if "Not equal to tolerance" in str(error) and is_chaotic(**description):
                totals.update(chaotic=1)
                reject()  # it has no answer to compare with, so another loop takes its place
            raise
        totals.update(loops=1, loops_with_native_steps=native > 0, steps=STEPS, native_steps=native)

    check()
    return totals


@pytest.mark.wide
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [20, pytest.param(1000, marks=[pytest.mark.slow, pytest.mark.extra])])
def test_generated_loops_equal_plain_torch(plain, count):
    totals = check_generated_loops(plain, count)
    assert totals["native_steps"] > totals["steps"] / 3
    assert totals["chaotic"] <= count / 200


def write(name, steps=ALWAYS, place=None, placed_steps=ALWAYS):
    return name, steps, 1, 2, place, placed_steps


def test_a_thread_with_a_finished_log_reads_a_result_in_inference_mode(plain):
    check_loop(
        plain,
        body=[
            write("repeated layer", ALWAYS, "thread", [1]),
            write("count in inference", ALWAYS, "thread", ALWAYS[1:]),
        ],
    )


def test_a_log_that_has_rejected_an_input_knows_nothing_of_its_memory(plain):
    rows = ("hook_tensor", 1, 1), ("keep", 3, 2), ("tag", 2, 3), ("detach", 3, 1)
    check_loop(plain, body=[(name, ALWAYS, a, b, None, []) for name, a, b in rows])


def test_a_buffer_that_the_step_fills_has_a_history_afterwards(plain):
    assert check_loop(plain, body=[write("fill_buffer"), write("keep")]).native_steps == STEPS


@pytest.mark.parametrize("name", ORDINARY)
def test_every_step_of_an_ordinary_loop_is_native(plain, name):
    report = check_loop(plain, body=[write("dropout"), write(name)], checks=True)
    expected = (0, {EXPORT_OBSTACLE: STEPS}) if name == "export" and EXPORT_OBSTACLE else (STEPS, {})
    assert (report.native_steps, report.torch_steps) == expected


@pytest.mark.covering
@pytest.mark.parametrize("before", ["layer", "function", "edit input"], ids=["whole", "regions", "given up"])
@pytest.mark.parametrize("name", CHOICES)
def test_the_choice_of_an_algorithm_changes_no_result(plain, name, before):
    check_loop(plain, body=[write(before), write("layer"), write(name), write("layer")], appears=True)


@pytest.mark.parametrize("name", DIVISIONS)
def test_a_step_that_has_to_be_divided_is_native_in_the_end(plain, name):
    assert check_loop(plain, body=[write("layer"), write(name), write("product")], checks=True).native_steps >= 5


def surround(statement):
    """Return a body in which the statement has deferred calls of all kinds before and after it."""
    return [*map(write, ("layer", "batch norm", "dropout", "export")), statement, write("attribute"), write("layer")]


@pytest.mark.parametrize("place", [None, pytest.param("thread", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", sorted({*BY_TORCH, *EVENTS} & {*OPERATIONS}))
def test_anything_may_happen_for_the_first_time_at_a_late_step(plain, name, place):
    assert check_loop(plain, body=surround(write(name, LATE, place))).native_steps >= LATE[0]


@pytest.mark.slow
@pytest.mark.parametrize("steps", [ALWAYS, LATE], ids=["always", "late"])
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.extra if i % 10 else ()) for i, name in enumerate(OPERATIONS)]
)
def test_anything_may_happen_to_an_instance_of_a_subclass(plain, name, steps):
    check_loop(plain, body=[write("tagged input"), write("layer"), write(name, steps), write("layer")])


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_loss_of_a_subclass_may_end_a_step_in_any_way(plain, ending):
    # An older torch starts that pass with a gradient of the subclass, after which the engine backs off.
    least = STEPS - 2 if IS_OLD_TORCH and ending == "function" else STEPS - 1
    assert check_loop(plain, body=[write("tag"), write("product")], ending=(ending, LATE)).native_steps >= least


@pytest.mark.covering
@pytest.mark.parametrize("place", ["thread", *CONTEXTS])
@pytest.mark.parametrize("name", ["batch norm", "stock layers"])
def test_recorded_calls_may_move_into_a_context_or_a_thread(plain, name, place):
    assert check_loop(plain, body=surround(write(name, ALWAYS, place, LATE))).native_steps >= STEPS - 1


def test_another_thread_may_save_a_buffer_that_a_logged_step_has_filled(plain):
    check_loop(plain, body=[write("fill_buffer"), write("layer", place="thread")])


def test_another_thread_may_save_a_buffer_that_a_replayed_step_has_changed(plain):
    check_loop(plain, body=[write("update_average"), write("saved average", LATE, "thread")])


def test_another_thread_may_take_the_data_of_a_subclass(plain):
    check_loop(plain, body=[write("tag"), write("keep data", ALWAYS, "thread", LATE)])


def test_a_weight_may_be_edited_after_a_derivative_has_read_it(plain):
    check_loop(plain, body=[write("differentiate"), write("edit weight by NumPy", LATE)])


@pytest.mark.parametrize("steps", [ALWAYS, LATE], ids=["always", "late"])
@pytest.mark.parametrize("place", ["device", "mode"])
@pytest.mark.parametrize("name", ["function", "checkpointed block", "evaluate"])
def test_a_mode_that_the_loop_enters_between_regions_ends_with_its_block(plain, name, place, steps):
    check_loop(plain, body=[write("function"), write(name, ALWAYS, place, steps), write("layer")])


def test_a_thread_keeps_no_log_of_a_step_that_another_has_ended(plain):
    body = [
        write("split", ALWAYS, "thread", ALWAYS[5:]),
        write("keep a parameter's view", ALWAYS[2::2]),
        write("stock layers", ALWAYS, "thread", ALWAYS[2:]),
        write("function"),
        ("function", ALWAYS[2:], 3, 3, "thread", ALWAYS),
    ]
    check_loop(plain, body=body)


@pytest.mark.parametrize("first", ["layer", "tag"])
@pytest.mark.parametrize("ending", ["heads", "features"])
def test_a_head_that_another_thread_computes_stays_attached_to_its_features(plain, first, ending):
    check_loop(plain, body=[write(first), write("second_head", place="thread")], ending=(ending, ALWAYS))


def test_a_view_from_under_no_grad_passes_no_gradient(plain):
    check_loop(plain, body=[write("subclass", place="no_grad"), write("layer")])


@pytest.mark.parametrize("is_region", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_late_step_may_end_in_another_way(plain, ending, is_region, monkeypatch):
    monkeypatch.setattr(recording, "MAX_BRANCH_SHARE", 0 if is_region else 1)
    report = check_loop(plain, body=[write("second_head")], ending=(ending, LATE))
    if is_region and ending == "features with a graph":  # a region that is differentiated twice is dropped
        assert report.native_steps == LATE[0]
        return
    assert report.native_steps >= STEPS - 1 - is_region  # the first step finds that it has to be a region


@pytest.mark.covering
@pytest.mark.parametrize("steps", [ALWAYS, LATE], ids=["always", "late"])
@pytest.mark.parametrize("ending", RETENTIONS)
@pytest.mark.parametrize("middle", ["dropout", "relu in place", "keep a view", "differentiate_output"])
def test_a_step_with_a_derivative_stays_one_program_if_its_graph_is_retained(plain, middle, ending, steps):
    body = [write(name) for name in ("layer", "keep", middle, "differentiate", "keep", "layer")]
    report = check_loop(plain, body=body, ending=(ending, steps))
    assert not report.divided_steps
    if ending == "retained in vain":
        assert report.native_steps == STEPS
    else:  # the program is dropped once repeating the step has cost more than it gains
        assert report.native_steps >= 3
        report.torch_steps.pop("the loop uses a graph again that comes from torch.autograd.grad", 0)
        assert sum(report.torch_steps.values()) <= ("past" in ending)  # one step may go on to the second pass in vain


@pytest.mark.parametrize("steps", [ALWAYS, LATE], ids=["always", "late"])
def test_a_later_pass_frees_the_graph_that_a_step_with_a_derivative_has_retained(plain, steps):
    body = [write("pass twice"), write("second_head", steps), write("run_wide"), write("run_wide")]
    assert check_loop(plain, body=body, ending=("heads", steps), rebinding=("move_weights", [1])).native_steps


@pytest.mark.parametrize("name", ["layer", "checkpointed tanh"])
@pytest.mark.parametrize("steps", [ALWAYS, LATE], ids=["always", "late"])
def test_a_second_derivative_through_a_region_reaches_a_result_that_its_own_node_has_saved(plain, name, steps):
    body = [write(name), write("keep"), write("function"), write("layer")]
    assert check_loop(plain, body=body, ending=("retained for a second derivative", steps)).native_steps


@pytest.mark.parametrize("place", [None, "thread"])
@pytest.mark.parametrize("name", ["variable", "old type", "make tensor alike", "apply a function"])
def test_old_idioms_take_a_result_on_any_thread(plain, name, place):
    check_loop(plain, body=surround(write(name, ALWAYS, place, LATE)))


@pytest.mark.parametrize("ending", ["none", "twice", "heads", "features", "features with a graph", *RETENTIONS])
def test_a_first_derivative_may_be_kept_beside_the_second_that_the_loss_uses(plain, ending):
    report = check_loop(plain, body=[write("layer"), write("differentiate_twice")], ending=(ending, LATE))
    assert report.native_steps >= STEPS - 1
    assert not report.divided_steps


def test_a_retained_gradient_has_the_share_of_a_thread_that_has_used_a_logged_result(plain):
    in_thread, retains = ("layer", ALWAYS, 1, 1, "thread", [1]), ("retain gradient", [1], 4, 1, None, [])
    cuts = [("function", ALWAYS, 1, 1, None, [])] * 2
    check_loop(plain, body=[write("layer"), in_thread, *cuts, retains], rows=[4, 3, *[4] * 7])


@pytest.mark.covering
@pytest.mark.parametrize("rows", [[4], [4, 5, 7, 3]], ids=["constant", "varying"])
@pytest.mark.parametrize("middle", ["dropout", "function", "checkpointed block"])
@pytest.mark.parametrize("name", loops.REBINDINGS)
def test_a_model_may_get_other_tensors(plain, name, middle, rows):
    body = [write("batch norm"), write(middle), write("layer"), write("annealed")]
    assert check_loop(plain, body=body, rows=rows, rebinding=(name, [3, 6])).native_steps >= STEPS - 2


def check_on_backend(count, number, backend="native"):
    """Check generated loops on a backend. That of a real GPU changes this process for good."""
    if backend == "gpu":
        loops.use_gpu()
    context = {"native": contextlib.nullcontext, "interpreter": use_interpreter, "fake": use_fake_gpu}
    with start_plain_process(backend) as process, context.get(backend, turn_graphs_on)():
        return check_generated_loops(
            process, int(count), int(number), "cpu" if backend in ("native", "interpreter") else "gpu"
        )


@pytest.mark.wide
@pytest.mark.timeout(900)
@pytest.mark.parametrize("count", [20, pytest.param(500, marks=[pytest.mark.slow, pytest.mark.extra])])
@pytest.mark.parametrize("backend", ["interpreter", "fake"])
def test_generated_loops_equal_plain_torch_on_other_backends(backend, count):
    totals = check_on_backend(count, 0, backend)
    assert totals["native_steps"] > totals["steps"] / 3


@pytest.mark.gpu
@pytest.mark.slow
@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
@pytest.mark.parametrize("number", range(10))
def test_generated_loops_equal_plain_torch_on_a_gpu(number):
    subprocess.run([sys.executable, "-m", __name__, "30", str(number), "gpu"], check=True, timeout=300)


if __name__ == "__main__":
    sys.stdout.write(f"{dict(check_on_backend(*sys.argv[1:]))}\n")
