"""The engine stands in for `torch.compile`, which gets the code that it does not replay."""

import copy
import functools
from pathlib import Path

import pytest
import torch
from torch import nn
from torch._dynamo.convert_frame import register_bytecode_hook
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands.engine.patches import compilation
from manyhands.engine.tape.follow import bypass
from tests.engine.tape.programs import needs_library

pytestmark = [
    needs_library,
    pytest.mark.wide,
    pytest.mark.filterwarnings("ignore:.*torch.jit.*is (deprecated|not supported)", "ignore:The .grad attribute"),
]
STEPS, PATIENCE = 12, 4


@pytest.fixture(autouse=True)
def graphs(monkeypatch, without_progress_thread):
    """The graphs that Inductor is asked for. They get its partition, and so save other tensors, but need no C++."""

    def compile_graph(_, graph, inputs, **options):
        seen.append(graph)
        return torch._dynamo.lookup_backend("aot_eager_decomp_partition")(graph, inputs)

    seen = []
    monkeypatch.setattr(torch._TorchCompileInductorWrapper, "__call__", compile_graph)
    monkeypatch.setattr(compilation, "MAX_MISSES", PATIENCE)
    monkeypatch.setattr(compilation, "find_compiler_problem", str)
    monkeypatch.setattr(compilation, "_can_compile", functools.cache(compilation._can_compile.__wrapped__))
    torch.compiler.reset()
    return seen


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last = nn.Linear(4, 8), nn.Linear(8, 4)

    def forward(self, x):
        return self.last(self.first(x).sin().tanh())


def train(call, dtype=torch.float32):
    x = torch.ones(3, 4, dtype=dtype, requires_grad=True)
    for step in range(STEPS):
        (call(x) * step).sum().backward()
    return x.grad


def compile_part(model):
    model.last = torch.compile(model.last)
    return model


WAYS = {
    "a module": lambda model: torch.compile(model, mode="max-autotune-no-cudagraphs", fullgraph=True),
    "in place": lambda model: (model.compile(), model)[1],
    "a copy": lambda model: copy.deepcopy(torch.compile(model)),
    "a part": compile_part,
    "a function": lambda model: torch.compile(dynamic=False)(lambda x: model(x)),
    "twice": lambda model: torch.compile(torch.compile(model)),
}


@pytest.mark.parametrize("way", WAYS)
def test_compiled_code_is_replayed_without_the_compiler(way, graphs):
    with mh.accelerate() as acceleration:
        actual = train(WAYS[way](Model()))
    torch.testing.assert_close(actual, train(Model()))
    assert (acceleration.report().native_steps, graphs) == (STEPS, [])
    assert "stood in for torch.compile" in acceleration.report().summarize()


def test_an_earlier_wrapper_keeps_its_keys_and_compiles_after_the_end(graphs):
    model = torch.compile(Model())
    with mh.accelerate(model) as acceleration:
        train(model)
    assert (acceleration.report().native_steps, graphs) == (STEPS, [])
    assert list(model.state_dict()) == [f"_orig_mod.{name}" for name in Model().state_dict()]
    train(model)
    assert len(graphs) == 1


@pytest.mark.parametrize("wrap", [lambda f, x: f(x), lambda f, x: checkpoint(f, x, use_reentrant=False)])
def test_code_that_is_not_replayed_is_compiled_between_two_steps(graphs, wrap):
    plain = Model().double()
    with mh.accelerate():
        model = torch.compile(Model().double())
        actual = train(lambda x: wrap(model, wrap(model, x)), torch.float64)
    torch.testing.assert_close(actual, train(lambda x: plain(plain(x)), torch.float64))
    assert graphs


def test_a_function_outside_any_step_is_compiled(graphs):
    with mh.accelerate() as acceleration:
        function = torch.compile(lambda x: x + 1)
        assert [function(torch.tensor(n)).item() for n in range(STEPS)] == list(range(1, STEPS + 1))
    assert (acceleration.report().uncompiled_calls, len(graphs)) == (PATIENCE, 1)


def test_a_backend_of_the_script_gets_its_graph():
    seen = []
    with mh.accelerate():
        torch.compile(Model(), backend=lambda graph, _: seen.append(graph) or graph)(torch.ones(4))
    assert len(seen) == 1


@pytest.mark.parametrize(("disabled", "device"), [("compile", "cpu"), ("", "meta")])
def test_the_option_or_another_device_keeps_the_compiler(graphs, monkeypatch, disabled, device):
    monkeypatch.setenv("MANYHANDS_DISABLE", disabled)
    with mh.accelerate():
        torch.compile(Model().to(device))(torch.ones(4, device=device))
    assert len(graphs) == 1


def test_a_compiled_function_may_be_compiled_again_or_excluded(graphs):
    with mh.accelerate() as acceleration:
        model, once = Model(), torch.compile(lambda y: y.square())
        twice = torch.compile(dynamic=True)(once)
        actual = train(lambda x: twice(model(x)))
        excluded = torch.compiler.disable(once)
        assert [excluded(torch.tensor(n)).item() for n in range(STEPS)] == [n * n for n in range(STEPS)]
    torch.testing.assert_close(actual, train(lambda x: Model()(x).square()))
    assert (acceleration.report().native_steps, graphs) == (STEPS, [])


def test_the_helper_of_an_update_between_replayed_steps_is_not_compiled(graphs):
    with mh.accelerate() as acceleration:
        model, halve = Model(), torch.compile(lambda x: x / 2)
        for _ in range(STEPS):
            model(torch.ones(3, 4)).sum().backward()
            for p in 3 * list(model.parameters()):
                p.grad = halve(p.grad)
            model.zero_grad()
        assert (acceleration.report().native_steps, graphs) == (STEPS, [])
        for _ in range(PATIENCE * compilation.CALLS_PER_UPDATE + 1):  # the training is over
            halve(torch.ones(2))
    assert len(graphs) == 1


@pytest.mark.parametrize(("compilation_s", "count"), [(compilation.COMPILATION_S, 0), (1e-6, 1)])
def test_a_validation_after_replayed_steps_is_compiled_only_if_it_takes_as_long_as_that(
    graphs, monkeypatch, compilation_s, count
):
    monkeypatch.setattr(compilation, "COMPILATION_S", compilation_s)
    with mh.accelerate() as acceleration:
        model = torch.compile(Model())
        for _ in range(2):
            train(model)
            with torch.no_grad():
                for _ in range(10 * PATIENCE):
                    model(torch.ones(3, 4))
    assert (acceleration.report().native_steps, len(graphs)) == (2 * STEPS, count)


def test_a_model_that_the_engine_has_left_compiles_as_one_graph(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    model, seen = Model().double(), []
    with mh.accelerate() as acceleration:
        expected = train(model, torch.float64)
        assert acceleration._follower.bypass.is_active
        compiled = torch.compile(model, backend=lambda graph, _: seen.append(graph) or graph, fullgraph=True)
        assert torch.equal(train(compiled, torch.float64), expected)
    assert len(seen) == 1


def test_without_a_cpp_compiler_the_code_stays_uncompiled(graphs, monkeypatch, caplog):
    monkeypatch.setattr(compilation, "find_compiler_problem", lambda: "there is no compiler")
    with mh.accelerate():
        actual = train(torch.compile(Model().double()), torch.float64)
    assert torch.equal(actual, train(Model().double(), torch.float64))
    assert (graphs, caplog.text.count("stays uncompiled: there is no compiler")) == ([], 1)


class Watching(nn.Module):
    """The compiler leaves this frame uncompiled, and looks at each frame that it calls."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(32, 32) for _ in range(2))

    def forward(self, x):
        for layer in self.layers:
            if (x := layer(x).tanh()).isnan().any():
                break
        return x


@pytest.mark.usefixtures("without_half_unit")
def test_the_compiler_takes_no_frame_of_ours():
    def train_whole(model):
        optimizer = torch.optim.SGD(model.parameters(), 0.1)

        @torch.compile(backend="eager")
        def take_step(x):
            optimizer.zero_grad()
            model(x).float().square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

        for _ in range(3):
            take_step(torch.ones(32, 32).bfloat16())
        return model.layers[0].bias.grad

    expected, files = train_whole(Watching().bfloat16()), set()
    torch.compiler.reset()
    with register_bytecode_hook(lambda code, _: files.add(Path(code.co_filename))), mh.accelerate():
        actual = train_whole(Watching().bfloat16())
    assert Path(__file__) in files
    assert not [path for path in files if path.is_relative_to(Path(mh.__file__).parent)]
    torch.testing.assert_close(actual, expected)


def test_a_function_of_unsigned_integers_is_compiled_at_once(graphs):
    with mh.accelerate():
        assert torch.compile(lambda x: x.long() + 1)(torch.ones(1, dtype=torch.uint16)).item() == 2
    assert len(graphs) == 1
