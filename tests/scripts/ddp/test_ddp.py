"""DistributedDataParallel on the native engine and over shared memory gives what it gives in torch over gloo."""

import dataclasses
import sys
import textwrap
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from manyhands.communication import get_transport
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput, OutOfStep, WorkerFailed
from manyhands.scripts.ddp.stops import RankProgress, find_stop
from tests.scripts.ddp import ddp_cases, strategy_cases
from tests.scripts.user_loop.launching import RUN, command, run

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(library.load() is None, reason="no native library"),
    pytest.mark.skipif(get_transport("shared").get_unavailable_reason() is not None, reason="no shared memory"),
]
slow = pytest.mark.slow

QUICK = ["plain", "unused", "accumulated"]
CASES = [
    *QUICK,
    *("joined_and_ignored", "own_hook", "two_models", "evaluated"),
    *("small_buckets", "bucket_views", "static", "called_twice", "checkpointed", "joined", "without_inputs"),
    *("late_hook", "gradient_hook", "own_collectives", "subgroup", "copied", "sparse", "exchanged"),
]
HEAD = """\
import os, signal, sys, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
parallel = torch.nn.parallel.DistributedDataParallel(model := torch.nn.Linear(50, 2, bias=False))
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(body):
    Path("train.py").write_text(HEAD + textwrap.dedent(body))
    return "train.py"


def train(folder, cases, workers, **options):
    Path(folder).mkdir()
    run(ddp_cases.__file__, folder, *cases, workers=workers, **options)
    return {(case, rank): load_file(f"{folder}/{case}-{rank}") for case in cases for rank in range(workers)}


@pytest.mark.parametrize(
    ("cases", "workers", "routes"),
    [(QUICK, 2, ["shared memory"]), pytest.param(CASES, 3, ["shared memory", "gloo"], marks=slow)],
)
def test_each_use_ends_with_torchs_weights(cases, workers, routes, capfd):
    expected = train("torch", cases, workers, engine="eager")
    assert "manyhands:" not in capfd.readouterr().err
    assert not any(tensors.pop("replays") for tensors in expected.values())
    for route in routes:
        actual = train(route, cases, workers, transport="gloo" if route == "gloo" else "auto")
        assert f"times through {route}" in capfd.readouterr().err
        replays = {key: int(tensors.pop("replays")) for key, tensors in actual.items()}
        for key, tensors in expected.items():
            tolerance = 0 if key[0] == "exchanged" else 2e-6
            torch.testing.assert_close(actual[key], tensors, rtol=0, atol=tolerance, msg=f"{route}, {key}: {{}}".format)
        assert [case for case in cases if replays[case, 0] < 5 and case not in ("sparse", "exchanged")] == []


@pytest.mark.wide
def test_compression_sends_all_in_the_end_and_outlasts_an_overflow(capfd):
    body = """
        x, total = torch.arange(50.0) * (1 + rank), torch.zeros(2, 50)
        for step in range(8):
            model.zero_grad()
            parallel(x * (torch.inf if step == 1 and rank else step == 0)).sum().backward()
            assert model.weight.grad.isfinite().all() == (step != 1)
            if step != 1:
                assert model.weight.grad.count_nonzero() <= 20
                total += model.weight.grad
        assert total.equal(1.5 * torch.arange(50.0).expand(2, 50))
    """
    run(write(body), compress="top_k(ratio=0.2)", transport="shared")
    assert ", as top_k(ratio=0.2)" in capfd.readouterr().err


@slow
@pytest.mark.parametrize(
    ("accident", "message"),
    [
        ("os.kill(os.getpid(), signal.SIGKILL)", "worker 1 .*SIGKILL"),
        ("sys.exit(0)", "rank 0 lost rank 1 while in all_reduce at step 6"),
    ],
)
def test_a_rank_that_leaves_ends_those_that_wait_in_shared_memory(accident, message):
    body = f"""
        for step in range(9):
            if (rank, step) == (1, 5):
                {accident}
            parallel(torch.ones(50)).sum().backward()
    """
    with pytest.raises(WorkerFailed, match=message):
        run(write(body))


@slow
@pytest.mark.parametrize(
    ("body", "options", "message"),
    [
        ("model(torch.ones(50)).sum().backward()", {"compress": "int8"}, "trains without DistributedDataParallel"),
        ("parallel.register_comm_hook(0, lambda _, bucket: 0); parallel(0)", {"compress": "int8"}, "hook"),
        ("", {"compress": "dgc"}, "applies momentum itself"),
        ("", {"strategy": "gossip"}, "takes synchronous, local or diloco"),
        ("parallel.join().__enter__()", {"strategy": "local"}, "different numbers of steps"),
        ("", {"engine": "compiled"}, "takes auto, native, graph or eager"),
    ],
)
@pytest.mark.sampled(count=2)
def test_options_that_cannot_apply_are_rejected(body, options, message):
    with pytest.raises(BadInput, match=message):
        run(write(body), **options)


@slow
def test_the_compiler_is_not_loaded_until_the_script_uses_it():
    body = """
        torch.optim.SGD(model.parameters()).step()
        parallel(torch.ones(50)).sum().backward()
        assert "torch._dynamo" not in sys.modules
        torch.compile(parallel, backend="eager")(torch.full([50], 3.0 * rank)).sum().backward()
        assert model.weight.grad.unique().tolist() == [2.5]
    """
    status, _, err = command(*RUN, "--workers", "2", write(body))
    assert status == 0, err


@pytest.mark.parametrize(
    "strategy", [pytest.param(x, marks=pytest.mark.wide if "diloco" in x else slow) for x in strategy_cases.SETTINGS]
)
@pytest.mark.sampled
def test_a_strategy_follows_its_formula(strategy, capfd):
    run(strategy_cases.__file__, strategy, strategy=strategy)
    assert "each has taken its last step without the others" in capfd.readouterr().err


@slow
@pytest.mark.parametrize(
    ("strategy", "workers", "transport"),
    [
        ("diloco(inner=3, fragments=2, delay=1)", 3, "gloo"),
        ("local(every=3, warmup=2, compress='int8')", 3, "shared"),
    ],
)
@pytest.mark.sampled
def test_only_updates_count_as_steps(strategy, workers, transport):
    run(strategy_cases.__file__, strategy, strategy=strategy, workers=workers, transport=transport)


LOADING = """
    optimizer, x = torch.optim.SGD(model.parameters(), lr=0.01), torch.full([50], 0.1 + 0.1 * rank)
    best = {"weight": torch.ones(2, 50)}

    def step():
        optimizer.zero_grad()
        (parallel(x) - x.sum()).square().mean().backward()
        optimizer.step()

    for _ in range(2):  # a dry run
        parallel(x).sum().backward()
    for steps_before in 0, 3, 6:
        for _ in range(steps_before):
            step()
        model.load_state_dict(best)
        for _ in range(8):
            step()
            assert (model.weight - 1).abs().max() < 1e-4, steps_before  # they are optimal, up to rounding
        model.load_state_dict({"weight": torch.zeros(2, 50)})

    for number in range(8):
        step()
        if rank == 0:  # it evaluates other weights alone
            own = {"weight": model.weight.detach().clone()}
            model.load_state_dict(best)
            model.load_state_dict(own)
"""


@pytest.mark.parametrize(
    "strategy",
    [
        pytest.param("diloco(inner=4)", marks=pytest.mark.wide),
        pytest.param("diloco(inner=4, fragments=2, delay=1)", marks=slow),
    ],
)
def test_loaded_weights_are_no_progress(strategy):
    run(write(LOADING), strategy=strategy)


@slow
def test_weights_that_one_rank_saves_and_all_load_keep_the_ranks_together():
    body = """
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for number in range(8):
            optimizer.zero_grad()
            parallel(torch.full([50], 1.0 + rank)).sum().backward()
            optimizer.step()
            if number == 5:
                dist.broadcast(weight := model.weight.detach().clone(), 0)
                model.load_state_dict({"weight": weight})
        dist.broadcast(weight := model.weight.detach().clone(), 0)
        assert torch.equal(weight, model.weight)
    """
    run(write(body), strategy="diloco(inner=4)")


STOPPING = """
    import threading
    stops = sys.modules["manyhands.scripts.ddp.stops"]

    def linger():
        looks, find = threading.Semaphore(0), stops.find_stop
        stops.find_stop = lambda *states: (looks.release(), find(*states))[1]
        for _ in range(2 * stops.CONFIRMING_LOOKS):
            looks.acquire()

    norm = torch.nn.BatchNorm1d(2)
    parallel = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(model, norm), find_unused_parameters={})
    optimizer = torch.optim.SGD(parallel.parameters())
    for step in range({} if rank else 20):
        parallel(torch.randn(3, 50)).sum().backward()
        optimizer.step()
        {}
    {}
"""


@pytest.mark.parametrize(
    ("unused", "steps", "each", "last", "cause"),
    [
        pytest.param(False, 6, "", "dist.barrier()", "waits in barrier after step 6.* step 8", marks=pytest.mark.wide),
        *(
            pytest.param(*case, marks=slow)
            for case in [
                (False, 6, "", "", "has ended after step 6, while rank 0 is at step 8"),
                (False, 6, "", "dist.all_reduce(torch.ones(1), async_op=True).wait()", "waits in wait after step 6"),
                (False, 8, "", "dist.barrier()", "waits in barrier after step 8"),  # the other sends its buffers
                (False, 6, "", "type(parallel)(model)", "waits in _verify.* after step 6"),
                (True, 6, "", "dist.barrier()", "waits in barrier after step 6"),
            ]
        ),
    ],
)
@pytest.mark.sampled(count=2)
def test_ranks_that_stop_at_different_steps_end_with_the_cause(unused, steps, each, last, cause):
    with pytest.raises(OutOfStep, match=f"different steps: rank 1 {cause}.*early stopping"):
        run(write(STOPPING.format(unused, steps, each, last)), strategy="local(every=4)")


@slow
def test_a_slow_rank_is_awaited(capfd):
    each = "linger() if rank == 0 and step in (2, 9) else None; dist.barrier() if step == 9 else None"
    run(write(STOPPING.format(False, 20, each, "linger() if rank == 0 else None")), strategy="local(every=4)")
    assert "different steps" not in capfd.readouterr().err


def test_a_rank_is_stuck_only_if_all_wait_and_one_has_left_out_its_collective():
    own = RankProgress(0, position=5, exchanges=1, collectives_before=3, collectives=4, waits_in="gather")
    ahead = RankProgress(1, position=6, collectives_before=3, collectives=3, waits_in="barrier")
    assert "rank 0 waits in gather" in find_stop(own, [ahead])
    assert not find_stop(own, [ahead, RankProgress(2, position=5)])
    assert not find_stop(own, [dataclasses.replace(ahead, waits_in="")])
    assert not find_stop(own, [dataclasses.replace(ahead, collectives_before=4, collectives=5)])
    assert "but rank 1 in barrier" in find_stop(own, [dataclasses.replace(own, rank=1, waits_in="barrier")])


OWN_RANKS = """
import os, sys, torch, torch.distributed as dist

def work(rank, machines):
    from manyhands.scripts.ddp import groups
    groups.identify_machine = lambda: machines[rank]
    if machines[rank] == "-":
        os.environ["MANYHANDS_DISABLE"] = "shared_gradients"
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=len(machines))
    parallel = torch.nn.parallel.DistributedDataParallel(model := torch.nn.Linear(50, 2, bias=False))
    for _ in range(3):
        parallel(torch.full([50], 4.0 * rank)).sum().backward()
    assert model.weight.grad.unique().tolist() == [6 * (len(machines) - 1)]
    dist.barrier()

if __name__ == "__main__":
    torch.multiprocessing.start_processes(work, (sys.argv[1],), len(sys.argv[1]), start_method=sys.argv[2])
"""


@pytest.mark.parametrize(
    ("machines", "method", "route"),
    [
        pytest.param("abac", "fork", "shared memory and gloo", marks=pytest.mark.wide),
        pytest.param("aa", "spawn", "shared memory", marks=slow),
        pytest.param("aa-a", "fork", None, marks=slow),
    ],
)
@pytest.mark.sampled
def test_ranks_that_a_script_starts_share_memory_on_each_machine(machines, method, route):
    Path("train.py").write_text(OWN_RANKS)
    words = sys.executable, "-m", "manyhands", "accelerate", "train.py", machines, method
    status, _, err = command(*words, GLOO_SOCKET_IFNAME="lo")
    assert status == 0, err
    assert f"Gradients went 3 times through {route}." in err if route else "Gradients" not in err


@slow
def test_a_timeout_raises_what_gloo_would_and_a_new_group_gets_no_stale_gradients():
    body = """
        import datetime, re
        errors = []
        for steps in (3 - rank, 1):
            group = dist.new_group(timeout=datetime.timedelta(seconds=5))
            parallel = torch.nn.parallel.DistributedDataParallel(model := torch.nn.Linear(2, 1), process_group=group)
            try:
                for _ in range(steps):
                    parallel(torch.full([2], 10.0 * steps + rank)).sum().backward()
            except RuntimeError as error:
                errors.append(str(error))
            dist.barrier()
        assert [bool(re.match("Timed out: rank 0 waited .* rank 1", x)) for x in errors] == [True] * (1 - rank), errors
        assert model.weight.grad.tolist() == [[10.5, 10.5]]
    """
    run(write(body))


@slow
def test_one_rank_may_evaluate_what_all_train_compiled():
    body = """
        compiled, optimizer = torch.compile(parallel, backend="eager"), torch.optim.SGD(model.parameters(), lr=1)
        torch.nn.init.zeros_(model.weight)
        for _ in range(4):
            optimizer.zero_grad()
            compiled(torch.full([50], 2.0 * rank)).sum().backward()
            optimizer.step()
            with torch.no_grad():
                rank or parallel(torch.ones(50))
        assert model.weight.unique().tolist() == [-4]
    """
    run(write(body), strategy="local(every=2)")


@slow
def test_a_delayed_average_is_mixed_with_each_ranks_own_steps():
    body = """
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        torch.nn.init.zeros_(model.weight)
        for expected in (-2 * rank, -4 * rank, (-2 - 6 * rank) / 2):
            optimizer.zero_grad()
            parallel(torch.full([50], 2.0 * rank)).sum().backward()
            optimizer.step()
            assert model.weight.unique().tolist() == [expected]
    """
    run(write(body), strategy="diloco(inner=2, lr=1.0, momentum=0.0, delay=1, mix=0.5)", transport="gloo")
