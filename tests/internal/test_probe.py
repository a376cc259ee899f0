"""A probe computes what the model does, and nothing that it does reaches the model."""

import functools
import pickle
import tempfile
import types
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import manyhands as mh
from manyhands._internal.probe import copy_model, probe
from manyhands._internal.torch_compat.tensors import is_copy_on_write
from tests.stateful import StatefulLoss, build_stateful_model, take_snapshot
from tests.torch_versions import needs_torchscript

GLOBAL_MODEL = nn.Linear(2, 2)


def penalize():
    return sum(GLOBAL_MODEL.get_parameter(name).sum() for name in ("weight", "bias"))


def test_a_probe_computes_as_the_model_and_leaves_no_trace():
    model, loss, x = build_stateful_model(), StatefulLoss(), torch.arange(8)
    before = take_snapshot(model, loss)
    with probe((model, loss)) as (twin, twin_loss):
        (value := twin_loss(twin(x), x)).backward()
        assert twin[1].log["hooks"] == ["before", "after"]
    with pytest.raises(KeyError), probe(model) as twin:
        raise KeyError(twin(x))
    assert take_snapshot(model, loss) == before
    assert value == loss(model(x), x)


@pytest.mark.parametrize("memory", ["torch", "numpy", "shared", "file", "edited file", "deleted file"])
def test_writes_stay_in_the_probe_for_any_memory(memory, tmp_path):
    weight = torch.ones(256, 256)
    if "file" in memory:
        save_file({"weight": weight}, tmp_path / "the weights")
        weight = load_file(tmp_path / "the weights")["weight"]
    if memory == "edited file":
        weight[-1, -1] = 2
    elif memory == "deleted file":
        (tmp_path / "the weights").unlink()
    elif memory == "numpy":
        weight = torch.from_numpy(weight.numpy())
    elif memory == "shared":
        weight.share_memory_()
    model = nn.ParameterList([weight])
    model.row = weight[0]
    before = take_snapshot(model)
    with probe(model) as twin:
        assert torch.equal(twin[0], weight)
        assert twin[0].untyped_storage().resizable() == (memory != "file")  # mapped again, not allocated
        twin[0].data.numpy()[:] = 7
        assert twin.row[0] == 7
    assert take_snapshot(model) == before


def test_large_weights_are_shared_and_keep_their_address():
    model = nn.Linear(256, 256)
    address = model.weight.data_ptr()
    with probe(model) as twin:
        with probe(model), probe(twin) as inner:
            inner(torch.ones(2, 256)).sum().backward()
            assert is_copy_on_write(inner.weight)
        assert is_copy_on_write(twin.weight)
        weight = twin.weight
        survivor = weight[0]
    assert torch.equal(weight, model.weight)
    assert not is_copy_on_write(model.weight)
    assert torch.equal(survivor, model.weight[0])
    model.weight.data.zero_()
    assert model.weight.data_ptr() == address
    assert survivor.all()


REFERENCES = {
    "closure": lambda m: lambda x: m.seen.append(x),
    "default": lambda m: lambda x, seen=m.seen: seen.append(x),
    "built-in method": lambda m: m.seen.append,
    "partial": lambda m: functools.partial(list.append, m.seen),
    "weak reference": lambda m: functools.partial(lambda ref, x: ref().seen.append(x), weakref.ref(m)),
    "weak proxy": lambda m: functools.partial(lambda proxy, x: proxy.seen.append(x), weakref.proxy(m)),
    "patched method": lambda m: types.MethodType(lambda _, x: m.seen.append(x), m),
    "decorators": lambda m: torch.no_grad()(torch.enable_grad()(torch.no_grad()(lambda x: m.seen.append(x)))),
}


@pytest.mark.parametrize("kind", REFERENCES)
def test_references_to_the_model_lead_to_the_probe(kind):
    model = nn.Linear(1, 1)
    model.seen = []
    model.bias.register_hook(REFERENCES[kind](model))
    with probe(model) as outer, probe(outer) as twin:
        twin(torch.ones(1)).backward()
        assert (model.seen, outer.seen, twin.seen) == ([], [], [1])


def test_a_function_of_a_global_model_uses_the_probe_and_can_be_sent():
    with probe((GLOBAL_MODEL, penalize)) as outer, probe(outer) as (twin, function):
        function().backward()
        assert twin.bias.grad.tolist() == [1, 1]
        assert GLOBAL_MODEL.bias.grad is outer[0].bias.grad is None
        assert pickle.loads(pickle.dumps(function)) is penalize


def test_resources_are_shared_and_stay_open(tmp_path):
    model = nn.Module()
    with (
        (tmp_path / "log").open("w") as file,
        tempfile.NamedTemporaryFile(dir=tmp_path) as temporary,
        ThreadPoolExecutor() as pool,
    ):
        model.helper = types.SimpleNamespace(resources=[file, temporary, pool, torch, (x for x in "ab")])
        twin = copy_model(model)
        assert twin.helper is not model.helper
        assert twin.helper.resources == model.helper.resources
        del twin
        assert [file.closed, temporary.closed] == [False, False]


def test_attributes_that_break_deepcopy_are_copied_or_shared():
    class Options(dict):
        __getattr__ = dict.__getitem__

    class Wrapper:
        def __init__(self):
            self.inner = []

        def __getattr__(self, name):
            return getattr(self.inner, name)

    class Unique:
        def __deepcopy__(self, memo):
            raise NotImplementedError

    model = nn.Module()
    model.options = Options(seen=Wrapper(), shared=[Unique(), object()])
    with probe(model) as twin:
        twin.options.seen.append(1)
        assert twin.options.shared == model.options.shared
    assert model.options.seen.inner == []


class OwnPickleFormat(nn.Sequential):
    def __reduce__(self):
        return type(self), (), (vars(self), "version 1")

    def __setstate__(self, state):
        vars(self).update(state[0])


WRAPPERS = {
    "own pickle format": OwnPickleFormat,
    "old weight_norm": nn.utils.weight_norm,
    "spectral_norm": nn.utils.parametrizations.spectral_norm,
    "script": lambda layer: torch.jit.script(nn.Sequential(layer)),
    "trace": lambda layer: torch.jit.trace(nn.Sequential(layer), torch.ones(4)),
    "fx": torch.fx.symbolic_trace,
    "recurrent": lambda _: nn.GRU(4, 4),
    "lazy": lambda layer: nn.Sequential(layer, nn.LazyBatchNorm1d(), nn.LazyLinear(2)),
    "compiled": lambda layer: torch.compile(layer, backend="eager"),
}


MARKS = {"compiled": pytest.mark.slow, "script": needs_torchscript, "trace": needs_torchscript}


@pytest.mark.parametrize("kind", [pytest.param(k, marks=MARKS.get(k, ())) for k in WRAPPERS])
def test_special_modules_are_probed(kind):
    x = torch.randn(3, 4)
    with warnings.catch_warnings(action="ignore"):  # some are deprecated
        model = WRAPPERS[kind](nn.Linear(4, 4))
    before = take_snapshot(model, *model.parameters())
    with probe(model) as twin:
        (value := twin(x)[0].sum()).backward()
        assert all(p.grad is not None for p in twin.parameters())
    assert take_snapshot(model, *model.parameters()) == before
    assert value == model(x)[0].sum()


def test_probes_do_not_change_accelerated_training():
    def train(probed_steps):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(256, 256), nn.BatchNorm1d(256), nn.Dropout(), nn.Linear(256, 1))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with mh.accelerate(model, optimizer) as model.handle:
            for step in range(8):
                optimizer.zero_grad()
                model.last = model(torch.randn(8, 256))
                model.last.square().mean().backward()
                optimizer.step()
                if step in probed_steps:
                    with probe(model) as twin:
                        twin(torch.randn(8, 256)).sum().backward()
            return [x.tolist() for x in model.state_dict().values()], model.handle.report().native_steps

    assert train({0, 5}) == train(())
