"""A model with deferred parameters has the values of a plain build, bit for bit, or the recording is rejected."""

import copy
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import manyhands as mh
from manyhands.tasks.models.deferred import tensor as deferred
from manyhands.tasks.models.deferred.initial import InitialValues, move_to_meta
from manyhands.tasks.models.deferred.tensor import (
    DeferredTensor,
    RecordingFailed,
    build_deferred,
    materialize_parameters,
)
from manyhands.tasks.models.weights import load_weights

N = 128  # a matrix of this width is just large enough to be deferred


def layers():
    return nn.Sequential(nn.Linear(N, N), nn.LayerNorm(N), nn.Linear(N, N))


def initialized(initialize):
    def factory():
        model = layers()
        with torch.no_grad():
            initialize(model[0].weight, model)
        return model

    return factory


def assign_data(weight, model):
    weight.data = torch.randn(N, N) * 0.1
    model[2].weight.data = torch.ones(2, 2)
    model[1].weight.data = torch.rand(N, N)


def assign_data_in_thread(weight, model):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: setattr(weight, "data", torch.ones(N, N))).result()


def change_source_afterwards(weight, model):
    row = torch.randn(N)
    weight.add_(row)
    row.zero_()


def copy_then_change(weight, model):
    model[2].weight.copy_(weight.T)
    weight.mul_(2)


def reseed(weight, model):
    torch.manual_seed(5)
    own = torch.Generator().manual_seed(1)
    weight.normal_(generator=own)
    model[2].weight.uniform_().add_(torch.rand(N, N, generator=own))


def add_buffers(weight, model):
    model.register_buffer("features", torch.randn(N, N), persistent=False)
    model.register_buffer("start", weight.clone())
    weight.normal_()


def in_float64():
    torch.set_default_dtype(torch.float64)
    try:
        return nn.ParameterList([torch.randn(N, N)])
    finally:
        torch.set_default_dtype(torch.float32)


FACTORIES = {
    "default": layers,
    "truncated": initialized(lambda w, _: nn.init.trunc_normal_(w, std=2)),
    "orthogonal": initialized(lambda w, _: nn.init.orthogonal_(w)),
    "identity": initialized(lambda w, _: nn.init.eye_(w)),
    "rows": initialized(lambda w, _: (w[3].zero_(), w.data[:, ::2].normal_())),
    "read values": initialized(lambda w, _: w.div_(w.std().item())),
    "on itself": initialized(lambda w, _: w.mul_(w).sub_(w.mean(0))),
    "numpy": initialized(lambda w, _: w.detach().numpy().fill(3)),
    "from numpy": initialized(lambda w, _: w.copy_(torch.from_numpy(np.arange(N * N).reshape(N, N)))),
    "data": initialized(assign_data),
    "data in a thread": initialized(assign_data_in_thread),
    "changed source": initialized(change_source_afterwards),
    "copied": initialized(copy_then_change),
    "generators": initialized(reseed),
    "buffers": initialized(add_buffers),
    "tied": initialized(lambda w, model: setattr(model[2], "weight", w)),
    "converted": lambda: nn.Linear(N, 2 * N).to(torch.bfloat16),
    "default dtype": in_float64,
    "channels last": lambda: nn.Conv2d(64, 64, 3).to(memory_format=torch.channels_last),
    "padding": lambda: nn.Embedding(N, N, padding_idx=1),
    "cloned layers": lambda: nn.Transformer(N, 2, 2, 1, N, batch_first=True),
    "recurrent": lambda: nn.LSTM(N, N),
    "spectral norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(N, N)),
    "legacy constructor": lambda: nn.ParameterList([torch.Tensor(N, N).uniform_()]),
}


@pytest.mark.parametrize("name", FACTORIES)
def test_replay_gives_the_values_and_the_generator_state_of_a_plain_build(name, monkeypatch):
    torch.manual_seed(0)
    plain, state = FACTORIES[name](), torch.get_rng_state()
    for cache_B in (0, deferred.CACHE_B):
        monkeypatch.setattr(deferred, "CACHE_B", cache_B)
        torch.manual_seed(0)
        model = build_deferred(FACTORIES[name])
        assert any(isinstance(p, DeferredTensor) for p in model.parameters())
        initial = InitialValues(model)
        move_to_meta(model)
        for (key, p), expected in zip(model.named_parameters(), plain.parameters(), strict=True):
            assert (type(p), p.is_meta, p.stride(), p.requires_grad) == (nn.Parameter, True, expected.stride(), True)
            torch.testing.assert_close(initial.read(key), expected, rtol=0, atol=0)
        assert all(type(b) is torch.Tensor for b in model.buffers())
        torch.testing.assert_close(dict(model.named_buffers()), dict(plain.named_buffers()), rtol=0, atol=0)
        assert torch.equal(torch.get_rng_state(), state)


def test_real_parameters_may_share_a_storage_but_no_element():
    model, values = build_deferred(layers), torch.from_numpy(np.ones((2 * N, N), np.float32))
    model[0].weight.data, model[2].weight.data = values[:N], values[N:]
    assert torch.equal(InitialValues(model).read("2.weight"), values[N:])
    model[2].weight.data = values[N - 1 : -1]
    with pytest.raises(RecordingFailed, match="shares its memory"):
        InitialValues(model)


def test_a_deferred_model_and_its_copy_compute_like_a_plain_one_without_keeping_values():
    torch.manual_seed(0)
    plain, x = layers(), torch.randn(2, N)
    torch.manual_seed(0)
    model = build_deferred(layers)
    with torch.no_grad():
        clone = copy.deepcopy(model)
        assert torch.equal(clone(x), plain(x))
        clone[0].weight.zero_()
        assert torch.equal(model(x), plain(x))
    assert model[0].weight.deferred_storage.cached is None
    materialize_parameters(model)(x).square().sum().backward()
    plain(x).square().sum().backward()
    assert torch.equal(model[0].weight.grad, plain[0].weight.grad)


def test_stored_weights_are_mapped_and_later_changes_replayed(tmp_path):
    stored = {name: p.detach().bfloat16() for name, p in layers().named_parameters()}
    save_file(stored, tmp_path / "w")
    model = build_deferred(initialized(lambda w, model: (load_weights(model, [tmp_path / "w"]), w.mul_(2))))
    initial = InitialValues(model)
    torch.testing.assert_close(initial.read("2.weight"), stored["2.weight"], rtol=0, atol=0)
    torch.testing.assert_close(initial.read("0.weight"), stored["0.weight"].float() * 2, rtol=0, atol=0)


def test_the_digest_differs_where_values_do():
    def digest(seed, scale=1.0, row=0.0):
        torch.manual_seed(seed)
        factory = initialized(lambda w, _: w.mul_(scale).add_(torch.full((N,), row)))
        return InitialValues(build_deferred(factory)).compute_digest()

    assert digest(0) == digest(0)
    assert len({digest(0), digest(1), digest(0, scale=2.0), digest(0, row=1.0)}) == 4


def reuse_array(weight, model):
    array = np.ones((N, N))
    weight.copy_(torch.from_numpy(array))
    array[:] = 2


@pytest.mark.parametrize(
    ("initialize", "reason"),
    [
        (reuse_array, "changes a tensor after copying from it"),
        (lambda w, _: w.t_(), "calls t_"),
        (lambda w, model: setattr(model[2], "weight", nn.Parameter(w.T)), "shares its memory"),
        (lambda w, model: 1 / 0, "raised ZeroDivisionError"),
    ],
)
def test_what_cannot_be_replayed_is_rejected_and_tensors_that_the_factory_keeps_are_real(initialize, reason):
    kept = []
    with pytest.raises(RecordingFailed, match=reason):
        build_deferred(initialized(lambda w, model: (kept.append(w), initialize(w, model))))
    assert type(kept[0]) is nn.Parameter
    assert kept[0].abs().sum() > 0


def test_numpy_may_initialize_a_weight_while_the_engine_is_on():
    with mh.accelerate():
        model = build_deferred(FACTORIES["numpy"])
    initial = InitialValues(model)
    assert any(bool((initial.read(key) == 3).all()) for key, _ in model.named_parameters())
