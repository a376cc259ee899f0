"""Lowering finds a model's layers from one forward pass, if its forward is torch's or ours."""

import pytest
import torch
from torch import fx, nn
from torch.nn import functional as F

from manyhands.engine.chain.lowering import lower_model
from manyhands.engine.chain.torch_functions import UnsupportedModel
from manyhands.tasks.models import factory

IMAGES, VECTORS = torch.zeros(2, 1, 28, 28), torch.zeros(2, 12)


def kinds(model, inputs=IMAGES):
    return [layer.kind for layer in lower_model(model, inputs).layers]


class Mnist(nn.Module):
    """As in PyTorch's examples: layers are attributes, and what has no parameters is a function."""

    def __init__(self):
        super().__init__()
        self.conv1 = nn.Conv2d(1, 32, 3, 1)
        self.conv2 = nn.Conv2d(32, 64, 3, 1)
        self.dropout1 = nn.Dropout(0.25)
        self.dropout2 = nn.Dropout(0.5)
        self.fc1 = nn.Linear(9216, 128)
        self.fc2 = nn.Linear(128, 10)

    def forward(self, x):
        x = self.conv1(x)
        x = F.relu(x)
        x = self.conv2(x)
        x = F.relu(x)
        x = F.max_pool2d(x, 2)
        x = self.dropout1(x)
        x = torch.flatten(x, 1)
        x = self.fc1(x)
        x = F.relu(x)
        x = self.dropout2(x)
        x = self.fc2(x)
        return F.log_softmax(x, dim=1)


def test_a_traced_forward_in_functional_style_is_a_chain():
    model = Mnist()
    lowered = lower_model(fx.symbolic_trace(model), IMAGES)
    assert [layer.kind for layer in lowered.layers] == [
        *("convolution", "convolution", "dropout", "flatten", "linear", "dropout", "linear")
    ]
    assert lowered.logarithms
    assert lowered.shape == (1, 28, 28)
    assert lowered.layers[1].weight is model.conv2.weight
    conv = lowered.layers[1]
    assert (conv.out_channels, conv.kernel_size, conv.stride, conv.padding) == (64, (3, 3), (1, 1), (0, 0))
    assert (conv.pool_size, conv.has_relu) == (2, True), "ReLU and pooling belong to the convolution"


def test_containers_and_loops_add_no_layers():
    class Loop(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = nn.ModuleList(nn.Linear(12, 12) for _ in range(3))

        def forward(self, x):
            for layer in self.layers:
                x = layer(x).tanh()
            return x

    assert kinds(fx.symbolic_trace(Loop()), VECTORS) == ["linear", "tanh"] * 3
    nested = nn.Sequential(nn.Sequential(nn.Flatten(), nn.Identity()), nn.Sequential(nn.Linear(784, 4), nn.Sigmoid()))
    assert kinds(nested) == ["linear", "sigmoid"]


def test_forward_may_query_shapes():
    class Reshaped(nn.Module):
        def __init__(self):
            super().__init__()
            self.last = nn.Linear(784, 10)

        def forward(self, x):
            return self.last(x.view(x.size(0), -1).reshape(x.shape[0], x.shape[1] * 784))

    assert kinds(fx.symbolic_trace(Reshaped())) == ["linear"]


def ours(name):
    return factory.build(name, inputs=(1, 28, 28), classes=10)


def test_our_own_networks_are_chains():
    cnn = lower_model(ours("cnn"), IMAGES)
    assert [layer.kind for layer in cnn.layers] == ["convolution", "convolution", "flatten", "linear"]
    assert kinds(ours("perceptron")) == ["linear", "linear"]
    assert kinds(ours("logistic")) == ["linear"]


def test_lowering_preserves_rng_and_buffers():
    model = nn.Sequential(nn.Dropout(), nn.BatchNorm1d(12), nn.Linear(12, 3))
    generator = torch.get_rng_state()
    assert kinds(model, VECTORS) == ["dropout", "batch_normalisation", "linear"]
    assert torch.equal(torch.get_rng_state(), generator)
    assert model[1].num_batches_tracked == 0


def test_a_users_forward_is_neither_translated_nor_called():
    class Failing(nn.Linear):
        def forward(self, x):
            pytest.fail("it was called")

    with pytest.raises(UnsupportedModel, match="Failing has its own forward"):
        lower_model(nn.Sequential(Failing(12, 3)), VECTORS)


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        (lambda layer, x: x.sum(0), "has its own"),
        (lambda layer, x: (layer.weight.data.clamp_(-1, 1), x)[1], "has its own"),
        (lambda layer, x: (x.relu(), x.tanh())[1], "tanh uses an earlier layer's output"),
    ],
)
def test_a_traced_forward_with_more_than_a_chain_of_layers_is_rejected(rule, reason):
    class Around(nn.Module):
        def __init__(self):
            super().__init__()
            self.last = nn.Linear(12, 3)

        def forward(self, x):
            return self.last(rule(self.last, x))

    with pytest.raises(UnsupportedModel, match=reason):
        lower_model(fx.symbolic_trace(Around()), VECTORS)


def test_lowering_preserves_the_batch():
    inputs = torch.linspace(-1, 1, 24).view(2, 12)
    before = inputs.clone()
    assert kinds(nn.Sequential(nn.ReLU(inplace=True), nn.Linear(12, 3)), inputs) == ["relu", "linear"]
    assert torch.equal(inputs, before)


def sequential(*modules, inputs=IMAGES):
    """With a linear layer at the end."""
    size = nn.Sequential(*modules, nn.Flatten())(inputs).shape[1]
    return nn.Sequential(*modules, nn.Flatten(), nn.Linear(size, 5))


@pytest.mark.parametrize(
    ("module", "reason"),
    [
        (nn.Conv2d(1, 2, 3, dilation=2), "groups or dilation"),
        (nn.Conv2d(1, 2, 3, padding=1, padding_mode="reflect"), "pad is not among"),
        pytest.param(
            *(nn.Conv2d(1, 2, 4, padding="same"), "pads one side more"),
            marks=pytest.mark.filterwarnings("ignore:Using padding"),
        ),
        (nn.MaxPool2d(3, ceil_mode=True), "ceil_mode"),
        (nn.MaxPool2d(3, dilation=2), "dilation"),
        (nn.AvgPool2d(3, ceil_mode=True), "ceil_mode"),
        (nn.AvgPool2d(3, divisor_override=2), "divisor"),
        (nn.AdaptiveAvgPool2d(5), "uneven windows"),
        (nn.GELU("tanh"), "approximated"),
        (nn.GroupNorm(1, 1), "group_norm is not among"),
        (nn.Softmax(1), "softmax is not among"),
        (nn.LogSoftmax(1), "log_softmax"),
        (nn.Dropout2d(), "not among"),
        (nn.Unflatten(2, (4, 7)), "not among"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unsupported_layers_are_named(module, reason):
    with pytest.raises(UnsupportedModel, match=reason):
        lower_model(sequential(module), IMAGES)


@pytest.mark.parametrize("size", [1, 2, 4, 7, (4, 14), (None, 2)])
def test_adaptive_pooling_in_even_windows_is_pooling(size):
    model = sequential(nn.Tanh(), nn.AdaptiveAvgPool2d(size))
    pooling = lower_model(model, IMAGES).layers[1]
    images = torch.randn(2, 1, 28, 28)
    assert torch.allclose(F.avg_pool2d(images, pooling.kernel_size), model[1](images), atol=1e-6)
