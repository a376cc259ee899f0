"""PyTorch's own samples of operators, modules and optimizers give its results when they are replayed on other values.

This admits operators to the lists in `deferrable`: each has to be replayed here. The whole databases take a quarter of
an hour, so only `make test-extra` runs more than a sample of them.
"""

import contextlib
import functools
import importlib
import os
from unittest import mock

import hypothesis
import pytest
import torch
from torch import distributions, nn
from torch.nn import functional as F

import manyhands as mh
from manyhands._internal.timing import use_torch_threads
from manyhands.engine.tape.ir import deferrable
from tests.engine.tape.databases import CHANGES, check_sample, isolate_torch_tests, spread, without_periodic_checks
from tests.engine.tape.programs import needs_library

pytestmark = [needs_library, pytest.mark.slow, pytest.mark.timeout(3600)]

#: Loading a database takes seconds, so the tests are its shards and not its entries.
SHARDS = 8
#: The sample has one of this many entries.
STRIDE = 32
SAMPLES = 5
#: Entries whose results are uninitialized, or that address memory outside their arguments.
UNDEFINED = ("empty", "new_empty", "resize", "as_strided", "jiterator")
#: Entries that trust their indices or finite values, so that torch itself crashes or is undefined on others.
UNCHECKED = (
    *("_segment_reduce", "_unsafe_masked", "linalg.ldl_solve", "linalg.lu_solve", "lu_solve", "linalg.lstsq"),
    *("nn.functional.ctc_loss", "nn.CTCLoss", "nn.functional.fractional", "nn.functional.embedding_bag", "linalg.eig"),
    *("grid_sampler_2d", "matrix_exp", "repeat_interleave"),
)
#: Entries whose derivatives magnify rounding beyond any tolerance on other matrices.
ILL_CONDITIONED = ("pinverse", "linalg.householder_product", "cholesky_solve")
#: Entries with a gradient whose terms cancel, and which torch rounds to bfloat16 one by one.
COARSE = ("addcdiv",)
#: Entries that torch computes beside the program. A run that may resume has no side calls, and replays them.
SIDE_CALLS = ("bincount", "unique", "unique_consecutive", "places")


def load(module, name):
    profile = hypothesis.settings.get_current_profile_name()
    database = getattr(importlib.import_module(f"torch.testing._internal.{module}"), name)
    hypothesis.settings.load_profile(profile)
    return database


def list_changes(name):
    return list(CHANGES)[: 2 if name.startswith(UNCHECKED + ILL_CONDITIONED) else None]


def check_operator(entry):
    supported = entry.supported_dtypes("cpu")
    dtypes = [dtype for dtype in (torch.float32, torch.int64, torch.complex64) if dtype in supported]
    names = set()
    for dtype in () if entry.name.startswith(UNDEFINED) else dtypes[: 1 + (torch.int64 in dtypes)]:
        has_gradients = entry.supports_autograd and dtype is torch.float32
        torch.manual_seed(0)
        samples = spread(entry.sample_inputs("cpu", dtype, has_gradients), SAMPLES if dtype is dtypes[0] else 2)
        runs = [(sample, 1) for sample in samples]
        runs += [(sample, 2) for sample in samples[-2:] if has_gradients and entry.supports_gradgrad]
        for sample, order in runs:
            args = (sample.input, *sample.args)
            names |= check_sample(entry.op, args, sample.kwargs, order=order, changes=list_changes(entry.name))
    return names


def check_module(entry):
    names = set()
    for is_training in (True, False) if entry.train_and_eval_differ else (True,):
        torch.manual_seed(0)
        samples = entry.module_inputs_func(
            entry, device="cpu", dtype=torch.float32, requires_grad=True, training=is_training
        )
        for sample in spread((x for x in samples if x.forward_input is not None), SAMPLES):
            module = entry.module_cls(*sample.constructor_input.args, **sample.constructor_input.kwargs)
            inputs = sample.forward_input
            names |= check_sample(
                module.train(is_training), inputs.args, inputs.kwargs, changes=list_changes(entry.name)
            )
    return names


def assign(x, y):
    x[torch.tensor([0, 2])] = y[:2]
    x[y > 0.5] = 0.0
    return x


#: Common calls that the databases lack. Each takes two matrices of probabilities.
OTHER_CALLS = {
    "assignment": assign,
    "affine grid": lambda x, y: F.affine_grid(x[None, :2, :3], [1, 1, 3, 3], align_corners=False),
    "all": lambda x, y: torch._is_all_true(x > y),
    "any": lambda x, y: torch._is_any_true(x > y),
    "average": lambda x, y: torch._foreach_lerp([x], [y], 0.1),
    "bag": lambda x, y: F.embedding_bag((3 * x).long(), y.detach()),
    "experts": lambda x, y: F.grouped_mm(
        x[:, :4].contiguous(), y[:, :4].repeat(2, 1, 1), offs=torch.tensor([1, 4], dtype=torch.int32)
    ),
    "half complex": lambda x, y: torch.complex(x.half(), y.half()).detach(),
    "places": lambda x, y: torch.where(torch.ones_like(x[0], dtype=torch.bool)),
    "noise": lambda x, y: torch.rand_like(x) * y + x.detach().clone().random_(3),
    "polar": lambda x, y: torch.polar(x.detach(), y.detach()),
    "shifts": lambda x, y: (9 * x).long() << 2 >> 1,
    "binomial": lambda x, y: torch.binomial((9 * x.detach()).round().abs().nan_to_num(), y.detach().nan_to_num()),
    "categorical": lambda x, y: distributions.Categorical(x).entropy(),
    "distances": lambda x, y: torch.cdist(x.repeat(7, 1), y + 2),
    "fake quantization": lambda x, y: torch.fake_quantize_per_tensor_affine(x, 0.1, 0, 0, 7),
    "gamma": lambda x, y: distributions.Gamma(x, y).rsample(),
    "gumbel": lambda x, y: F.gumbel_softmax(x + y),
    "lists": lambda x, y: torch._foreach_norm(torch._foreach_mul(torch._foreach_add([x, y], 1), [y, x])),
    "logic": lambda x, y: (x > y) & ~(x > 0.5) | (y > 0.5),
    "poisson": lambda x, y: torch.poisson(x) * y,
    "weight norm": lambda x, y: torch._weight_norm(x, y[:, :1].contiguous()),
}


def check_other_call(function):
    torch.manual_seed(0)
    return check_sample(function, [torch.rand(4, 5).add(0.01).requires_grad_() for _ in range(2)], {})


@functools.cache
def check_shard(shard, shards=SHARDS):
    """Return the operators that a part of the entries replays, and the failures by entry."""
    names, failures = set(), {}
    with isolate_torch_tests():
        entries = [(x.full_name, check_operator, x) for x in load("common_methods_invocations", "op_db")]
        entries += [(x.name, check_module, x) for x in load("common_modules", "module_db")]
        entries += [(name, check_other_call, function) for name, function in OTHER_CALLS.items()]
        for name, check, entry in entries[shard::shards]:
            try:
                # With repeated indices, torch's own unpooling depends on which thread writes last.
                with use_torch_threads(1 if "unpool" in name else torch.get_num_threads()):
                    names |= check(entry)
                if name in SIDE_CALLS:
                    with mock.patch.dict(os.environ, MANYHANDS_DISABLE="side_calls"):
                        names |= check(entry)
            except Exception as error:
                failures[name] = repr(error)
    return names, failures


def test_a_sample_of_operators_and_modules_equals_torch_on_other_values():
    names, failures = check_shard(0, STRIDE)
    assert failures == {}
    assert len(names) > 20


@pytest.mark.extra
@pytest.mark.parametrize("shard", range(SHARDS))
def test_operators_and_modules_equal_torch_on_other_values(shard):
    assert check_shard(shard)[1] == {}


@pytest.mark.parametrize(
    ("shard", "shards", "least"),
    [(1, STRIDE, 5), *(pytest.param(shard, 2, 100, marks=pytest.mark.extra) for shard in range(2))],
)
def test_operators_equal_torch_in_bfloat16(shard, shards, least, without_half_unit):
    failures, replayed = {}, set()
    with isolate_torch_tests(), use_torch_threads(1):
        for entry in load("common_methods_invocations", "op_db")[shard::shards]:
            if torch.bfloat16 in entry.supported_dtypes("cpu") and not entry.name.startswith(UNDEFINED + COARSE):
                torch.manual_seed(0)
                for x in spread(entry.sample_inputs("cpu", torch.bfloat16, entry.supports_autograd), 3):
                    try:
                        replayed |= check_sample(
                            entry.op, (x.input, *x.args), x.kwargs, changes=list_changes(entry.name)[:4]
                        )
                    except Exception as error:
                        failures[entry.full_name] = str(error)
    assert not failures, "\n".join(map(str, failures.items()))
    assert len(replayed) > least


@pytest.mark.extra
def test_each_listed_operator_is_replayed():
    replayed = set().union(*(check_shard(shard)[0] for shard in range(SHARDS)))
    assert (deferrable.DEFERRED | deferrable.IMMEDIATE) - replayed == set()


def train(optimizer_class, options, *, accelerates):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(7, 9, bias=False), nn.Tanh(), nn.Linear(9, 3, bias=False))
    optimizer = optimizer_class(model.parameters(), **options)

    def compute_loss():
        optimizer.zero_grad()
        loss = F.mse_loss(model(x), x[:, :3]) + sum(p.square().sum() for p in model.parameters())
        loss = -loss if options.get("maximize") else loss  # the loss has no maximum
        loss.backward()
        return loss.detach()

    with mh.accelerate(model, optimizer) if accelerates else contextlib.nullcontext() as acceleration:
        for _ in range(5):
            x = torch.randn(32, 7)
            optimizer.step(compute_loss)
    assert not accelerates or (acceleration.report().native_steps >= 5 and not acceleration.report().torch_steps)
    return model.state_dict()


def test_optimizers_equal_torch():
    with isolate_torch_tests(), without_periodic_checks():
        for entry in load("common_optimizers", "optim_db"):
            for sample in () if entry.only_supports_sparse_grads else entry.optim_inputs_func(device="cpu"):
                options = dict(sample.kwargs)
                if entry.optim_cls is torch.optim.LBFGS and "lr" in options:
                    # It subtracts successive gradients. At a rate of 0.001 so few digits remain that the order of the
                    # rows changes torch's own weights by 3e-4.
                    options["lr"] = 10 * options["lr"]
                actual, expected = (train(entry.optim_cls, options, accelerates=x) for x in (True, False))
                # Five steps of float32; L-BFGS stops at a change of the loss of 1e-9.
                torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4, msg=f"{entry.name}: {{}}".format)
