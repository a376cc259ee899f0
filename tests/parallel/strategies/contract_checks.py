"""Runs and assertions that the contract tests of strategies share."""

import functools

import pytest
import torch

from manyhands.communication import get_transport
from manyhands.parallel.interfaces import PlanContext
from manyhands.tasks.optim import optimizers
from manyhands.tasks.optim.update_rules import is_supported_by_server
from manyhands.testing import run_ranks
from manyhands.training.plan import parse_strategy as strategy_read
from tests.parallel.strategies import jobs
from tests.parallel.strategies.jobs import problem
from tests.waiting import HANG_GUARD_S

#: Why 1e-12: float64 rounds at 1.1e-16, a step adds some hundred numbers of order 1, and there are four steps.
JOINED = 1e-12
#: Asked for again in every assertion; strategies are frozen.
strategy_from = functools.cache(strategy_read)


def setting(on: str, size: int, spec: dict) -> PlanContext:
    made = jobs.optimizer(spec["optimizer"], torch.nn.Linear(2, 2))
    return PlanContext(
        workers=size,
        transport=on,
        shares_memory=on in ("single", "threads", "shared", "simulated"),
        elementwise=optimizers.is_elementwise(made),
        stateless=optimizers.is_stateless(made),
        clip=spec["clip"] is not None,
        served=is_supported_by_server(made),
        one_sided=on == "mpi",
    )


def frozen(value: object) -> object:
    return tuple(sorted(value.items())) if isinstance(value, dict) else value


@functools.lru_cache(maxsize=1024)  # several tests look at one run, and not one after the other
def _run(text: str, on: str, size: int, spec: tuple) -> list[dict]:
    servers = strategy_from(text).count_server_ranks(in_memory=get_transport(on).has_in_memory_servers())
    return run_ranks(jobs.train, size, on=on, args=(text, dict(spec)), timeout_s=HANG_GUARD_S, servers=servers)


@functools.lru_cache(maxsize=256)
def _plain(spec: tuple) -> dict:
    with jobs.one_thread():
        return jobs.plain(dict(spec))


def run(text: str, on: str, size: int, spec: dict) -> list[dict]:
    """Every rank's `jobs.train`, or a skip where the plan would have refused the combination."""
    refused = strategy_from(text).problems(setting(on, size, spec))
    if refused:
        assert all(p.asked and p.rule and p.cure for p in refused)
        pytest.skip(f"refused at plan time: {refused[0].rule}")
    return _run(str(strategy_from(text).resolve(setting(on, size, spec))), on, size, frozen(spec))


def plain(spec: dict) -> dict:
    return _plain(frozen({**spec, "micro_batches": 1, "shares": "even", "delays": None}))


#: Their servers are not told anew what each step reaches: a parameter that was reached once goes on with zero.
SERVED = ("asynchronous", "backup_workers", "downpour")


def assert_joined(
    text: str, on: str, size: int, spec: dict, *, tolerance: float = JOINED, reference: dict | None = None
) -> None:
    """Promise 1 where the strategy makes it, promises 2 and 3 in any case. ``reference`` changes the plain run."""
    results = run(text, on, size, spec)
    if strategy_from(text).exact(setting(on, size, spec)):
        spec = spec | (reference or {})
        if text.partition("(")[0] in SERVED:
            spec = {**spec, "goes on with zero": True}
        for step, (mine, theirs) in enumerate(
            zip(results[0]["parameters"][1:], plain(spec)["parameters"], strict=True)
        ):
            assert (mine - theirs).abs().max() <= tolerance, f"after step {step}"
    assert_identical(text, results)
    assert_declared(text, results)


def assert_identical(text: str, results: list[dict]) -> None:
    if not strategy_from(text).identical:
        return
    for rank, other in enumerate(results):
        assert len(other["parameters"]) == len(results[0]["parameters"])
        for step, (a, b) in enumerate(zip(results[0]["parameters"], other["parameters"], strict=True)):
            assert torch.equal(a, b), f"rank {rank} differs from rank 0 after step {step}"


def assert_declared(text: str, results: list[dict]) -> None:
    for rank, result in enumerate(results):
        steps = zip(*result["traffic"], strict=True)  # by step: of every piece
        declared = [[sum(column) for column in zip(*pieces, strict=True)] for pieces in steps]
        for step, counted in enumerate(zip(result["sent_B"], result["messages"], strict=True)):
            if strategy_from(text).traffic_is_upper_bound:
                assert all(c <= d for c, d in zip(counted, declared[step], strict=True)), f"rank {rank} in step {step}"
            else:
                assert list(counted) == declared[step], f"rank {rank} in step {step}"


OPTIMIZERS = ("sgd", "decay", "momentum", "nesterov", "adam", "adamw", "adagrad", "rmsprop")
TOGETHER = {
    **{name: problem(optimizer=name) for name in OPTIMIZERS},
    "clip": problem(optimizer="momentum", clip=0.05),
    "clip, sgd": problem(clip=0.05),
    "clip that does not bite": problem(optimizer="momentum", clip=1e3),
    "schedule": problem(optimizer="momentum", schedule=True),
    "schedule, adam": problem(optimizer="adam", schedule=True),
    "uneven": problem(optimizer="momentum", shares="uneven"),
    "uneven, sgd": problem(shares="uneven", clip=0.05),
    "fewer samples than workers": problem(optimizer="adam", batches=(8, 2, 1, 1, 8)),
    "first batch smaller than the workers": problem(optimizer="momentum", batches=(1, 8, 1)),
    "tied": problem("tied", "nesterov"),
    "frozen": problem("frozen", "adamw"),
    "unused": problem("unused", "adamw"),
    "unused, decay": problem("unused", "decay"),
    "used later": problem("used_later", "momentum"),
    "used later, adamw": problem("used_later", "adamw", batches=(8, 8, 8, 8)),
    "used by one worker": problem("routed", "momentum", batches=(8, 8, 8, 8)),
    "used in part by one worker": problem("routed_table", "decay", batches=(8, 8, 8, 8)),
    "used by one worker, clip": problem("routed", "momentum", batches=(8, 8, 8, 8), clip=0.05),
    "conv": problem("conv", "momentum", clip=0.05),
    "tokens": problem(loss="tokens", optimizer="momentum"),
    "tokens, sgd, uneven": problem(loss="tokens", shares="uneven"),
    "weighted": problem(loss="weighted", optimizer="momentum"),
    "weighted, micro": problem(loss="weighted", optimizer="momentum", micro_batches=2),
    "sum": problem("regression", "small_sgd", "sum"),
    "sum and l2": problem("regression", "small_sgd", "sum_l2"),
    "sum and l2, uneven": problem("regression", "small_sgd", "sum_l2", shares="uneven"),
    "sum and l2, fewer samples": problem("regression", "small_sgd", "sum_l2", batches=(8, 2, 1)),
    "own loss": problem("own_loss", "momentum", "own"),
    "micro": problem(optimizer="momentum", micro_batches=3),
    "micro, uneven": problem(optimizer="momentum", micro_batches=3, shares="uneven"),
    "micro, tokens": problem(loss="tokens", optimizer="momentum", micro_batches=3),
    "micro, sum and l2": problem("regression", "small_sgd", "sum_l2", micro_batches=3),
    "micro, clip": problem(micro_batches=2, clip=0.05),
}
