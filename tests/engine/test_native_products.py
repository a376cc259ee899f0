"""Single layers' matrix products and lookups on the native kernel equal torch's."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

from manyhands.engine.kernels.bindings import library
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.tape.follow.single_calls.products import LargeProducts

pytestmark = pytest.mark.skipif(library.load() is None, reason="needs the native library")

#: Odd, and with enough weights for the native kernel.
WIDTH, WORDS = 131, 517
#: Sums of up to 517 float32 terms in another order.
CLOSE = {"rtol": 1e-4, "atol": 1e-5}


class Transposed(nn.Module):
    """A linear layer that stores its weight as GPT-2 does."""

    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(inputs, outputs) / inputs**0.5)
        self.bias = nn.Parameter(torch.randn(outputs))

    def forward(self, x):
        return torch.addmm(self.bias, x.view(-1, x.shape[-1]), self.weight).view(*x.shape[:-1], -1)


class TiedModel(nn.Module):
    """Changes each layer's output in place. ``reentrant``: the kind of checkpoint around the layers, if any."""

    def __init__(self, reentrant=None):
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(WORDS, WIDTH, padding_idx=1)
        self.up, self.down = nn.Linear(WIDTH, WORDS), Transposed(WORDS, WIDTH)
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.table.weight
        self.reentrant = reentrant

    def compute_logits(self, tokens, scale):
        return self.head(self.down(self.up(self.table(tokens).mul_(scale)).tanh_()).mul_(0.1))

    def forward(self, tokens):
        arguments = tokens, torch.tensor(0.5, requires_grad=True)
        if self.reentrant is None:
            logits = self.compute_logits(*arguments)
        else:
            logits = checkpoint(self.compute_logits, *arguments, use_reentrant=self.reentrant)
        return F.cross_entropy(logits.transpose(1, 2), tokens.flip(1))


TOKENS = torch.tensor([[1, 5, 5, 516, 0], [7, 1, 5, 2, 3], [9, 9, 9, 8, 1]])


def list_node_names(output):
    seen, waiting = set(), [output.grad_fn]
    while waiting:
        if (node := waiting.pop()) is not None and node not in seen:
            seen.add(node)
            waiting += [before for before, _ in node.next_functions]
    return [node.name() for node in seen]


def get_gradients(model):
    return {name: p.grad for name, p in model.named_parameters()}


@pytest.mark.covering
@pytest.mark.parametrize(("native", "threads"), [(True, 1), (True, 2), (False, 1)])
@pytest.mark.parametrize("reentrant", [None, False, True])
@pytest.mark.parametrize("in_place", [False, True])
def test_loss_and_accumulated_gradients_match_torch(in_place, reentrant, native, threads):
    plain, model, before = TiedModel(reentrant), TiedModel(reentrant), torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        with use_native_layers(model, LargeProducts((lambda p: p.grad) if in_place else None, is_native=native)):
            for _ in range(2):  # at first there is no gradient to add to
                expected, loss = plain(TOKENS), model(TOKENS)
                expected.backward()
                loss.backward()
    finally:
        torch.set_num_threads(before)
    torch.testing.assert_close(loss, expected, **CLOSE)
    torch.testing.assert_close(get_gradients(model), get_gradients(plain), **CLOSE)


def test_only_large_float32_layers_are_native_and_only_inside_the_context():
    model, small = TiedModel(), nn.Linear(WIDTH, 8)
    with use_native_layers(nn.ModuleList([model, small]), LargeProducts(lambda p: p.grad)):
        names = list_node_names(model(TOKENS))
        assert (names.count("_ProductFunctionBackward"), names.count("_LookupFunctionBackward")) == (3, 1)
        assert small(torch.ones(1, WIDTH)).grad_fn.name() == "AddmmBackward0"
        with torch.autocast("cpu"):
            assert not any("Function" in name for name in list_node_names(model(TOKENS)))
        assert not any("Function" in name for name in list_node_names(copy.deepcopy(model)(TOKENS)))
        assert not any("Function" in name for name in list_node_names(model.double()(TOKENS)))
    assert not any("Function" in name for name in list_node_names(model.float()(TOKENS)))


def test_gradient_added_in_place_takes_no_memory_and_still_calls_hooks():
    model, passed, finished = TiedModel(), [], []
    weight = model.table.weight
    gradient = weight.grad = torch.zeros_like(weight)
    weight.register_hook(passed.append)
    weight.register_post_accumulate_grad_hook(lambda p: finished.append(p.grad.clone()))
    with use_native_layers(model, LargeProducts(lambda p: p.grad)):
        model(TOKENS).backward()
    assert [x.coalesce().values().numel() for x in passed] == [0]
    assert weight.grad is gradient
    assert torch.equal(torch.stack(finished), gradient[None])


def test_gradient_of_an_input_adds_nothing_to_the_weights():
    layer, x = nn.Linear(WIDTH, WORDS), torch.ones(2, WIDTH, requires_grad=True)
    layer.weight.grad = torch.zeros_like(layer.weight)
    with use_native_layers(layer, LargeProducts(lambda p: p.grad)):
        torch.autograd.grad(layer(x).sum(), x)
    assert not layer.weight.grad.any()


def test_frozen_weights_and_second_derivatives_match_torch():
    gradients = []
    for native in (nn.Module(), None):
        model = TiedModel()
        model.up.weight.requires_grad_(False)
        with use_native_layers(native or model, LargeProducts(lambda p: p.grad)):
            trained = [p for p in model.parameters() if p.requires_grad]
            sum(g.square().sum() for g in torch.autograd.grad(model(TOKENS), trained, create_graph=True)).backward()
        gradients.append(get_gradients(model))
    torch.testing.assert_close(*gradients, **CLOSE)


def test_checkpoint_within_a_layer_is_left_to_torch():
    class Recomputed(nn.Linear):
        def forward(self, x):
            return checkpoint(super().forward, x, use_reentrant=False)

    layer, x = Recomputed(WORDS, WORDS, bias=False), torch.ones(WORDS, WORDS, requires_grad=True)
    with use_native_layers(layer, LargeProducts()):
        layer(x).sum().backward()
    assert torch.equal(layer.weight.grad, torch.full((WORDS, WORDS), float(WORDS)))


def test_wrong_arguments_raise_as_in_torch():
    model = TiedModel()
    with use_native_layers(model, LargeProducts(lambda p: p.grad)):
        with pytest.raises(RuntimeError, match="shapes cannot be multiplied"):
            model.up(torch.ones(2, WIDTH + 1))
        with pytest.raises(IndexError):
            model.table(torch.tensor([WORDS]))
        assert model.up(torch.ones(0, WIDTH)).shape == (0, WORDS)
        assert model.up(torch.ones(WIDTH)).shape == (WORDS,)
