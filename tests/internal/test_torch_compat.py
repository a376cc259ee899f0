"""Each private name of torch still does what manyhands relies on, and only `torch_compat` uses any."""

import ast
import collections
import copy
import ctypes
import fnmatch
import functools
import gc
import importlib
import os
import pkgutil
import re
import shutil
import subprocess
import sys
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.autograd import forward_ad
from torch.nn import functional as F
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader

from manyhands._internal import torch_compat
from manyhands._internal.tensor_rows import wrap_collation
from manyhands._internal.torch_lookup import lookups
from manyhands._internal.torch_patches import patch_torch
from manyhands.engine.tape.defer import placeholders
from manyhands.engine.tape.ir.memory import make_untracked_alias
from manyhands.engine.tape.ir.sizes import SizeSpace
from manyhands.engine.tape.trace.symbolic import SymbolicRecorder
from manyhands.tasks.models.architectures.gpt import TransformerBlock
from tests.torch_versions import IS_OLD_TORCH, needs_torchscript

PACKAGE = Path(__file__).parents[2] / "src" / "manyhands"
COMPAT = PACKAGE / "_internal" / "torch_compat"
STATEMENTS = [node for path in COMPAT.glob("[!_]*.py") for node in ast.parse(path.read_text(encoding="utf-8")).body]
#: The names of all of the package's modules.
compat = SimpleNamespace(**collections.ChainMap(*(vars(getattr(torch_compat, name)) for name in torch_compat.__all__)))
aten = torch.ops.aten


def ignore(*args):
    """Serve as a hook that changes nothing."""


def leaf(*values: float) -> torch.Tensor:
    return torch.tensor(values, requires_grad=True)


def observe_in_vmap(function):
    """Return what ``function`` returns for the tensor that `torch.vmap` passes to it."""
    seen = []
    torch.vmap(lambda x: seen.append(function(x)) or x)(torch.ones(2))
    return seen[0]


def record_operators(work) -> list[str]:
    names = []

    class Recorder(compat.TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            names.append(compat.operator_name(func))
            return func(*args, **(kwargs or {}))

    with Recorder():
        work()
    return names


# -- trees and tensors -------------------------------------------------------------------------------------------------


def test_a_dispatch_key_is_found_by_its_name():
    assert compat.find_dispatch_key("CPU") == torch.DispatchKey.CPU


def test_layout_check_accepts_only_distinct_tensors_of_the_same_layout():
    x = torch.zeros(2, 3)
    check = compat.make_layout_check([x, torch.zeros(2, 3)])
    assert check(x, torch.ones(2, 3))
    others = [x, None, x.double(), x[:1], torch.zeros(3, 2).t(), x.to_sparse(), x.to("meta"), nn.Parameter(x)]
    assert not any(check(x, other) for other in others)


def test_subclass_can_disable_its_function_handler():
    kind = type("Plain", (torch.Tensor,), {"__torch_function__": compat.DISABLED_TORCH_FUNCTION})
    assert type(torch.ones(2).as_subclass(kind) + 1) is torch.Tensor


def test_no_mode_sees_operators_without_dispatch():
    def work():
        with compat.without_dispatch():
            torch.ones(2)

    assert record_operators(work) == []


def test_symbolic_integer_is_printed_as_its_node():
    node = compat.SymNodeBase()
    assert repr(torch.SymInt(node)) == repr(node)


@pytest.mark.parametrize("mode", ["nearest", "nearest-exact", "bilinear", "bicubic"])
def test_interpolation_calls_the_upsampling_operator(mode):
    names = record_operators(lambda: F.interpolate(torch.ones(1, 1, 2, 2), 3, mode=mode))
    assert names[-1] == compat.operator_name(compat.find_upsampling_operator(mode, 2))


def test_kind_check_accepts_any_sizes():
    check = compat.make_kind_check(torch.ones(2, 3))
    assert [check(x) for x in (torch.ones(5, 4).T, torch.ones(6), torch.ones(2, 3).double())] == [True, False, False]


def test_a_deferred_tensor_can_grow():
    x = compat.make_deferred_tensor((2, 3), (3, 1), torch.float32, error="no history")
    compat.resize_deferred_tensors([([x], (50, 4), (1, 50))])
    assert (x.shape, x.stride(), x.requires_grad) == ((50, 4), (1, 50), True)


def test_a_composite_operator_can_be_taken_apart():
    linear, x = torch.ops.aten.linear.default, torch.ones(2, 2)
    assert (compat.is_composite(linear), compat.is_composite(torch.ops.aten.mm.default)) == (True, False)
    assert record_operators(lambda: compat.call_composite(linear, (x, x), {})) == ["t", "mm"]


def test_checkpointing_calls_its_entry():
    owner, name = compat.find_checkpoint_entry()
    with mock.patch.object(owner, name, wraps=getattr(owner, name)) as entry:
        owner.checkpoint(torch.sin, leaf(1.0), use_reentrant=False)
    assert entry.call_count == 1


def test_an_alias_keeps_the_history_from_before_a_change():
    y = (x := leaf(1.0)) * 2
    alias = compat.alias_with_history(y, y.shape)
    y.mul_(5)
    assert (alias.item(), torch.autograd.grad(alias, x)[0].item()) == (10, 2)


def test_a_symbolic_operand_can_be_found_in_a_node():
    recorder = SymbolicRecorder(SizeSpace())
    x, size = leaf(1.0), recorder.space.add_symbol(5)
    with recorder:
        y = x * recorder.to_argument(size)
    assert recorder.from_result(compat.find_symbolic_number(compat.saved_value(y.grad_fn, "other"))) is size
    assert compat.find_symbolic_number(x) is None


def test_the_compiler_takes_no_frames_outside_compiled_code():
    assert compat.get_frame_compiler() is None
    assert not compat.is_under_compiler()


@pytest.mark.wide
@pytest.mark.usefixtures("without_progress_thread")
def test_the_compiler_passes_over_hidden_functions_and_our_own():
    from torch._dynamo.convert_frame import register_bytecode_hook

    def inner(x):
        return x + 1

    def visible(x):
        return x + 2

    @compat.hide_from_compiler
    def hidden(x):
        return inner(x)

    @torch.compiler.disable(recursive=False)
    def outer(x):
        return hidden(x), visible(x), make_untracked_alias(x), compat.is_under_compiler()

    names = []
    torch.compiler.reset()
    with compat.skip_own_frames(), register_bytecode_hook(lambda code, _: names.append(code.co_name)):
        *results, is_compiled = torch.compile(lambda x: outer(x), backend="eager")(torch.ones(1))
    assert (results, is_compiled) == ([2, 3, 1], True)
    assert {"inner", "hidden", "visible", "make_untracked_alias"}.intersection(names) == {"visible"}


@pytest.mark.wide
def test_the_compiler_takes_the_built_in_models():
    from torch._dynamo import trace_rules

    with compat.skip_own_frames():
        assert trace_rules.check(make_untracked_alias)
        assert not trace_rules.check(TransformerBlock.forward)


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore:.*deprecated")
def test_a_wrapper_that_imitates_compiled_code_is_unwrapped():
    compat.imitate_compiled(wrapper := lambda: None, torch.compile(leaf))
    assert compat.find_uncompiled(torch.compile(wrapper)) is leaf


def test_clipping_scales_through_the_named_attribute():
    with mock.patch.object(nn.utils.clip_grad, compat.CLIP_WITH_NORM) as scale:
        nn.utils.clip_grad_norm_([leaf(1.0)], 2.0)
    assert scale.call_args.args[1] == 2.0


def test_step_hooks_are_listed_in_the_order_of_their_calls():
    optimizer, calls = torch.optim.SGD([leaf(1.0)]), []
    hooks = [lambda *_, i=i: calls.append(hooks[i]) for i in range(4)]
    optimizer.register_step_pre_hook(hooks[1])
    optimizer.register_step_post_hook(hooks[2])
    with register_optimizer_step_pre_hook(hooks[0]), register_optimizer_step_post_hook(hooks[3]):
        optimizer.step()
        assert compat.list_step_hooks(optimizer) == (calls[:2], calls[2:]) == (hooks[:2], hooks[2:])


def test_operators_on_a_deferred_tensor_reach_the_handler_before_autograd(monkeypatch):
    x, real = compat.make_deferred_tensor((2,), (1,), torch.float32, error="no history"), leaf(1.0, 2.0)
    assert (type(x), x.is_cpu, x.is_leaf) == (torch.Tensor, True, False)
    assert list(map(compat.is_deferred_tensor, (x, x.data, real))) == [True, True, False]
    compat.handle_deferred_operators(placeholders._run_operator)
    monkeypatch.setattr(placeholders, "resolve", lambda args: [real, *args[1:]])
    loss = x.square().sum()
    monkeypatch.undo()  # `backward` calls it too, while any accelerated model is alive
    loss.backward()
    assert real.grad.tolist() == [2.0, 4.0]
    with pytest.raises(RuntimeError, match="no history"):
        torch.autograd.grad(x, x.grad_fn.next_functions[1][0].variable, torch.ones(2))
    with pytest.raises(RuntimeError, match="data pointer"):
        x.data_ptr()


def test_the_last_owner_of_lazily_cloned_memory_keeps_it():
    x = torch.ones(2)
    address = x.data_ptr()
    clone = compat.clone_lazily(x)
    assert compat.is_copy_on_write(x)
    assert clone.data_ptr() != address
    assert x.data_ptr() == address
    assert not compat.is_copy_on_write(x)


def test_a_lazy_module_is_initialized_without_a_call():
    module = nn.LazyBatchNorm1d()
    compat.initialize_lazy_module(module, (torch.ones(2, 3),), {})
    assert (type(module), module.num_features, module.num_batches_tracked) == (nn.BatchNorm1d, 3, 0)


def test_a_version_can_be_set():
    compat.set_tensor_versions((x := torch.ones(2),), (5,))
    assert compat.tensor_version(x) == 5


def test_a_view_is_a_user_of_its_base():
    x = torch.ones(2)
    view = x[0]
    assert (compat.count_tensor_users(x), compat.count_tensor_users(view)) == (2, 1)


def test_copies_and_parameters_are_made_by_undispatched_methods():
    assert all(hasattr(torch.Tensor, name) for name in compat.UNDISPATCHED_METHODS)
    for name, use in zip(compat.UNDISPATCHED_METHODS, (nn.Parameter, copy.copy, torch.from_dlpack), strict=False):
        with mock.patch.object(torch.Tensor, name, side_effect=KeyError), pytest.raises(KeyError):
            use(torch.ones(2))


@pytest.mark.skipif(compat.swap_storages is None, reason="this torch cannot")
def test_views_follow_a_swapped_storage():
    x, y = torch.zeros(2), torch.ones(2)
    view = x[1:]
    compat.swap_storages(x.untyped_storage(), y.untyped_storage()[:])
    y.add_(1)
    assert view.tolist() == [2.0]


@needs_torchscript
@pytest.mark.filterwarnings("ignore:.*torch.jit.trace")
def test_torchscript_is_entered_through_the_named_functions():
    x = torch.ones(2)
    uses = [lambda x: torch.jit.trace(torch.sin, x), lambda x: torch.jit.trace_module(nn.Tanh(), {"forward": x})]
    uses += [use(x) for use in uses]
    for (owner, name), use in zip(compat.JIT_TRACE_ENTRIES + compat.JIT_CALL_ENTRIES, uses, strict=True):
        with mock.patch.object(owner, name, side_effect=KeyError), pytest.raises(KeyError):
            use(x)


@pytest.mark.slow
def test_each_call_of_compiled_code_enters_the_named_function():
    compiled = torch.compile(lambda x: x.sin(), backend="eager")
    compiled(torch.ones(2))
    with mock.patch.object(*compat.COMPILED_CALL_ENTRY, return_value=0) as entry:
        compiled(torch.ones(2))
    entry.assert_called_once()


def test_backward_and_grad_pass_their_roots_to_the_named_attribute():
    x = leaf(1.0)
    for run in (torch.autograd.backward, functools.partial(torch.autograd.grad, inputs=x)):
        with mock.patch.object(torch.autograd, compat.MAKE_GRADS, return_value=(torch.ones(1),)) as make_grads:
            run(root := x * 2)
        assert make_grads.call_args.args[0][0] is root


def test_the_hook_tables_of_a_node_show_earlier_and_later_hooks():
    node = leaf(1.0).sin().grad_fn
    node.register_prehook(ignore)
    tables = compat.node_hook_tables(node)
    node.register_hook(str)
    assert [list(table.values()) for table in tables] == [[ignore], [str]]


def test_active_function_modes_are_counted():
    with torch.device("cpu"):
        assert compat.function_mode_count() == len(compat.list_function_modes()) == 1
    assert compat.function_mode_count() == 0


def test_trees_keep_their_containers():
    pair = collections.namedtuple("pair", "x y")
    tree = {"a": [1, pair(2, "s")], "b": None}
    leaves, structure = compat.tree_flatten(tree)
    assert leaves == compat.tree_leaves(tree) == [1, 2, "s", None]
    assert compat.tree_unflatten([5, 6, 7, 8], structure)["a"][1].y == 7
    assert compat.tree_map(str, tree) == {"a": ["1", ("2", "s")], "b": "None"}
    assert compat.tree_map_only(int, lambda n: -n, tree) == {"a": [-1, (-2, "s")], "b": None}


def test_fake_tensors_have_shapes_but_no_memory():
    with compat.make_fake_mode() as mode:
        y = mode.from_tensor(torch.empty(2, 1)) @ torch.empty(1, 2**40)
    assert isinstance(mode, compat.FakeTensorMode)
    assert (y.shape, y.device.type) == ((2, 2**40), "cpu")


def test_tensors_inside_vmap_have_no_storage():
    assert compat.has_storage(torch.ones(1))
    assert not observe_in_vmap(compat.has_storage)


def test_version_counts_changes_through_views():
    x = torch.ones(2)
    before = compat.tensor_version(x)
    x[:1].add_(1)
    assert compat.tensor_version(x) == before + 1


def test_view_of_a_view_has_the_first_base():
    x = torch.ones(4)
    assert compat.view_base(x) is None
    assert compat.view_base(x[1:][1:]) is x


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_only_views_share_a_storage_id(device):
    x, other = torch.ones(2, device=device), torch.ones(2, device=device)
    assert compat.storage_id(x) == compat.storage_id(x[1:]) != compat.storage_id(other)


def test_use_count_is_one_more_than_the_tensors():
    x = torch.ones(2)
    storage = x.untyped_storage()
    assert compat.storage_use_count(storage) == 2
    view = x[1:]
    assert compat.storage_use_count(view.untyped_storage()) == 3


@pytest.mark.skipif(sys.platform != "linux", reason="storages are shared by descriptor only on Linux")
def test_shared_storage_is_readable_through_its_descriptor():
    x = torch.tensor([1, 2, 3], dtype=torch.uint8)
    descriptor, size_B = compat.share_storage(x.untyped_storage())
    x[0] = 9
    assert os.pread(descriptor, size_B, 0) == bytes([9, 2, 3])


# -- operators ---------------------------------------------------------------------------------------------------------


def test_foreach_operators_change_each_tensor():
    tensors = [torch.zeros(1), torch.zeros(2)]
    values = [torch.tensor([1.0]), torch.tensor([2.0, 3.0])]
    compat.foreach_copy_(tensors, values)
    (name,) = record_operators(lambda: compat.foreach_add_(tensors, values))
    assert [x.tolist() for x in tensors] == [[2], [4, 6]]
    assert name == f"{compat.FOREACH_PREFIX}add_"


def test_fused_sgd_updates_values_and_momentum():
    x, momentum = torch.tensor([8.0]), torch.tensor([4.0])
    options = {"weight_decay": 0.0, "dampening": 0.0, "nesterov": False, "maximize": False, "is_first_step": False}
    compat.fused_sgd_([x], [torch.tensor([1.0])], [momentum], lr=0.5, momentum=0.5, **options)
    assert (x.item(), momentum.item()) == (6.5, 3)
    assert compat.HAS_FUSED_UPDATES


@pytest.mark.parametrize(
    ("kernel", "kind"), [(compat.fused_adam_, torch.optim.Adam), (compat.fused_adamw_, torch.optim.AdamW)]
)
def test_fused_adam_equals_the_optimizer(kernel, kind):
    x, expected = torch.tensor([1.0, -2.0]), leaf(1.0, -2.0)
    expected.grad = torch.tensor([0.5, 0.25])
    state = [torch.zeros(2)], [torch.zeros(2)], [], [torch.tensor(1.0)]
    options = {"lr": 0.1, "weight_decay": 0.5, "eps": 1e-8, "amsgrad": False, "maximize": False}
    kernel([x], [expected.grad.clone()], *state, beta1=0.9, beta2=0.999, **options)
    kind([expected], fused=True, **options).step()
    assert torch.equal(x, expected)


@pytest.mark.parametrize(("value", "overflow", "next_scale"), [(8.0, 0, 8), (torch.inf, 1, 2)])
def test_scaler_kernels_unscale_and_adapt_the_scale(value, overflow, next_scale):
    gradient, found, scale = torch.tensor([value]), torch.zeros(()), torch.tensor(4.0)
    compat.check_finite_and_unscale_([gradient], found, scale.reciprocal())
    compat.update_scale_(scale, torch.zeros((), dtype=torch.int32), found, 2.0, 0.5, 1)
    assert (gradient.item(), found.item(), scale.item()) == (value / 4, overflow, next_scale)


def test_builtin_functions_are_those_that_layers_call():
    seen = []

    class Recorder(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **(kwargs or {}))

    model, x = nn.Sequential(nn.Linear(2, 2), nn.AvgPool2d(2), nn.GELU()), torch.ones(1, 2, 2)
    with Recorder():
        model(x)
    assert seen == [compat.builtin_linear, compat.builtin_avg_pool2d, compat.builtin_gelu]


def test_operator_names_are_those_that_torch_dispatches():
    x = torch.ones(1, 1, 2, 8, requires_grad=True)
    weight = torch.ones(8, 8)
    assert record_operators(x.double) == [compat.TO_COPY]
    assert compat.UNSAFE_VIEW in record_operators(lambda: x @ weight)
    names = record_operators(lambda: F.scaled_dot_product_attention(x, x, x).sum().backward())
    assert {compat.CPU_FLASH_ATTENTION, f"{compat.CPU_FLASH_ATTENTION}_backward"} <= set(names)
    assert torch.equal(getattr(aten, compat.MATH_ATTENTION)(x, x, x)[0], x)
    normalize = getattr(aten, f"{compat.NATIVE_BATCH_NORM_PREFIX}_legit").no_stats
    assert normalize(torch.tensor([[1.0], [3.0]]), None, None, True, 0.1, 0.0)[0].tolist() == [[-1], [1]]


def test_overloads_report_their_operator_and_whether_they_return_views():
    assert compat.operator_packet(aten.add.Tensor) is aten.add
    assert compat.operator_name(aten.add_.Tensor) == "add_"
    overloads = aten.view.default, aten.add.Tensor, aten.add_.Tensor
    assert [compat.returns_views(overload) for overload in overloads] == [True, False, False]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems link another runtime")
def test_extension_leads_to_torchs_openmp():
    threads = torch.get_num_threads()
    assert ctypes.CDLL(compat.EXTENSION_PATH).omp_get_max_threads() == threads


# -- modes of this thread ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("is_active", "mode"),
    [
        (compat.dispatch_mode_count, compat.TorchDispatchMode),
        (compat.is_any_autocast_enabled, lambda: torch.autocast("cpu")),
        (compat.is_in_forward_ad, forward_ad.dual_level),
        (compat.is_profiling, torch.autograd.profiler.profile),
        (compat.has_global_module_hooks, lambda: nn.modules.module.register_module_forward_hook(ignore)),
        (compat.has_global_step_hooks, lambda: register_optimizer_step_pre_hook(ignore)),
        (compat.has_global_step_hooks, lambda: register_optimizer_step_post_hook(ignore)),
    ],
)
def test_mode_is_reported_only_while_active(is_active, mode):
    assert not is_active()
    with mode():
        assert is_active()
    assert not is_active()


def test_transforms_are_reported_and_counted():
    assert (compat.is_in_transform(), compat.transform_depth()) == (False, 0)
    assert observe_in_vmap(lambda _: (compat.is_in_transform(), compat.transform_depth())) == (True, 1)
    assert observe_in_vmap(lambda _: observe_in_vmap(lambda _: compat.transform_depth())) == 2


@pytest.mark.filterwarnings("ignore:.*torch.jit.trace")
@needs_torchscript
def test_jit_tracing_is_reported():
    seen = [compat.is_jit_tracing()]
    torch.jit.trace(lambda x: seen.append(compat.is_jit_tracing()) or x + 1, torch.ones(1), check_trace=False)
    assert seen == [False, True]


# -- autograd ----------------------------------------------------------------------------------------------------------


def test_engine_accumulates_gradients():
    x = leaf(3.0)
    compat.run_engine((x * x,), (torch.ones(1),), False, False, (), allow_unreachable=True, accumulate_grad=True)
    assert x.grad.item() == 6


def test_autograd_grad_starts_the_engine_through_the_attribute():
    x = leaf(3.0)
    with mock.patch.object(torch.autograd, compat.RUN_ENGINE, return_value=("replaced",)):
        assert torch.autograd.grad(x * x, x) == ("replaced",)


def test_clipping_computes_the_norm_through_the_attribute():
    x = leaf(0.0)
    x.grad = torch.ones(1)
    with mock.patch.object(nn.utils.clip_grad, compat.TOTAL_NORM, return_value=torch.tensor(1024.0)):
        nn.utils.clip_grad_norm_([x], 256.0)
    assert x.grad.item() == 0.25


def test_nodes_report_saved_values_and_output_shapes():
    x = torch.ones(5, 3, requires_grad=True)
    assert compat.saved_value(x.sum(1).grad_fn, "dim") == (1,)
    assert compat.saved_value(x.sum().grad_fn, "dim", "none") == "none"
    assert compat.output_shape(x.split(3)[0].grad_fn, 1) == [2, 3]


def test_swapped_tensors_keep_their_objects():
    x, y = torch.ones(2), torch.empty(3, device="meta")
    reference, view = weakref.ref(x), x[:1]
    compat.swap_tensors(x, y)
    assert (reference() is x, x.is_meta, y.tolist(), view.tolist()) == (True, True, [1, 1], [1])


def test_each_view_is_one_more_user_of_a_storage():
    x = torch.ones(2)
    before, view = compat.count_storage_users(compat.storage_id(x)), x[1:]
    assert compat.count_storage_users(compat.storage_id(view)) == before + 1


def test_zeros_without_memory_are_recognized():
    assert [compat.is_zero_tensor(x) for x in (torch._efficientzerotensor(2), torch.zeros(2))] == [True, False]


def test_wrapper_subclass_has_a_shape_and_may_count_as_a_parameter():
    class Wrapper(torch.Tensor):
        @classmethod
        def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
            return func

    wrapper = compat.make_wrapper_subclass(Wrapper, (2**20, 2**20))
    assert wrapper.shape == (2**20, 2**20)
    assert not isinstance(wrapper, torch.nn.Parameter)
    setattr(wrapper, compat.PARAMETER_FLAG, True)
    assert isinstance(wrapper, torch.nn.Parameter)


def test_innermost_saved_tensors_hooks_are_returned():
    assert compat.saved_tensors_hooks() is None
    with torch.autograd.graph.saved_tensors_hooks(str, repr), torch.autograd.graph.saved_tensors_hooks(id, abs):
        assert compat.saved_tensors_hooks() == (id, abs)


def test_dispatch_modes_can_be_suspended():
    with compat.FakeTensorMode(), compat.without_dispatch_modes():
        assert torch.ones(2).tolist() == [1.0, 1.0]


def test_schemas_tell_library_and_written_arguments():
    assert compat.operator_namespace(aten.add.Tensor) == "aten"
    assert compat.written_arguments(aten.add_.Tensor, ["x", "y"], {}) == ["x"]
    assert compat.written_arguments(aten.add.out, ["x", "y"], {"out": "z"}) == ["z"]
    assert compat.written_arguments(aten.add.Tensor, ["x", "y"], {}) == []


def test_schemas_tell_arguments_and_defaults():
    assert list(compat.argument_defaults(aten.add.Tensor).items()) == [("self", None), ("other", None), ("alpha", 1)]


class SeenFunctions(torch.overrides.TorchFunctionMode):
    count = 0

    def __torch_function__(self, func, types, args=(), kwargs=None):
        self.count += 1
        return func(*args, **kwargs or {})


class SeenOperators(compat.EagerDispatchMode):
    count = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.count += 1
        return func(*args, **kwargs or {})


@pytest.mark.parametrize(
    ("kind", "push", "remove"),
    [
        (SeenFunctions, compat.push_function_mode, compat.remove_function_mode),
        (SeenOperators, compat.push_dispatch_mode, compat.remove_dispatch_mode),
    ],
)
def test_a_mode_is_removed_from_below_another(kind, push, remove):
    x, lower, upper = torch.ones(1), kind(), kind()
    push(lower)
    with upper:
        x.neg()
        remove(lower)
        remove(lower)
        x.neg()
    x.neg()
    assert (lower.count, upper.count) == (1, 2)


def test_dispatch_modes_are_listed_from_the_outside():
    with SeenOperators() as outer, SeenOperators() as inner:
        assert compat.list_dispatch_modes() == [outer, inner]


@pytest.mark.skipif(not IS_OLD_TORCH, reason="only older releases need it")
def test_an_operator_is_overridden_only_inside_the_context():
    with compat.override_operator("bartlett_window", lambda *_, **__: torch.ones(2))():
        assert torch.bartlett_window(2).tolist() == [1, 1]
    assert torch.bartlett_window(2).tolist() == [0, 1]


def test_an_eager_dispatch_mode_is_not_wrapped_for_the_compiler():
    bases = compat.EagerDispatchMode, compat.TorchDispatchMode
    modes = [type("Mode", (base,), {"__torch_dispatch__": ignore}) for base in bases]
    assert [mode.__torch_dispatch__ is ignore for mode in modes] == [True, IS_OLD_TORCH]  # which wraps no mode


def test_calls_escape_from_all_modes():
    x, packed, results = torch.ones(1, 1, requires_grad=True), [], []

    def compute(row):
        with compat.without_modes():
            results.append(x @ x)
        return row

    with SeenFunctions() as functions, compat.without_function_modes():
        x.neg()
    with torch.autocast("cpu"), torch.autograd.graph.saved_tensors_hooks(packed.append, ignore), torch.inference_mode():
        with SeenOperators() as operators:
            compute(None)
        assert torch._C._autograd._top_saved_tensors_default_hooks(True) is not None
    torch.vmap(compute)(torch.ones(2))
    assert (functions.count, operators.count, packed) == (0, 0, [])
    assert [(y.dtype, y.requires_grad) for y in results] == [(torch.float32, True)] * 2


def test_the_forward_pass_of_ddp_is_recognized():
    with nn.parallel.DistributedDataParallel._inside_ddp_forward(parallel := mock.Mock()):
        assert getattr(nn.parallel.DistributedDataParallel, compat.ACTIVE_DDP) is parallel


@pytest.mark.skipif(sys.platform != "linux", reason="names Linux's loopback interface")
def test_the_settings_of_ddp_are_read(monkeypatch):
    def wrap(**options):
        return nn.parallel.DistributedDataParallel(model, **options)

    def exchange(_, bucket):
        (future := torch.futures.Future()).set_result(bucket.buffer().fill_(7))
        return future

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        parallel = nn.parallel.DistributedDataParallel(model := nn.Linear(2, 2))
        assert not compat.has_ordered_hooks(parallel)
        assert not compat.has_own_exchange(parallel)
        assert not compat.ignores_joined_ranks(parallel)
        compat.register_exchange(parallel, exchange)
        with parallel.join(divide_by_initial_world_size=False):
            parallel(torch.ones(2)).sum().backward()
            assert compat.ignores_joined_ranks(parallel)
        assert model.bias.grad.tolist() == [7, 7]
        resized, sizes = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))), []
        compat.resize_buckets(resized, 256)
        compat.register_exchange(resized, lambda _, x: (sizes.append(x.buffer().nbytes), exchange(_, x))[1])
        for _ in range(2):
            resized(torch.ones(8)).sum().backward()
        assert (sizes, resized.bucket_bytes_cap) == ([576, 288, 288], 25 * 2**20)
        (hooked := wrap()).register_comm_hook(None, exchange)
        assert compat.has_own_exchange(hooked)
        late = {"delay_all_reduce_named_params": [("bias", model.bias)], "param_to_hook_all_reduce": model.weight}
        assert compat.has_ordered_hooks(wrap(**late))
    finally:
        torch.distributed.destroy_process_group()
    model.weight._backward_hooks.clear()
    parallel = hooked = model = late = None  # each holds the group's socket
    gc.collect()


def test_a_replacement_of_apply_sees_custom_functions(monkeypatch):
    class Double(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return 2 * x

    def apply(cls, x):
        return compat.FUNCTION_APPLY.__get__(None, cls)(x + 1)

    monkeypatch.setattr(compat.FUNCTION_APPLY_OWNER, "apply", classmethod(apply), raising=False)
    assert Double.apply(torch.ones(())) == 4


def test_a_delayed_error_is_raised_by_backward():
    y = compat.DelayedError("too late", 1)(leaf(1.0))
    with pytest.raises(RuntimeError, match="too late"):
        y.backward()


def test_nodes_that_hold_tensors_are_recognized():
    assert [compat.saves_tensors(type(y.grad_fn)) for y in (leaf(1.0).exp(), leaf(1.0).neg())] == [True, False]


def test_both_hook_tables_are_got_at_once():
    x = leaf(1.0)
    assert compat.get_hook_tables(x) == (None, None)
    x.register_post_accumulate_grad_hook(ignore)
    assert compat.get_hook_tables(x)[1] is compat.post_accumulate_hooks(x)


def test_backward_pass_and_its_running_node_are_reported():
    y = leaf(1.0) * 2
    number = compat.newest_node_number(default=-1)
    z = y * 3
    assert compat.newest_node_number(default=-1) == number + 1
    seen = []

    def observe(*args):
        seen.append((compat.is_in_backward(), compat.running_node_number(default=-2)))

    y.grad_fn.register_prehook(observe)
    z.backward()
    observe()
    assert seen == [(True, number), (False, -2)]


def test_the_forward_of_a_custom_function_is_told_from_other_calls_without_gradients():
    seen = []

    def observe(x):
        seen.append(compat.is_in_custom_function())
        return x * 2

    torch.utils.checkpoint.checkpoint(observe, leaf(1.0), use_reentrant=True)
    for context in (torch.enable_grad, torch.no_grad, torch.inference_mode):
        with context():
            observe(1)
    assert seen == [True, False, False, False]


def test_backward_for_all_leaves_is_told_from_one_for_some():
    x, seen = torch.ones((), requires_grad=True), []
    y = x + 1
    y.register_hook(lambda _: seen.append(compat.is_backward_for_all_leaves()))
    torch.autograd.grad(y + 1, x)
    (y + 1).backward(inputs=[x])
    (y + 1).backward()
    assert seen == [False, False, True]


@pytest.mark.parametrize(
    ("hooks_of", "register"),
    [(compat.gradient_hooks, "register_hook"), (compat.post_accumulate_hooks, "register_post_accumulate_grad_hook")],
)
def test_tensor_hook_tables_are_live(hooks_of, register):
    x, calls = leaf(1.0), []
    assert hooks_of(x) == {}
    handle = getattr(x, register)(ignore)
    assert hooks_of(x) == {handle.id: ignore}
    hooks_of(x)[handle.id] = calls.append
    x.backward()
    assert len(calls) == 1


# -- modules -----------------------------------------------------------------------------------------------------------


def test_norm_bases_tell_batch_from_instance_normalization():
    layers = nn.BatchNorm1d(1), nn.SyncBatchNorm(1), nn.LazyBatchNorm2d(), nn.InstanceNorm1d(1), nn.LayerNorm(1)
    assert [isinstance(layer, compat.BatchNormBase) for layer in layers] == [True, True, True, False, False]
    assert [isinstance(layer, compat.NormBase) for layer in layers] == [True, True, True, True, False]


def test_tables_of_a_module_are_live_and_complete():
    norm = nn.BatchNorm1d(1, affine=False)
    assert compat.own_parameters(norm) == {"weight": None, "bias": None}
    assert compat.own_children(nn.Sequential(norm, norm)) == {"0": norm, "1": norm}
    weight = compat.own_parameters(norm)["weight"] = nn.Parameter(torch.ones(1))
    mean = compat.own_buffers(norm)["running_mean"] = torch.ones(1)
    assert norm.weight is weight is vars(norm)[compat.PARAMETER_TABLE]["weight"]
    assert norm.running_mean is mean is vars(norm)[compat.BUFFER_TABLE]["running_mean"]


@pytest.mark.parametrize(
    ("hooks_of", "register"),
    [
        (compat.forward_pre_hooks, nn.Module.register_forward_pre_hook),
        (compat.forward_hooks, nn.Module.register_forward_hook),
        (compat.backward_pre_hooks, nn.Module.register_full_backward_pre_hook),
        (compat.backward_hooks, nn.Module.register_full_backward_hook),
        (lambda module: vars(module)[compat.LOAD_PRE_HOOKS], nn.Module.register_load_state_dict_pre_hook),
    ],
)
def test_each_kind_of_module_hook_has_its_table(hooks_of, register):
    module = nn.Identity()
    handle = register(module, ignore)
    assert list(hooks_of(module)) == [handle.id]
    (table,) = filter(None, compat.hook_tables(module))
    assert table is hooks_of(module)


def test_call_hooks_are_shared_with_their_options_and_handles():
    source, target = nn.Identity(), nn.Identity()
    assert not compat.has_call_hooks(source)
    handle = source.register_forward_hook(lambda _, args, kwargs, output: output + 1, with_kwargs=True)
    source.register_full_backward_hook(lambda _, inputs, outputs: (2 * inputs[0],))
    compat.share_call_hooks(source, target)
    assert compat.has_call_hooks(target)
    x = leaf(1.0)
    (y := target(x)).backward()
    handle.remove()
    assert (y, x.grad, target(x)) == (2, 2, 1)


def test_pre_hook_is_removed_from_a_copy_without_a_trace():
    module = nn.Identity()
    module.register_forward_pre_hook(ignore, with_kwargs=True)
    module.register_forward_pre_hook(lambda _, args: args[0] + 1)
    module = copy.deepcopy(module)
    compat.remove_forward_pre_hook(module, ignore)
    assert module(1) == 2
    assert [len(table) for table in vars(module).values() if isinstance(table, dict) and table] == [1]


class Negation(nn.Module):
    def forward(self, x):
        return -x


@pytest.mark.filterwarnings("ignore:.*deprecated")
def test_call_override_replaces_the_call_with_its_hooks():
    module = nn.Identity()
    module.register_forward_hook(lambda _, args, output: output + 1)
    assert compat.call_override(module) is None
    setattr(module, compat.CALL_OVERRIDE, str)
    assert compat.call_override(module) is str
    assert (module(1), compat.plain_call(module)(1)) == ("1", 2)


@pytest.mark.parametrize("name", compat.PRIVATE_CALL_METHODS)
def test_private_call_methods_take_part_in_a_call(name):
    model = nn.Sequential(nn.Conv2d(1, 1, 1), nn.BatchNorm2d(1))
    layer = next(layer for layer in model if hasattr(layer, name))
    with mock.patch.object(layer, name, wraps=getattr(layer, name)) as method:
        model(torch.ones(2, 1, 1, 1))
    assert method.call_count == 1


def test_extra_state_has_its_key():
    class Stateful(nn.Module):
        def get_extra_state(self):
            return 7

    assert nn.Sequential(Stateful()).state_dict() == {f"0.{compat.EXTRA_STATE_KEY}": 7}


def test_tables_allocate_identify_and_version_tensors():
    x = compat.allocate_strided((2, 3), (1, 2), torch.int32)
    assert (type(x), x.shape, x.stride(), x.dtype, x.is_cpu) == (torch.Tensor, (2, 3), (1, 2), torch.int32, True)
    assert getattr(x.untyped_storage(), compat.STORAGE_ID) == compat.storage_id(x)
    compat.increment_versions([x])
    assert compat.tensor_version(x) == 1
    with torch.inference_mode():
        assert compat.allocate_strided((), (), torch.float32).is_inference()


def test_each_write_to_a_class_or_a_module_changes_the_version_of_its_dict():
    kind, module = type("Kind", (), {}), type(torch)("module")
    for owner, table in ((kind, gc.get_referents(vars(kind))[0]), (module, vars(module))):
        versions = set()
        for value in range(200):  # by then Python has specialized the assignment
            owner.value = value
            versions |= {compat.dict_version(table), compat.dict_version(table)}
        assert len(versions) == 200


def test_all_hooks_for_saved_tensors_are_left_and_restored():
    with torch.autograd.graph.saved_tensors_hooks(id, id), torch.autograd.graph.saved_tensors_hooks(abs, id):
        with compat.without_saved_tensors_hooks():
            assert compat.saved_tensors_hooks() is None
        assert compat.saved_tensors_hooks() == (abs, id)


def test_tables_read_what_encloses_the_caller():
    assert compat.get_backward_number() == -1
    assert getattr(nn.parallel.DistributedDataParallel, compat.ACTIVE_DDP) is None
    assert getattr(torch.autograd.forward_ad, compat.FORWARD_AD_LEVEL) == -1
    with torch.autograd.forward_ad.dual_level():
        assert getattr(torch.autograd.forward_ad, compat.FORWARD_AD_LEVEL) == 0
    compat.push_function_mode(mode := torch.overrides.BaseTorchFunctionMode())
    seen = compat.are_function_modes_enabled(), compat.get_function_mode(0), compat.pop_function_mode()
    assert (*seen, compat.are_function_modes_enabled()) == (True, mode, mode, False)


def test_tables_see_hooks_that_are_added_later():
    layer = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(layer.parameters())
    own = [getattr(optimizer, name) for name in compat.STEP_HOOK_ATTRIBUTES]
    tables = [*compat.list_call_tables(layer), *own, *compat.GLOBAL_STEP_HOOK_TABLES]
    for register in (
        *(layer.register_forward_hook, layer.register_forward_pre_hook),
        *(layer.register_full_backward_hook, layer.register_full_backward_pre_hook),
        *(optimizer.register_step_pre_hook, optimizer.register_step_post_hook),
        *(register_optimizer_step_pre_hook, register_optimizer_step_post_hook),
    ):
        before = sum(map(len, tables))
        with register(id):
            assert sum(map(len, tables)) == before + 1
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    optimizer.step()
    assert getattr(optimizer, compat.STEPPED_FLAG)


def test_a_function_mode_sees_blocks_without_gradients_but_no_collective_or_compiled_code():
    seen = []

    class Mode(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **kwargs or {})

    with Mode(), torch.no_grad():
        pass
    assert seen == [compat.SET_GRAD_ENABLED] * 2
    unseen = torch.distributed.broadcast, torch.distributed.ProcessGroup, torch.jit.ScriptModule
    assert all(x.__module__.startswith(compat.UNSEEN_MODULES) for x in unseen)
    assert compat.COMPILER_MODULE in compat.UNSEEN_MODULES


def test_max_pool2d_is_defined_in_the_dispatch_module():
    assert F.max_pool2d.__globals__ is vars(sys.modules[compat.BOOLEAN_DISPATCH_MODULE])


def test_projections_are_packed_only_for_equal_widths():
    assert compat.has_packed_projections(nn.MultiheadAttention(4, 2))
    assert not compat.has_packed_projections(nn.MultiheadAttention(4, 2, vdim=3))


def test_recurrent_weights_are_named_by_layer_and_direction():
    names = compat.recurrent_weight_names(nn.GRU(1, 1, num_layers=2, bidirectional=True))
    kinds = "weight_ih", "weight_hh", "bias_ih", "bias_hh"
    assert names == [f"{kind}_l{layer}{way}" for layer in (0, 1) for way in ("", "_reverse") for kind in kinds]


@pytest.mark.parametrize("options", [{}, {"bias": False}, {"proj_size": 1, "num_layers": 2, "bidirectional": True}])
def test_recurrent_weights_have_the_same_names_without_torchs_list(options):
    module = nn.LSTM(2, 2, **options)
    expected = vars(module).pop("_flat_weights_names")
    assert compat.recurrent_weight_names(module) == expected


def test_convolution_uses_the_given_weights_and_its_own_padding():
    conv = nn.Conv2d(1, 1, 1, padding=(1, 2), padding_mode="reflect")
    x = torch.arange(12.0).view(1, 1, 3, 4)
    assert list(compat.conv_pad_widths(conv)) == [2, 2, 1, 1]
    y = compat.conv_forward(conv, x, torch.full((1, 1, 1, 1), 2.0), None)
    assert torch.equal(y, 2 * F.pad(x, (2, 2, 1, 1), "reflect"))


# -- optimizers and data loaders ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("register", ["register_step_pre_hook", "register_step_post_hook"])
def test_step_hooks_are_reported(register):
    optimizer = torch.optim.SGD([leaf(1.0)])
    assert not compat.has_step_hooks(optimizer)
    getattr(optimizer, register)(ignore)
    assert compat.has_step_hooks(optimizer)


@pytest.mark.parametrize(("unscales", "gradient"), [(True, 4), (False, 1)])
def test_scaler_leaves_unscaling_to_an_optimizer_with_the_attribute(unscales, gradient):
    x, seen = leaf(1.0), []
    optimizer = torch.optim.SGD([x], fused=True)
    assert getattr(optimizer, compat.STEP_UNSCALES)
    setattr(optimizer, compat.STEP_UNSCALES, unscales)
    optimizer.register_step_pre_hook(lambda *_: seen.append(x.grad.item()))
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(x.sum()).backward()
    scaler.step(optimizer)
    assert seen == [gradient]


def test_scheduler_warns_only_of_an_unmarked_optimizer():
    marked, unmarked = (torch.optim.lr_scheduler.StepLR(torch.optim.SGD([leaf(1.0)]), 1) for _ in range(2))
    compat.mark_stepped(marked.optimizer)
    marked.step()  # warnings are errors
    with pytest.warns(UserWarning, match="before `optimizer.step"):
        unmarked.step()


def test_lbfgs_updates_the_parameters_that_are_set():
    old, new = leaf(1.0), leaf(1.0)
    optimizer = torch.optim.LBFGS([old], lr=0.5, max_iter=1)
    compat.set_lbfgs_parameters(optimizer, [new])
    old.grad = new.grad = torch.ones(1)
    optimizer.step(lambda: 1.0)
    assert (old.item(), new.item()) == (1, 0.5)


def test_a_fetcher_reads_and_collates_a_batch():
    def fetch(fetcher, indices):
        return fetcher.dataset, fetcher.auto_collation, fetcher.collate_fn, indices

    with mock.patch.object(*compat.BATCH_FETCH, fetch):
        assert list(DataLoader("ab", batch_size=2, collate_fn=len)) == [("ab", True, len, [0, 1])]


@pytest.mark.parametrize("kind", [torch.Tensor, tuple, object])
def test_a_changed_default_collation_is_noticed(kind):
    assert compat.has_default_collation()
    with mock.patch.dict(torch.utils.data._utils.collate.default_collate_fn_map, {kind: lambda *_, **__: "own"}):
        assert "own" in torch.utils.data.default_collate([(torch.ones(1),)])
        assert not compat.has_default_collation()


def test_loader_batches_come_through_the_iterator_base():
    with mock.patch.object(compat.LoaderIterator, "__next__", return_value="replaced"):
        assert next(iter(DataLoader([0]))) == "replaced"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_persistent_iterator_owns_the_processes_until_they_are_stopped():
    options = {"persistent_workers": True, "timeout": 30, "multiprocessing_context": "fork"}
    loader = DataLoader([0], num_workers=1, collate_fn=lambda _: os.getpid(), **options)
    (pid,) = loader
    assert iter(loader) is getattr(loader, compat.PERSISTENT_ITERATOR)
    compat.stop_loader_processes(getattr(loader, compat.PERSISTENT_ITERATOR))
    assert not Path(f"/proc/{pid}").exists()


# -- the compiler and profilers ----------------------------------------------------------------------------------------


def test_a_sparse_matrix_shows_its_entries_and_its_product():
    matrix, seen = torch.sparse_coo_tensor([[0, 0], [1, 1]], [2.0, 3.0], (1, 2), check_invariants=True), []
    assert [x.tolist() for x in compat.list_sparse_entries(matrix)] == [[[0, 0], [1, 1]], [2, 3]]

    class Mode(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            return seen.append(func)

    with Mode():
        torch.sparse.mm(matrix, matrix)
    assert seen == [compat.SPARSE_PRODUCT]


def test_a_mode_sees_sequences_being_packed_and_padded():
    seen = {}

    class Mode(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            seen[func] = args[2:]
            return func(*args, **(kwargs or {}))

    with Mode():
        packed = torch.nn.utils.rnn.pack_padded_sequence(torch.ones(2, 3, 1), [3, 1], batch_first=True)
        torch.nn.utils.rnn.pad_packed_sequence(packed, padding_value=7.0, total_length=4)
    assert (seen[compat.PACK_SEQUENCES], seen[compat.PAD_SEQUENCES]) == ((True,), (False, 7.0, 4))


def test_a_lazily_disabled_function_calls_its_excluded_form():
    def function():
        return "original"

    setattr(function, compat.EXCLUDED_FORM, lambda: "excluded")
    assert compat.disable_compiler_lazily(function)() == "excluded"


@pytest.mark.slow
def test_the_public_modules_that_the_compiler_imports_are_listed():
    script = f"""
import sys, manyhands.engine.acceleration
before = set(sys.modules)
import {compat.COMPILER_MODULE}
print(*(x for x in sys.modules.keys() - before if x.startswith("torch.") and x.rpartition(".")[0] in before))
"""
    names = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert {name for name in names if "._" not in name} - {"torch.onnx"} <= set(compat.LOADED_WITH_COMPILER)


@pytest.mark.slow
def test_compiler_is_loaded_only_on_demand():
    script = """
import sys, torch
from manyhands._internal.torch_compat import compiler as compat
from manyhands.engine.tape.ir.sizes import SizeSpace
from manyhands.engine.tape.trace.symbolic import SymbolicRecorder
from manyhands.engine.tape.defer import placeholders

hidden = compat.disable_compiler_lazily(abs)
with compat.adding_groups_without_compiler():
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
print(compat.is_compiler_loaded(), "torch._dynamo" in sys.modules)
optimizer.add_param_group({"params": [torch.ones(1, requires_grad=True)]})
print(compat.is_compiler_loaded())
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=50, check=True)
    assert result.stdout.split() == ["False", "False", "True"]


def test_disabled_function_is_not_compiled():
    def report():
        return torch.compiler.is_compiling()

    hidden = compat.disable_compiler_lazily(report)
    assert torch.compile(lambda x: (x + 1, report(), hidden()), backend="eager")(torch.ones(1))[1:] == (True, False)


def test_compiled_wrapper_is_recognized():
    assert not compat.is_compiled_wrapper(nn.Sequential(nn.Identity()))
    assert compat.is_compiled_wrapper(torch.compile(nn.Identity(), backend="eager"))


def test_guarded_compiled_code_calls_a_later_hook():
    layer, x = nn.ReLU(), torch.ones(1)
    compiled = torch.compile(lambda x: layer(x) * 2, backend="eager")
    with compat.guarding_module_hooks():
        assert compiled(x).item() == 2
        layer.register_forward_hook(lambda _, args, output: output + 1)
        assert compiled(x).item() == 4


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("g++"), reason="needs a C++ compiler")
def test_cpp_compiler_is_an_executable():
    assert shutil.which(compat.find_cpp_compiler())


def test_allocations_are_recorded_in_order_and_the_result_stays():
    def work():
        torch.empty(1000, dtype=torch.uint8)
        return torch.empty(300, dtype=torch.uint8)

    assert [size_B for size_B in compat.record_allocations_B(work) if size_B] == [1000, -1000, 300]


# -- torch.distributed -------------------------------------------------------------------------------------------------


def connect_gloo(store, rank: int, size: int, timeout_s: float = 10):
    options = compat.gloo_options([dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")])
    compat.set_options_timeout(options, timedelta(seconds=timeout_s))
    return dist.ProcessGroupGloo(store, rank, size, options)


@pytest.fixture
def gloo_pair():
    store = dist.HashStore()
    with ThreadPoolExecutor(2) as pool:
        backends = list(pool.map(lambda rank: connect_gloo(store, rank, 2), range(2)))
    yield backends
    backends.clear()


def test_default_store_is_that_of_the_process_group(monkeypatch):
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # torch replaces it
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    store = dist.HashStore()
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        before = store.num_keys()
        compat.default_store().set("key", "value")
        assert store.num_keys() == before + 1
    finally:
        dist.destroy_process_group()


def test_a_group_has_the_timeout_that_it_was_given(monkeypatch):
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timedelta(hours=2))
    try:
        assert compat.get_group_timeout_s(dist.group.WORLD) == 7200
    finally:
        dist.destroy_process_group()


def test_collectives_are_counted_in_the_groups_that_have_the_ranks(monkeypatch):
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        dist.barrier()
        dist.all_reduce(torch.ones(1), group=dist.new_group())
        assert (compat.count_collectives([0]), compat.count_collectives([0, 1])) == (2, 0)
    finally:
        dist.destroy_process_group()


def test_options_timeout_limits_connecting():
    with pytest.raises(RuntimeError, match=r"(?i)timeout|timed out"):
        connect_gloo(dist.HashStore(), 0, 2, timeout_s=0.01)


def test_backend_timeout_limits_later_operations(gloo_pair):
    compat.set_backend_timeout(gloo_pair[0], timedelta(milliseconds=7))
    with pytest.raises(RuntimeError, match=r"\b7 ?ms"):
        gloo_pair[0].allreduce([torch.ones(1)]).wait()


def test_receive_from_any_rank_reports_its_sender(gloo_pair):
    x = torch.zeros(1)
    work = gloo_pair[0].recv_anysource([x], 0)
    gloo_pair[1].send([torch.ones(1)], 0, 0).wait()
    work.wait()
    assert (compat.source_rank(work), x.item()) == (1, 1)


@pytest.mark.parametrize(("call", "word"), [(compat.start_coalescing, "start"), (compat.end_coalescing, "end")])
def test_coalescing_reaches_the_backend(call, word):
    # Only NCCL implements it (tests/devices); gloo's error shows which method of the common base was called.
    with pytest.raises(RuntimeError, match=f"does not implement {word}Coalescing"):
        call(connect_gloo(dist.HashStore(), 0, 1))


# -- every name has a test ---------------------------------------------------------------------------------------------


def test_a_mode_sees_the_real_call_of_a_subclass():
    class Kind(torch.Tensor):
        pass

    class Declining(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            seen.append((compat.are_subclasses_enabled(), compat.is_only_function_mode(self)))
            return NotImplemented if compat.are_subclasses_enabled() else func(*args)

    x, seen = compat.builtin_as_subclass(torch.ones(1), Kind), []
    with Declining() as mode:
        assert compat.is_only_function_mode(mode)
        assert type(x.neg()) is Kind
        with compat.without_subclasses():
            assert type(x.neg()) is torch.Tensor
    assert seen == [(True, False), (False, False), (False, False)]


def test_the_cast_of_a_deferred_tensor_is_deferred_and_has_its_history():
    with torch.no_grad():
        cast = compat.cast_alias(compat.make_deferred_tensor((2,), (1,), torch.float32, error="none"), torch.Tensor)
    assert (compat.is_deferred_tensor(cast), cast.is_leaf) == (True, False)


@pytest.mark.parametrize("dtype", ["float64", "float32", "int64", "int32", "uint8", "bool"])
def test_columns_of_arrays_are_collated_as_by_torch(dtype):
    rows = np.arange(48).astype(dtype).reshape(4, 3, 4)
    mixed = [rows[0], rows[1].astype("float64")] * 2
    batch = [(x, x.T, x[0], x[0, 0], x[0, 0, ...], {"mixed": y}) for x, y in zip(rows, mixed, strict=True)]
    expected = torch.utils.data.default_collate(batch)
    with patch_torch(*compat.BATCH_COLLATION, wrap_collation):
        torch.testing.assert_close(torch.utils.data.default_collate(batch), expected, rtol=0, atol=0, check_stride=True)
        with pytest.raises(RuntimeError, match="equal size"):
            torch.utils.data.default_collate([rows[0], rows[0, 1:]])
    assert np.ndarray in compat.DEFAULT_COLLATIONS


def test_identity_attributes_tell_aliases_apart():
    x = torch.ones(1)
    assert all(getattr(x, name) == getattr(x, name) != getattr(x.detach(), name) for name in compat.IDENTITY_ATTRIBUTES)


def test_only_modules_with_parameters_or_children_have_members():
    modules = nn.Linear(1, 1), nn.Sequential(nn.ReLU()), nn.ReLU(), object.__new__(nn.Linear)
    assert list(map(compat.has_members, modules)) == [True, True, False, False]


def test_torch_calls_a_method_after_each_step_and_before_a_parallel_forward(monkeypatch):
    stepped, optimizer = [], torch.optim.SGD(nn.Linear(1, 1).parameters())
    monkeypatch.setattr(torch.optim.Optimizer, compat.AFTER_OPTIMIZER_STEP, lambda self: stepped.append(self))
    optimizer.step()
    assert stepped == [optimizer]
    assert {compat.DDP_ENTRY, compat.DDP_EXIT} <= set(nn.parallel.DistributedDataParallel.forward.__code__.co_names)


def test_a_destroyed_library_has_no_kernels():
    library = torch.library.Library("aten", "IMPL")
    library.impl("sinc", torch.neg, "BackendSelect")
    hooked = torch.zeros(1).sinc()
    compat.destroy_library(library)
    assert (hooked.item(), torch.zeros(1).sinc().item()) == (0, 1)


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore:.*deprecated")
@pytest.mark.parametrize("is_whole", [False, True])
def test_a_function_for_inductor_knows_its_original(is_whole):
    assert compat.find_uncompiled(torch.compile(leaf, fullgraph=is_whole)) is leaf
    assert compat.find_uncompiled(torch.compile(leaf, fullgraph=is_whole, backend="eager")) is None
    assert compat.find_uncompiled(leaf) is None


def test_torch_has_what_the_translation_of_cuda_replaces(monkeypatch):
    assert compat.SYNC_NORM_CHECK in vars(nn.parallel.DistributedDataParallel)
    assert torch.Tensor.cuda in getattr(nn.UninitializedParameter, compat.LAZY_METHODS)
    assert all("vec" in getattr(aten, name).overloads() for name in compat.ANTIALIASED_UPSAMPLINGS)
    compat.load_factory_tables()
    monkeypatch.setattr(torch, "ones", functools.partial(torch.ones))
    with pkgutil.resolve_name(compat.DEVICE_MODE_PATH)("meta"):
        assert torch.ones(1).is_meta


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore:.*deprecated")
def test_both_compilers_know_a_wrapped_builtin():
    wrapper = compat.keep_builtin(lambda *args: torch.ones_like(*args), torch.ones_like)

    def fill(x):
        return wrapper(x)

    compat.allow_builtins_in_graph()
    assert torch.compile(fill, backend="eager", fullgraph=True)(torch.zeros(1)).item() == 1
    assert not hasattr(torch.jit, "script") or torch.jit.script(fill)(torch.zeros(1)).item() == 1


@pytest.mark.wide
def test_torch_has_the_functions_that_the_translation_of_cuda_wraps():
    assert compat.HOOK_CHECK in vars(nn.parallel.DistributedDataParallel)
    assert pkgutil.resolve_name(compat.CODE_GENERATOR).compile
    entries = compat.COMPILER_LOOKUP, compat.COMPILER_ATTRIBUTE, compat.COMPILER_METHOD
    for owner, names in *entries, compat.FSDP_DEVICE, compat.FSDP_CHECK:
        assert sum(callable(getattr(pkgutil.resolve_name(owner), name, None)) for name in names.split()) == 1


def test_only_the_recording_of_a_stream_is_skipped():
    importlib.import_module(compat.COMPILER_MODULE)
    assert compat.skip_recording(lambda *args: args, 1, 2, "add", 3) == (1, 2, "add", 3)
    assert compat.skip_recording(None, 1, None, "record_stream", [], {}).as_python_constant() is None


@pytest.mark.wide
@pytest.mark.filterwarnings("ignore:.*deprecated")
def test_compiled_code_gets_constants_and_substitutes(monkeypatch):
    @compat.mark_constant
    def find_module():
        return compat.list_traced_code(sys._getframe(1))[0][0]

    def read(*args):
        return compat.make_traced(args[1], 5) if args[2] == "e" else original(*args)

    owner = pkgutil.resolve_name(compat.COMPILER_ATTRIBUTE[0])
    (name,) = set(compat.COMPILER_ATTRIBUTE[1].split()) & set(vars(owner))
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: compat.substitute_attribute({"torch.pi": 3}, read, *args))
    compiled = torch.compile(lambda x: (x + torch.pi * torch.e, find_module()), backend="eager", fullgraph=True)
    assert compiled(torch.zeros(())) == (15, __name__)


def test_a_generators_state_has_room_for_another():
    first, second = (torch.Generator().manual_seed(seed) for seed in (1, 2))
    torch.rand(700, generator=first), torch.randn(3, generator=second)
    both = compat.embed_state(first.get_state(), second.get_state())
    assert compat.extract_state(first.get_state()) is None
    for generator, state in (first, both), (second, compat.extract_state(both)):
        assert torch.equal(torch.Generator().set_state(state).get_state(), generator.get_state())


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere no script forks")
@pytest.mark.parametrize("has_driver", [False, True])
def test_a_divided_gpu_is_noticed_without_starting_cuda(has_driver, monkeypatch, tmp_path):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-1,MIG-2")
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "device_count", pytest.fail)
    monkeypatch.setattr(torch_compat.devices, "_DRIVER_FILES", [tmp_path if has_driver else tmp_path / "missing"])
    assert compat.has_gpu() == has_driver


@pytest.mark.skipif(torch.cuda.is_available(), reason="CUDA may have started")
def test_a_function_can_wait_for_the_start_of_cuda(monkeypatch):
    monkeypatch.setattr(torch.cuda, "_queued_calls", [])
    compat.call_when_cuda_starts(pytest.fail)
    assert [call for call, _ in torch.cuda._queued_calls] == [pytest.fail]


def test_the_packages_that_a_mode_sees_have_the_operators():
    assert all(f.__module__.startswith(compat.SEEN_MODULES) for f in (F.gelu, torch.linalg.norm, torch.special.erf))


def test_every_name_has_a_test():
    names = set()
    for node in STATEMENTS:
        match node:
            case (
                ast.FunctionDef(name)
                | ast.ClassDef(name)
                | ast.Assign([ast.Name(name)])
                | ast.AnnAssign(ast.Name(name))
            ):
                names.add(name)
            case ast.If(ast.Name("TYPE_CHECKING"), imports):
                names |= {alias.asname for line in imports for alias in line.names if alias.asname}
    source = Path(__file__).read_text(encoding="utf-8")
    tests = [node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)]
    tested = {name for test in tests for name in re.findall(r"\bcompat\.(\w+)", ast.unparse(test))}
    assert {name for name in names if not name.startswith("_")} == tested


# -- the guard ---------------------------------------------------------------------------------------------------------

#: Names that torch's objects have too, where they belong to something else: (file, name).
NOT_TORCH = {
    ("engine/operators/tuning/selection.py", "_name"),  # ctypes.CDLL
    ("launch/hosts/remote/rank_starter.py", "_shutdown"),  # threading
    ("communication/transports/external.py", "_world"),  # an attribute of our own
    ("planning/simulation/sized/tensors.py", "_base"),  # a slot of our own
}


def is_private(name: str) -> bool:
    return bool(re.fullmatch(r"_+[A-Za-z]\w*", name)) and not (name.startswith("__") and name.endswith("__"))


@functools.cache
def private_attributes() -> frozenset[str]:
    """Collect the private names of torch's classes, instances and operators, and those that `torch_compat` uses."""
    x = torch.ones(1, requires_grad=True)
    loader = DataLoader([0])
    instances = [
        *(x, x.untyped_storage(), (x * x).grad_fn, aten.add, aten.add.Tensor, loader, iter(loader)),
        *(nn.Conv2d(1, 1, 1), nn.LSTM(1, 1), nn.MultiheadAttention(1, 1), torch.amp.GradScaler("cpu")),
    ]
    packages = (nn, torch.optim, torch.optim.lr_scheduler, torch.utils.data)
    classes = [value for package in packages for value in vars(package).values() if isinstance(value, type)]
    classes += [*type(iter(loader)).__base__.__subclasses__(), torch.amp.GradScaler]
    backends = [dist.ProcessGroup, dist.ProcessGroupGloo, dist.ProcessGroupGloo._Options, dist.Work, dist.Store]
    names = {name for thing in (*instances, *classes, *backends) for name in dir(thing)}
    # Attributes that only some instances have appear in the code of their classes.
    modules = {sys.modules[base.__module__] for kind in classes for base in kind.__mro__}
    for file in (getattr(module, "__file__", "") for module in modules if module.__name__.startswith("torch.")):
        if file.endswith(".py"):
            names |= set(re.findall(r"\b(?:self|opt|optimizer)\.(_\w+)", Path(file).read_text(encoding="utf-8")))
    operators = torch._C._dispatch_get_all_op_names()
    names |= {name.removeprefix("aten::").partition(".")[0] for name in operators}
    for node in ast.walk(ast.Module(STATEMENTS, [])):
        if isinstance(node, ast.Attribute | ast.Constant):
            names.add(node.attr if isinstance(node, ast.Attribute) else str(node.value))
    names |= {path.rpartition(".")[2] for path, _ in lookups}
    return frozenset(filter(is_private, names))


def find_private_uses(sources: dict[str, str]) -> list[tuple[str, int, str]]:
    """Return the file, line and name of each use of a private name of torch."""

    @functools.cache
    def classes_in(file: str) -> list[ast.ClassDef]:
        return [node for node in ast.walk(ast.parse(sources[file])) if isinstance(node, ast.ClassDef)]

    def defines(kind: ast.ClassDef, name: str) -> bool:
        """Whether a class of ours or one of its bases has its own attribute or method of this name."""
        bases = {ast.unparse(base).partition("[")[0] for base in kind.bases} - {kind.name}
        is_inherited = any(base.startswith("nn.") for base in bases) and hasattr(nn.Module(), name)
        for node in ast.walk(kind):
            match node:
                case ast.Attribute(ast.Name("self"), own, ast.Store()) if own == name and not is_inherited:
                    return True
                case ast.FunctionDef(own) | ast.Name(own, ast.Store()) if own == name:
                    return True
        files = [file for file, source in sources.items() if any(f"class {base}" in source for base in bases)]
        return any(defines(other, name) for file in files for other in classes_in(file) if other.name in bases)

    is_own = functools.cache(defines)
    return sorted({(file, *use) for file, source in sources.items() for use in find_uses_in_file(source, is_own)})


def find_uses_in_file(source: str, is_own: Callable[[ast.ClassDef, str], bool]) -> Iterator[tuple[int, str]]:
    known = private_attributes()
    nodes = list(ast.walk(ast.parse(source)))
    classes = [node for node in nodes if type(node) is ast.ClassDef]
    fragments = {part for node in nodes if type(node) is ast.JoinedStr for part in node.values}
    imported = set()
    for node in (node for node in nodes if type(node) in (ast.Import, ast.ImportFrom)):
        for alias in node.names:
            path = f"{node.module}.{alias.name}" if isinstance(node, ast.ImportFrom) else alias.name
            if path.partition(".")[0] == "torch":
                imported.add(alias.asname or alias.name.partition(".")[0])
                yield from ((node.lineno, part) for part in path.split(".") if is_private(part))

    def is_from_torch(node: ast.AST) -> bool:
        return is_from_torch(node.value) if isinstance(node, ast.Attribute) else getattr(node, "id", "") in imported

    kinds = {ast.Attribute, ast.Call, ast.Subscript, ast.JoinedStr, ast.Constant, ast.keyword}
    for node in (node for node in nodes if type(node) in kinds and node not in fragments):
        match node:
            case ast.Attribute(ast.Name("self") | ast.Call(ast.Name("super")), name):
                around = (kind for kind in classes if kind.lineno <= node.lineno <= kind.end_lineno)
                is_use = name in known and not any(is_own(kind, name) for kind in around)
            case ast.Attribute(owner, name):
                is_use = name in known or (is_from_torch(owner) and is_private(name))
            case ast.Constant(str(name)) | ast.keyword(str(name)):
                is_use = name in known or bool(re.fullmatch(r"torch(\.\w+)*\._[A-Za-z][\w.]*", name))
            case ast.Call(args=[owner, ast.Constant(str(name)), *_]):
                is_use = is_from_torch(owner) and is_private(name)
            case ast.Subscript(ast.Call(ast.Name("vars"), [owner]), ast.Constant(str(name))):
                is_use = is_from_torch(owner) and is_private(name)
            case ast.JoinedStr([ast.Constant(start), *_]) if start.startswith("_"):
                name = "".join(part.value if isinstance(part, ast.Constant) else "*" for part in node.values)
                is_use = bool(fnmatch.filter(known, name))
            case _:
                continue
        if is_use:
            yield node.lineno, name


@pytest.mark.parametrize(
    ("source", "name"),
    [
        ("import torch._dynamo", "_dynamo"),
        ("from torch.utils._pytree import tree_map", "_pytree"),
        ("from torch.utils import _pytree as pytree", "_pytree"),
        ("import torch\ntorch._VF.lstm", "_VF"),
        ("import torch as t\nt.ops.aten._not_yet_invented", "_not_yet_invented"),
        ("from torch import nn\nnn.modules.conv._ConvNd", "_ConvNd"),
        ("import torch\ngetattr(torch.cuda, '_lazy_init')", "_lazy_init"),
        ("import torch\nvars(torch.cuda)['_lazy_init']", "_lazy_init"),
        ("'torch._inductor' in sys.modules", "torch._inductor"),
        ("module._non_persistent_buffers_set", "_non_persistent_buffers_set"),
        ("self.x._is_view()", "_is_view"),
        ("scheduler._last_lr", "_last_lr"),
        ("iterator._workers", "_workers"),
        ("replaced(optimizer, '_zero_grad_profile_name', '')", "_zero_grad_profile_name"),
        ("vars(module).update(_state_dict_hooks={})", "_state_dict_hooks"),
        ("name == '_softmax'", "_softmax"),
        ("getattr(module, f'_{kind}_hooks')", "_*_hooks"),
        ("class A(nn.Linear):\n def f(self): return self._buffers", "_buffers"),
        ("class A(nn.Module):\n def f(self): self._buffers = {}", "_buffers"),
    ],
)
def test_guard_finds_each_kind_of_use(source, name):
    assert [use[2] for use in find_private_uses({"a.py": source})] == [name]


@pytest.mark.parametrize(
    "source",
    [
        "import torch\ntorch.__version__",
        "class A:\n def f(self): self._buffers = []\nclass B(A):\n def g(self): return self._buffers",
        "class A(nn.Linear):\n def _apply(self, f): return super()._apply(f)",
        "trainer._accelerator_connector",
        "'Unlike ``torch._C``, this is prose.'",
    ],
)
def test_guard_accepts_public_names_and_our_own(source):
    assert find_private_uses({"a.py": source}) == []


@pytest.mark.wide
def test_only_torch_compat_uses_private_names_of_torch():
    """Give each name that this test lists a function, alias or constant in `torch_compat`, and a test above.

    Out of scope are overriding a private method in a subclass of torch's class (with the call to ``super()``), and the
    private names of Lightning and transformers.
    """
    files = [path for path in PACKAGE.rglob("*.py") if path.parent != COMPAT]
    uses = find_private_uses({path.relative_to(PACKAGE).as_posix(): path.read_text(encoding="utf-8") for path in files})
    assert [f"{file}:{line}: {name}" for file, line, name in uses if (file, name) not in NOT_TORCH] == []
    assert {(file, name) for file, _, name in uses} >= NOT_TORCH


def test_an_inserted_dispatch_mode_sees_operators_last():
    seen = []

    class Noting(compat.EagerDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            seen.append(self)
            return func(*args, **(kwargs or {}))

    with Noting() as earlier:
        compat.insert_dispatch_mode(later := Noting())
        torch.ones(1)
        compat.remove_dispatch_mode(later)
    assert seen == [earlier, later]


def test_the_entries_for_modes_and_safe_globals():
    with torch.device("cpu"), torch.serialization.safe_globals([Path]):
        assert getattr(*compat.MODE_COUNT_ENTRY)() == 1
        assert Path in getattr(*compat.SAFE_GLOBALS_ENTRY)().values()


def test_the_keys_of_a_mode_that_has_left_inside_inference_mode_are_cleared():
    before = torch._C._dispatch_tls_local_include_set()
    compat.push_dispatch_mode(mode := SeenOperators())
    with torch.inference_mode():
        compat.remove_dispatch_mode(mode)
    compat.clear_mode_keys()
    assert torch._C._dispatch_tls_local_include_set() == before
    assert not compat.dispatch_mode_count()


def test_tensors_are_copied_together():
    sources = [torch.ones(2, 3).T, torch.arange(2)]
    copies = compat.clone_all(sources)
    assert [(x.tolist(), x.stride()) for x in copies] == [(x.tolist(), x.stride()) for x in sources]
    compat.FOREACH_COPY(copies, [x + 1 for x in sources])
    assert (copies[1].tolist(), sources[1].tolist()) == ([1, 2], [0, 1])


def test_a_borrowed_storage_shares_memory_that_it_does_not_own():
    x = torch.zeros(2)
    borrowed = compat.borrow_storage(x.untyped_storage())
    torch.empty(0).set_(borrowed).fill_(1)
    assert x.tolist() == [1, 1]
    assert not borrowed.resizable()


needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")


@pytest.mark.gpu
@pytest.mark.slow
@needs_gpu
def test_the_switches_of_a_gpu_are_those_of_the_public_names():
    switches = compat.list_kernel_switches(0)
    before = [get() for get, _ in switches]
    with torch.cuda.stream(torch.cuda.Stream()), torch.backends.cudnn.flags(enabled=False, benchmark=True):
        assert sum(get() != value for (get, _), value in zip(switches, before, strict=True)) >= 3
        for (_, change), value in zip(switches, before, strict=True):
            change(value)
        assert (torch.cuda.current_stream(), torch.backends.cudnn.enabled) == (torch.cuda.default_stream(), True)


@pytest.mark.gpu
@pytest.mark.slow
@needs_gpu
def test_a_graph_is_launched_after_another_capture_was_abandoned():
    x, failed, graph = torch.zeros((), device="cuda"), torch.cuda.CUDAGraph(), torch.cuda.CUDAGraph()
    with torch.cuda.stream(torch.cuda.Stream()):
        failed.capture_begin(pool := torch.cuda.graph_pool_handle())
        for call in (x.item, failed.capture_end):
            with pytest.raises(RuntimeError):
                call()
        compat.abandon_capture(0, pool)
    with torch.cuda.graph(graph):
        x.add_(1)
    compat.bind_replay(graph)()
    assert x.item() == 1
