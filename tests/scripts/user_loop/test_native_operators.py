"""A loop gets the native operators in steps that are not recorded, and can use its model as in plain torch."""

import copy
import io
import warnings

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.engine.kernels.bindings import library
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.tape.follow.single_calls import dispatch
from tests.engine.tape.databases import without_budget
from tests.scripts.user_loop.running import (
    assert_all_equal,
    count_native_nodes,
    on_workers,
    one_step,
    plain,
    warnings_logged,
    weights,
)
from tests.torch_versions import needs_torchscript

pytestmark = pytest.mark.skipif(library.load() is None, reason="needs the native library")


class Network(nn.Module):
    """No chain, and large enough for the rules to choose a native convolution and a native GRU."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(64, 64, 3, padding=1)
        self.rows = nn.GRU(64, 16, batch_first=True)
        self.head = nn.Linear(16, 4)

    def forward(self, x):
        x = x + self.conv(x).tanh_()
        return self.head(self.rows(x.mean(3).mT)[0][:, -1])


def make_images(samples=8):
    return torch.randn(samples, 64, 16, 16)


def run_backward(model, x):
    output = model(x)
    output.square().sum().backward()
    return output, [p.grad for p in model.parameters()]


def call_by_keyword(model, x):
    return model.rows(input=model.conv(input=x).mean(3).mT, hx=None)


def run_backward_twice(model, x):
    model(x)[:, 0].sum().backward(retain_graph=True)
    output = model(x)
    output[:, 0].sum().backward(retain_graph=True)
    output[:, 1].sum().backward()
    return [p.grad for p in model.parameters()]


def penalize_gradient(model, x):
    (slope,) = torch.autograd.grad(model(x.requires_grad_()).square().sum(), x, create_graph=True)
    return torch.autograd.grad(slope.square().sum(), list(model.parameters()))


def compute_jacobian(model, x):
    return torch.autograd.functional.jacobian(lambda x: model(x).sum(0), x, vectorize=True)


def recompute(model, x):
    checkpoint(model, x, use_reentrant=False).sum().backward()
    return [p.grad for p in model.parameters()]


def autocast(model, x):
    with torch.autocast("cpu"):
        return model.conv(x[:1]).dtype == torch.bfloat16, model(x)


def evaluate(model, x):
    with torch.inference_mode():
        first = model.eval()(x)
    with torch.no_grad():
        return first, model(x)


def convert_to_double(model, x):
    return run_backward(model.double(), x.double())


def convert_to_channels_last(model, x):
    return run_backward(model.to(memory_format=torch.channels_last), x)


def replace_parameters(model, x):
    model(x)
    model.load_state_dict({name: value / 2 for name, value in model.state_dict().items()}, assign=True)
    return run_backward(model, x)


def add_hooks(model, x):
    seen = []
    model(x)
    model.conv.register_forward_pre_hook(lambda layer, args: 2 * args[0])
    model.rows.register_forward_hook(lambda layer, args, output: seen.append(output[0]))
    model.conv.register_full_backward_hook(lambda layer, of_input, of_output: seen.append(of_output[0]))
    model.conv(x.requires_grad_()).sum().backward()
    return model.rows(x.mean(3).mT), seen


def add_global_hook(model, x):
    seen = []
    with nn.modules.module.register_module_forward_hook(lambda *args: seen.append(1)):
        return model(x), seen


def patch_forward(model, x):
    model.conv.forward = torch.neg
    return model(x)


def parametrize(model, x):
    parametrizations.weight_norm(model.conv)
    parametrizations.spectral_norm(model.rows, "weight_hh_l0")
    return run_backward(model, x)


def normalize_by_hooks(model, x):
    nn.utils.weight_norm(model.rows, "weight_hh_l0")
    nn.utils.spectral_norm(model.conv)
    prune.l1_unstructured(model.head, "weight", 0.5)
    return run_backward(model, x)


def average_weights(model, x):
    average = torch.optim.swa_utils.AveragedModel(model)
    with torch.no_grad():
        for p in model.parameters():
            p.mul_(2)
    return average(x), model(x)


def copy_parametrized(model, x):
    parametrizations.weight_norm(model.conv)
    return average_weights(model, x)


def compile_model(model, x):
    # Dynamo raises and hides this warning at a graph break, but cannot hide it where warnings are errors.
    warnings.filterwarnings("ignore", "The .grad attribute of a Tensor that is not a leaf")
    try:
        return run_backward(torch.compile(model, backend="eager"), x)
    finally:
        torch.compiler.reset()


def compile_one_graph(model, x):
    model.conv.register_forward_pre_hook(lambda layer, args: 2 * args[0])  # dynamo then traces the wrapped call
    try:
        return torch.compile(nn.Sequential(model.conv), backend="eager", fullgraph=True)(x)
    finally:
        torch.compiler.reset()


def export(model, x):
    return torch.export.export(model.conv, (x,)).module()(x)


def script(model, x):
    return torch.jit.script(model)(x)


def trace(model, x):
    return torch.jit.trace(model, x)(x + 1)


def trace_symbolically(model, x):
    traced = torch.fx.symbolic_trace(model)
    return traced(x), sum(node.op == "call_module" for node in traced.graph.nodes)


def vectorize(model, x):
    def compute_loss(parameters, images):
        return torch.func.functional_call(model.conv, parameters, images).square().mean()

    return torch.vmap(torch.func.grad(compute_loss), (None, 0))(dict(model.conv.named_parameters()), x[None])


def call_with_other_parameters(model, x):
    return torch.func.functional_call(model, {name: p / 2 for name, p in model.named_parameters()}, x)


USES = [
    *(run_backward, call_by_keyword, run_backward_twice, penalize_gradient, compute_jacobian, recompute, autocast),
    *(evaluate, convert_to_double, convert_to_channels_last, replace_parameters, add_hooks, add_global_hook),
    *(patch_forward, parametrize, normalize_by_hooks, average_weights, copy_parametrized),
    *(pytest.param(use, marks=needs_torchscript) for use in (script, trace)),
    *(trace_symbolically, vectorize, call_with_other_parameters, compile_one_graph),
    *(pytest.param(use, marks=pytest.mark.slow) for use in (compile_model, export)),
]


@pytest.mark.parametrize("use", USES)
def test_every_use_of_the_model_gives_torchs_results(use):
    torch.manual_seed(0)
    native, x = Network(), make_images()
    eager, results = copy.deepcopy(native), []
    with use_native_layers(native):
        assert count_native_nodes(native(x)) == 2
        for model in (eager, native):
            torch.manual_seed(1)
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".*deprecated")  # TorchScript and the older weight_norm
                warnings.filterwarnings("ignore", category=torch.jit.TracerWarning)
                results.append(use(model, x.clone()))
    torch.testing.assert_close(*results, rtol=1e-3, atol=1e-4)  # Winograd's transforms in float32


@pytest.mark.covering(at_most=6)
@pytest.mark.parametrize("use", USES)
def test_every_use_of_an_accelerated_model_gives_torchs_results(use):
    torch.manual_seed(0)
    native, x = Network(), make_images(2)
    eager, results = copy.deepcopy(native), []
    with without_budget(), mh.accelerate(native) as acceleration:
        for model in (eager, native):
            run_backward(model, x)
            model.zero_grad()
            torch.manual_seed(1)
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".*deprecated")
                warnings.filterwarnings("ignore", category=torch.jit.TracerWarning)
                results.append(use(model, x.clone()))
        assert acceleration.report().native_steps
        torch.testing.assert_close(*results, rtol=1e-3, atol=1e-4)


def test_types_repr_and_pickles_are_plain_torch():
    model, x, file = Network(), make_images(), io.BytesIO()
    before = repr(model), [type(module) for module in model.modules()], list(model.state_dict())
    expected = model(x)
    with use_native_layers(model):
        model(x)
        assert (repr(model), [type(module) for module in model.modules()], list(model.state_dict())) == before
        torch.save(model, file)
        assert b"manyhands." not in file.getvalue()
        loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
        assert torch.equal(loaded(x), expected)


def test_wrong_inputs_raise_torchs_errors():
    model = Network()
    with use_native_layers(model):
        with pytest.raises(RuntimeError, match="to have 64 channels"):
            model.conv(torch.randn(8, 63, 16, 16))
        with pytest.raises(TypeError, match="missing 1 required positional argument"):
            model.conv()
        with pytest.raises(TypeError, match="positional arguments but 3 were given"):
            model.conv(make_images(), 1)
        with pytest.raises(RuntimeError, match="must be equal to input_size"):
            model.rows(torch.randn(8, 16, 63))


def test_algorithm_that_differs_from_torch_is_reported_once_and_disabled(monkeypatch):
    monkeypatch.setattr(dispatch, "_verdicts", {})
    monkeypatch.setattr(dispatch, "_matches_torch", lambda *_: False)
    layer, x = Network().conv, make_images()
    with use_native_layers(layer), warnings_logged() as messages:
        assert [count_native_nodes(layer(x)) for _ in range(2)] == [0, 0]
    assert len(messages) == 1


class UnrecordableNetwork(Network):
    def forward(self, x):
        assert self.head.bias.sum().grad_fn  # torch computes a step that looks at its graph
        return super().forward(x)


def train(worker, native_nodes=0):
    model = UnrecordableNetwork()
    attributes = [set(vars(module)) for module in model.modules()]
    loader = DataLoader(TensorDataset(make_images(48), torch.randint(4, (48,))), 16)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    with warnings_logged() as messages:
        for x, y in loader:
            assert count_native_nodes(one_step(model, optimizer, x, y)) == native_nodes
    assert not [message for message in messages if "engine" in message]
    if hasattr(worker, "close"):
        worker.close()
    assert [set(vars(module)) for module in model.modules()] == attributes
    assert count_native_nodes(model(make_images())) == 0
    return weights(model)


@pytest.mark.parametrize(("workers", "plan"), [(1, {"threads": 2}), (2, {}), (2, {"strategy": "local(every=1)"})])
def test_auto_uses_native_operators_until_close_and_equals_one_process(workers, plan):
    results = on_workers(train, workers, plan, dtype="float32", native_nodes=2)
    assert_all_equal(results, plain(train, "float32"), 1e-5)  # three steps of float32 with Winograd's transforms


def test_eager_is_torch_bit_for_bit():
    results = on_workers(train, 1, {"engine": "eager", "threads": 1}, dtype="float32")
    assert_all_equal(results, plain(train, "float32"), 0)
