"""A program belongs to the structure of its calls, so other tensors are bound to code that exists."""

import contextlib
import copy
import gc
import weakref
from unittest import mock

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands._internal import comparison
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import STEPS, assert_as_torch, build_model, plain

pytestmark = needs_library


def fit(model, rows=(8, 8, 8)):
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for count in rows:
        optimizer.zero_grad()
        model(torch.randn(count, 9)).square().mean().backward()
        optimizer.step()
    return list(model.state_dict().values())


def compare(run):
    results = []
    for context in (contextlib.nullcontext, mh.accelerate):
        torch.manual_seed(0)
        with without_periodic_checks(), context() as acceleration:
            results.append(run())
    torch.testing.assert_close(*results, rtol=2e-4, atol=2e-5)
    return acceleration.report()


def test_copies_that_take_turns_share_one_program():
    def run():
        models = [model := build_model(), copy.deepcopy(model), build_model()]
        return [fit(model) for model in models * 2]

    report = compare(run)
    assert (report.programs, report.native_steps) == (1, 18)


def test_a_copy_may_begin_with_sizes_that_were_never_recorded():
    report = compare(lambda: [fit(build_model(), rows) for rows in ((5, 6, 7), (11, 6, 4), (3, 12, 12))])
    assert (report.programs, report.native_steps) == (2, 9)


CHANGES = {
    "float": lambda model: setattr(model[3], "p", 0.5),
    "text": lambda model: setattr(model[2], "approximate", "tanh"),
    "mode": lambda model: model[1].eval(),
    "frozen": lambda model: model[4].bias.requires_grad_(False),
    "tied": lambda model: setattr(model[1], "bias", model[1].weight),
    "strides": lambda model: setattr(model[4].weight, "data", torch.randn(21, 5).T),
    "width": lambda model: model.__setitem__(4, nn.Linear(21, 6)),
    "integer": lambda model: setattr(model[5], "dim", 0),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_model_that_differs_gets_code_of_its_own(name):
    def run():
        first, second = (build_model().append(nn.LogSoftmax(1)) for _ in range(2))
        CHANGES[name](second)
        return fit(first), fit(second)

    assert compare(run).programs == 2


@pytest.mark.parametrize("is_region", [False, True])
def test_code_outlives_the_memory_of_its_model(is_region):
    with without_budget(), mh.accelerate() as acceleration:
        for _ in range(2):
            model = build_model()
            if is_region:
                model[0].weight.register_hook(torch.neg)
            storages = [weakref.ref(x.untyped_storage()) for x in fit(model)]
            del model
            gc.collect()
            gc.collect()
            assert all(reference() is None for reference in storages)
    assert acceleration.report().programs == 1


def test_code_that_has_failed_a_check_gets_no_further_model():
    with mh.accelerate() as acceleration:
        fit(model := build_model(), [8])
        with mock.patch.object(comparison, "describe_difference", return_value="wrong"):
            fit(model, [8])
        fit(build_model())
    assert acceleration.report().programs == 2


def test_checkpointed_layers_of_one_kind_share_their_code():
    def compute(model, x, y, step, kept):
        x = model[0](x)
        for block in model[1:]:
            x = checkpoint(block, x, use_reentrant=False)
        return x.square().mean()

    def count_programs(depth):
        def build():
            return nn.ModuleList(nn.Sequential(nn.Linear(9, 9), nn.Tanh(), nn.Dropout()) for _ in range(depth))

        with without_budget(), without_periodic_checks():
            return assert_as_torch(compute, build=build).programs

    assert count_programs(5) == count_programs(2) > 0


def test_a_step_stays_whole_if_its_weights_get_new_memory_and_the_old_is_freed():
    def compute(model, x, y, step, kept):
        assert step < 3 or storages[-2]() is None
        storages.append(weakref.ref(model[0].weight.untyped_storage()))
        model[0].weight.data = nn.functional.normalize(model[0].weight.detach())
        return plain(model, x, y, step, kept)

    storages = []
    with without_periodic_checks():
        report = assert_as_torch(compute)
    assert (report.programs, report.native_steps, report.divided_steps) == (1, STEPS, {})
