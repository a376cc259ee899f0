"""Tests that traced FLOPs and bytes match hand calculations, and that tracing computes nothing."""

import os
import subprocess
import sys

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from manyhands.errors import BadInput
from manyhands.planning.prediction.analytic import operations
from manyhands.planning.prediction.analytic.operations import trace_step
from manyhands.tasks import models

PRODUCTS = ("addmm", "mm", "bmm", "convolution", "convolution_backward")
ATTENTION = ("_scaled_dot_product_flash_attention_for_cpu", "_scaled_dot_product_flash_attention_for_cpu_backward")


def batch(n, *shape, classes=10):
    return torch.zeros(n, *shape), torch.zeros(n, dtype=torch.long)


def products(step, phase):
    return sum(x.flops for x in step if x.name in PRODUCTS and x.phase == phase)


def test_perceptron_counts_match_a_hand_calculation():
    step = trace_step(
        models.build("perceptron(hidden=50)", inputs=(1, 28, 28), classes=10), *batch(100, 1, 28, 28), F.cross_entropy
    )
    first, second = 784 * 50, 50 * 10
    assert products(step, "forward") == 2 * 100 * (first + second)
    assert products(step, "backward") == 2 * 100 * (first + 2 * second)  # the images need no gradient
    assert sum(step.parameter_B.values()) == 4 * 39_760
    assert not step.untraced


def test_linear_layer_bytes_match_a_hand_calculation():
    step = trace_step(nn.Linear(30, 20), torch.zeros(7, 30), torch.zeros(7, 20), F.mse_loss)
    (forward,) = (x for x in step if x.name == "addmm")
    assert (forward.read_B, forward.written_B) == (4 * (20 + 7 * 30 + 30 * 20), 4 * 7 * 20)
    (weights,) = (x for x in step if x.name == "mm")
    assert (weights.read_B, weights.written_B) == (4 * (7 * 20 + 7 * 30), 4 * 20 * 30)
    assert set(weights.parameters) == {"bias", "weight"}


def test_cnn_counts_match_a_hand_calculation():
    """2.84 million multiplications an image forward, 16.4 million operations with backward."""
    step = trace_step(models.build("cnn", inputs=(1, 28, 28), classes=10), *batch(5, 1, 28, 28), F.cross_entropy)
    conv1, conv2, dense = 16 * 25 * 28**2, 32 * 16 * 25 * 14**2, 1568 * 10
    assert products(step, "forward") == 5 * 2 * (conv1 + conv2 + dense)
    assert products(step, "backward") == 5 * 2 * (conv1 + 2 * conv2 + 2 * dense)
    assert (products(step, "forward") + products(step, "backward")) / 5 == pytest.approx(16.4e6, rel=0.01)


def test_alexnet_counts_match_without_allocating_it():
    with torch.device("meta"):
        step = trace_step(
            models.build("alexnet", inputs=(3, 224, 224), classes=1000), *batch(64, 3, 224, 224), F.cross_entropy
        )
    convs = [
        64 * 363 * 55**2,
        192 * 64 * 25 * 27**2,
        384 * 192 * 9 * 13**2,
        256 * 384 * 9 * 13**2,
        256 * 256 * 9 * 13**2,
    ]
    dense = 9216 * 4096 + 4096 * 4096 + 4096 * 1000
    assert products(step, "forward") == 64 * 2 * (sum(convs) + dense)
    assert products(step, "backward") == 64 * 2 * (2 * sum(convs) - convs[0] + 2 * dense)
    assert sum(step.parameter_B.values()) == 4 * 61_100_840
    assert {x.module for x in step if x.name == "convolution_backward"} == {f"features.conv{i}" for i in range(1, 6)}


def test_gpt_counts_match_a_hand_calculation():
    n, length, width, layers, classes = 3, 16, 32, 2, 65
    model = models.build(f"gpt(layers={layers}, width={width})", inputs=(length,), classes=classes)
    step = trace_step(
        model, torch.zeros(n, length, dtype=torch.long), torch.zeros(n, length, dtype=torch.long), F.cross_entropy
    )
    matrices = layers * 12 * width**2 + width * classes
    assert products(step, "forward") == 2 * n * length * matrices
    assert products(step, "backward") == 2 * products(step, "forward")
    attention = {p: sum(x.flops for x in step if x.name in ATTENTION and x.phase == p) for p in ("forward", "backward")}
    assert attention["forward"] == layers * 2 * 2 * n * length**2 * width  # scores and their product with the values
    assert attention["backward"] == 2.5 * attention["forward"]  # five products, the scores once more


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU, nn.RNN])
def test_recurrent_layer_counts_match_a_hand_calculation(kind):
    class Last(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = kind(7, 10, batch_first=True)

        def forward(self, x):
            return self.layer(x)[0][:, -1]

    step = trace_step(Last(), torch.zeros(3, 4, 7), torch.zeros(3, dtype=torch.long), F.cross_entropy)
    gates = {nn.LSTM: 4, nn.GRU: 3, nn.RNN: 1}[kind]
    forward = sum(x.flops for x in step if x.phase == "forward" and x.module == "layer")
    by_hand = 2 * 3 * 4 * gates * 10 * (7 + 10)
    assert by_hand <= forward < 1.2 * by_hand  # activations besides


def test_tracing_preserves_the_model_and_random_state():
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.5))
    before = {k: v.clone() for k, v in model.state_dict().items()}
    generator = torch.get_rng_state()
    trace_step(model, torch.zeros(4, 8), torch.zeros(4, dtype=torch.long), F.cross_entropy)
    assert torch.equal(torch.get_rng_state(), generator)
    assert all(torch.equal(v, before[k]) for k, v in model.state_dict().items())
    assert all(p.grad is None for p in model.parameters())
    assert not model[0]._forward_hooks


def test_model_too_large_for_memory_is_traced():
    with torch.device("meta"):
        step = trace_step(nn.Linear(10**6, 10**6), torch.zeros(2, 10**6), torch.zeros(2, 10**6), F.mse_loss)
    assert products(step, "forward") == 2 * 2 * 10**12


def test_tied_weights_are_one_parameter():
    class Tied(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding, self.head = nn.Embedding(50, 8), nn.Linear(8, 50, bias=False)
            self.head.weight = self.embedding.weight

        def forward(self, x):
            return self.head(self.embedding(x))

    step = trace_step(Tied(), torch.zeros(4, dtype=torch.long), torch.zeros(4, dtype=torch.long), F.cross_entropy)
    assert step.parameter_B == {"embedding.weight": 4 * 50 * 8}
    assert not step.untraced


def test_a_model_may_return_its_own_loss_and_a_loss_its_count():
    class Own(nn.Linear):
        def forward(self, x, target):
            return F.cross_entropy(super().forward(x), target)

    own = trace_step(Own(30, 20), torch.zeros(7, 30), torch.zeros(7, dtype=torch.long))
    pair = trace_step(
        nn.Linear(30, 20), torch.zeros(7, 30), torch.zeros(7, dtype=torch.long), lambda y, t: (F.cross_entropy(y, t), 7)
    )
    assert own.flops() == pair.flops() > 0


def test_phases_add_up_to_the_whole_and_an_operator_knows_its_module():
    step = trace_step(models.build("cnn", inputs=(1, 28, 28), classes=10), *batch(5, 1, 28, 28), F.cross_entropy)
    assert step.flops() == step.flops("forward") + step.flops("backward")
    conv = next(x for x in step if x.module == "conv2" and x.phase == "forward" and x.name == "convolution")
    assert conv.options[:3] == ([1, 1], [2, 2], [1, 1])  # stride, padding, dilation
    assert conv.parameters == ("conv2.weight", "conv2.bias")
    assert conv.dtype == "float32"


def test_each_gradient_is_attributed_to_its_layers_backward():
    """Batch norm counts its batches, unseen by autograd; the convolution before it keeps its weights all the same."""
    net = nn.Sequential(nn.Conv2d(3, 4, 3, bias=False), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(4 * 36, 5))
    step = trace_step(net, torch.zeros(2, 3, 8, 8), torch.zeros(2, dtype=torch.long), F.cross_entropy)
    made = {x.name: (x.module, x.parameters) for x in step if x.phase == "backward" and x.parameters}
    assert made["convolution_backward"] == ("0", ("0.weight",))
    assert made["native_batch_norm_backward"] == ("1", ("1.weight", "1.bias"))
    assert {name for _, names in made.values() for name in names} == set(step.parameter_B)


def test_views_and_expanded_tensors_add_no_memory_traffic():
    class Views(nn.Module):
        def __init__(self):
            super().__init__()
            self.row = nn.Parameter(torch.zeros(1, 6))

        def forward(self, x):
            return x.view(2, 3, 6).transpose(0, 1) + self.row.expand(3, 2, 6)

    step = trace_step(Views(), torch.zeros(6, 6), torch.zeros(3, 2, 6), lambda y, t: y.sum())
    added = next(x for x in step if x.name == "add")
    assert added.read_B == 4 * (36 + 6)
    assert not {x.name for x in step} & {"view", "transpose", "expand", "detach"}


class DataDependent(nn.Module):
    """Has control flow that depends on a tensor's value."""

    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Linear(30, 20), nn.Linear(20, 10)
        self.norm = nn.BatchNorm1d(20)

    def forward(self, x):
        hidden = self.norm(self.first(x))
        return self.second(hidden if hidden.sum().item() > -1e30 else -hidden)


def test_data_dependent_model_is_counted_by_hooks_with_a_note():
    model = DataDependent()
    mean = model.norm.running_mean.clone()
    step = trace_step(model, torch.ones(7, 30), torch.zeros(7, dtype=torch.long), F.cross_entropy)
    assert "at aten._local_scalar_dense" in step.untraced
    assert "hooks" in step.untraced
    forward = 2 * 7 * (30 * 20 + 20 * 10)
    assert sum(x.flops for x in step if x.name == "linear") == forward
    assert sum(x.flops for x in step if x.name == "linear_backward") == 2 * forward
    assert torch.equal(model.norm.running_mean, mean)
    assert not model.first._forward_hooks


@pytest.mark.parametrize(
    ("looks", "says"),
    [
        (lambda x: x[x.sum(1) >= 0], "at aten.nonzero"),
        (lambda x: torch.from_numpy(x.numpy()), "after the first operator"),
    ],
)
def test_the_operator_that_ends_the_trace_is_named_with_its_module(looks, says):
    class Inner(nn.Module):
        def forward(self, x):
            return looks(x)

    step = trace_step(
        nn.Sequential(Inner(), nn.Linear(5, 5)), torch.zeros(3, 5), torch.zeros(3, dtype=torch.long), F.cross_entropy
    )
    assert says in step.untraced
    assert "in module '0'" in step.untraced


def test_lazy_model_is_rejected_and_stays_uninitialized():
    model = nn.LazyLinear(5)
    with pytest.raises(BadInput, match="lazy"):
        trace_step(model, torch.zeros(3, 5), torch.zeros(3, dtype=torch.long), F.cross_entropy)
    assert isinstance(model.weight, nn.UninitializedParameter)


def test_model_that_fails_on_its_batch_is_rejected():
    with pytest.raises(BadInput, match=r"cannot be counted: tracing ended after.*it raises RuntimeError"):
        trace_step(nn.Linear(30, 20), torch.zeros(7, 31), torch.zeros(7, dtype=torch.long), F.cross_entropy)


def test_update_traffic_depends_on_the_optimizer_state():
    plain, adam = (operations.make_update_operator({"w": 400, "b": 40}, state=state) for state in (0, 2))
    assert (plain.read_B, plain.written_B, plain.flops) == (880, 440, 220)
    assert (adam.read_B, adam.written_B) == (4 * 440, 3 * 440)


FORK_AFTER_A_TRACE = """
import os, torch
from manyhands.planning.prediction.analytic.operations import trace_step

model, x = torch.nn.Linear(4, 4), torch.ones(2, 4)
trace_step(model, x, x, torch.nn.MSELoss())
if not os.fork():
    model(x).sum().backward()
    os._exit(0)
raise SystemExit(os.wait()[1] != 0)
"""


@pytest.mark.wide
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_child_can_train_after_a_trace():
    done = subprocess.run([sys.executable, "-c", FORK_AFTER_A_TRACE], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
