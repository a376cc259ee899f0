"""Build models from text, a factory or a live module.

A model factory is any callable that returns a `torch.nn.Module`, also a class. If its signature names ``inputs`` (the
shape of one sample without the batch, e.g. ``(1, 28, 28)``) or ``classes`` (the number of outputs), they are filled in
from the data set unless the user gave them. All other parameters are its own options.
"""

import contextlib
import contextvars
import functools
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parameter import is_lazy
from torch.utils.weak import WeakIdKeyDictionary

from manyhands._internal.factories import call_factory, get_spec_label
from manyhands._internal.grammar import parse_call
from manyhands._internal.model_names import EXPORTED_SPEC, parse_pretrained, read_export
from manyhands._internal.probe import copy_model, probe
from manyhands._internal.torch_compat.autograd import gradient_hooks
from manyhands._internal.torch_compat.modules import initialize_lazy_module
from manyhands.errors import BadInput
from manyhands.tasks.models import losses, models
from manyhands.tasks.models.deferred.tensor import DEFERRED_ATTRIBUTES
from manyhands.tasks.models.hooks import has_auxiliary_loss, return_auxiliary_loss, unpack_inputs
from manyhands.tasks.models.pretrained import build_pretrained
from manyhands.tasks.models.weights import MappedTensors, list_stored_tensors, load_shorter_tensors, load_weights

log = logging.getLogger(__name__)

ModelFactory = Callable[..., nn.Module]

_ON_META = contextvars.ContextVar("on_meta", default=False)


def build(
    spec: str | ModelFactory | nn.Module, *, inputs: tuple[int, ...] | None = None, classes: int | None = None
) -> nn.Module:
    """Build the model that ``spec`` describes: text, a factory, or a live module, which is returned unchanged.

        build("perceptron(hidden=100)", inputs=(1, 28, 28), classes=10)   # 79,510 parameters
        build(lambda classes: nn.LazyLinear(classes), classes=10)

    ``inputs`` and ``classes`` are None if the data set does not know them.
    """
    if isinstance(spec, nn.Module):
        return spec
    offered = {"inputs": inputs, "classes": classes}
    model: Any
    if isinstance(spec, str) and parse_pretrained(spec) is not None:
        name = spec
        model = build_pretrained(spec, inputs=inputs, classes=classes, on_meta=is_building_on_meta())
    elif isinstance(spec, str):
        parsed = parse_call(spec, kind="model")
        name = parsed.name
        model = _build_exported if name == EXPORTED_SPEC else models.load(name)
        if callable(model) and not isinstance(model, nn.Module):
            model = call_factory("model", name, model, parsed.args, parsed.kwargs, offered=offered)
    elif callable(spec):
        name = get_spec_label(spec)
        model = call_factory("model", name, spec, offered=offered)
    else:
        raise BadInput(
            f"model {spec!r} is a {type(spec).__name__}; a model is text such as 'cnn' or 'my_pkg.module:factory', a "
            "callable that returns a torch.nn.Module, or such a module."
        )
    if not isinstance(model, nn.Module):
        raise BadInput(
            f"model {name} returned a {type(model).__name__}; the rule is: a model factory returns a torch.nn.Module, "
            "e.g. def factory(inputs, classes): return torch.nn.Linear(inputs[0], classes)."
        )
    # Models are checked and partitioned on the CPU; then each worker moves its own.
    return model.cpu() if any(p.is_cuda for p in model.parameters()) else model


def _build_exported(
    folder: str, factory: str | None = None, *, inputs: tuple[int, ...] | None = None, classes: int | None = None
) -> nn.Module:
    """Build the model in a folder of `manyhands export`, with its weights. A user's ``factory`` must be named."""
    spec = factory or read_export(Path(folder))["model"]
    if factory is None and not is_built_in(spec):
        raise BadInput(
            f"model {folder} was built by {spec}, and code that a file names is never run. Name the factory yourself: "
            f"--model \"{EXPORTED_SPEC}({folder!r}, factory='my_pkg.module:factory')\"."
        )
    model = build(spec, inputs=inputs, classes=classes)
    files = [Path(folder, "model.safetensors")]
    stored = list_stored_tensors(files)
    if differing := sorted(stored.keys() ^ model.state_dict().keys()):
        raise BadInput(f"model {spec} does not fit the weights in {folder}: only one of them has {differing[0]}.")
    if any(map(is_lazy, model.parameters())):
        model.load_state_dict(dict(MappedTensors(stored)))
    else:
        grown = load_shorter_tensors(model, stored, read_export(Path(folder)).get("classes") or 0)
        load_weights(model, files, {name: name for name in stored if name not in grown})
    return model


def is_built_in(spec: str) -> bool:
    """Return whether a spec names a model of the registry, so that building it runs no code but this package's."""
    return spec.partition("(")[0].strip() in list(models)


def build_on_meta(
    spec: str | ModelFactory | nn.Module, *, inputs: tuple[int, ...] | None = None, classes: int | None = None
) -> nn.Module:
    """Build the model as `build` does, but with its parameters on the meta device, where they take no memory.

    Buffers stay real, and lazy modules lazy. A live module is copied. A factory that needs the values of its parameters
    is called again and builds the model in full. torch's random generator is left as it was.
    """
    twins = WeakIdKeyDictionary()

    def replace(module: nn.Module, name: str, parameter: Any) -> Any:
        if not _ON_META.get() or is_lazy(parameter) or parameter.is_meta:
            return None
        twin: nn.Parameter = twins.setdefault(parameter, _make_meta_twin(parameter))  # type: ignore[no-untyped-call]
        return twin

    model = None
    with torch.random.fork_rng(devices=[]):
        token = _ON_META.set(True)
        try:
            with register_module_parameter_registration_hook(replace), contextlib.suppress(RuntimeError, TypeError):
                model = build(spec, inputs=inputs, classes=classes)
        finally:
            _ON_META.reset(token)
        if model is None or any(buffer.is_meta for buffer in model.buffers()):
            model = build(spec, inputs=inputs, classes=classes)
    return model if all(p.is_meta or is_lazy(p) for p in model.parameters()) else copy_to_meta(model)


def is_building_on_meta() -> bool:
    """Return whether `build_on_meta` is calling the factory, which then need not fetch any weights."""
    return _ON_META.get()


def copy_to_meta(model: nn.Module) -> nn.Module:
    """Deep-copy ``model`` with its parameters on the meta device; their values are not copied."""
    parameters: list[Any] = list(model.parameters())
    return copy_model(model, {id(p): _make_meta_twin(p) for p in parameters if not is_lazy(p)})


def _make_meta_twin(parameter: nn.Parameter) -> nn.Parameter:
    empty = torch.empty_strided(parameter.shape, parameter.stride(), dtype=parameter.dtype, device="meta")
    twin = nn.Parameter(empty, parameter.requires_grad)
    vars(twin).update({key: value for key, value in vars(parameter).items() if key not in DEFERRED_ATTRIBUTES})
    return register_gradient_hooks(twin, list(gradient_hooks(parameter).values()))


def has_parameter_values(model: nn.Module) -> bool:
    """Return whether all parameters are in memory, rather than deferred or on the meta device."""
    return all(type(p) is nn.Parameter and not p.is_meta for p in model.parameters())


def adapt_to_data(model: nn.Module, splits: Any, *, loss: Any, name: str) -> None:
    """Adapt the model to the training data: pass multiple inputs as separate arguments, and materialize lazy modules.

    See `unpack_inputs` and `materialize_and_check`.
    """
    splits.adapt_to_model(model)
    if has_auxiliary_loss(model):
        if isinstance(losses.build(loss), losses.CrossEntropy):
            return_auxiliary_loss(model)
        else:
            log.warning("model %s: its auxiliary loss is left out; only the loss cross_entropy adds it", name)
    if splits.inputs is None:
        unpack_inputs(model, *splits.train.rows(torch.tensor([0])), loss=loss)
    materialize_and_check(model, lambda: splits.train.rows(torch.tensor([0])), name=name)


def materialize_and_check(model: nn.Module, sample: Callable[[], tuple[Any, Any]], *, name: str) -> None:
    """Give lazy modules their shapes from one ``(inputs, target)`` sample, and reject models that cannot be stored.

    Lazy parameters are initialized here rather than in the first step. A probe sees the sample in evaluation mode.
    A model that returns its own loss also gets the target.
    """
    detach_cached_tensors(model)
    tensors = [*model.parameters(), *model.buffers()]
    if any(is_lazy(t) for t in tensors):
        inputs, target = sample()
        try:
            _materialize(model, inputs, target)
        except Exception as e:
            raise BadInput(
                f"model {name} has lazy modules, which take their shapes from data, and a sample does not pass through "
                f"it: {type(e).__name__}: {e}"
            ) from e
        if any(is_lazy(t) for t in [*model.parameters(), *model.buffers()]):
            raise BadInput(f"model {name} has lazy modules that a sample does not reach; give those their shapes.")
    for key, p in model.named_parameters():
        if p.requires_grad and p.is_complex():
            raise BadInput(
                f"model {name} has a complex parameter ({key}, {str(p.dtype)[6:]}); workers can average real ones "
                "only. Make it real, with a last dim of 2, and call torch.view_as_complex on it in the "
                "forward pass."
            )
    for key, value in model.state_dict().items():
        if not isinstance(value, torch.Tensor):
            raise BadInput(
                f"model {name} has {key!r}, a {type(value).__name__}, in its state_dict; a model is stored as named "
                "tensors. Let get_extra_state return a tensor, or register a buffer instead."
            )


@torch.no_grad()
def _materialize(model: nn.Module, inputs: Any, target: Any) -> None:
    """Initialize each lazy module from the arguments that it gets in a probe, so that no other module runs."""
    calls: dict[nn.Module, tuple[Any, Any]] = {}

    def record(module: nn.Module, _: nn.Module, args: Any, kwargs: Any) -> None:
        calls.setdefault(module, (args, kwargs))

    def run(module: nn.Module) -> None:
        try:
            module.eval()(inputs)
        except TypeError:
            module(inputs, target)

    with probe(model) as twin:
        for module, copied in zip(model.modules(), twin.modules(), strict=True):
            if isinstance(module, LazyModuleMixin) and module.has_uninitialized_params():
                copied.register_forward_pre_hook(functools.partial(record, module), prepend=True, with_kwargs=True)
        run(twin)
    for module, (args, kwargs) in calls.items():
        initialize_lazy_module(module, args, kwargs)
    if any(map(is_lazy, [*model.parameters(), *model.buffers()])):  # only the model's forward can initialize these
        with contextlib.ExitStack() as stack:
            stack.callback(model.train, model.training)
            run(model)


def detach_cached_tensors(model: nn.Module) -> None:
    """Detach tensors that forward passes left in attributes: torch cannot send a tensor with a graph.

    Examples are activations that a model keeps for inspection, and the weight that the older ``weight_norm`` computes
    in each forward pass.
    """
    for module in model.modules():
        holders: list[Any] = [vars(module), *(v for v in vars(module).values() if isinstance(v, dict | list))]
        for holder in holders:
            for key, value in list(holder.items() if isinstance(holder, dict) else enumerate(holder)):
                if isinstance(value, torch.Tensor) and not value.is_leaf:
                    holder[key] = value.detach()


def register_gradient_hooks(parameter: nn.Parameter, hooks: Sequence[Callable[[torch.Tensor], Any]]) -> nn.Parameter:
    """Register gradient ``hooks`` on ``parameter`` and return it."""
    for hook in hooks:
        parameter.register_hook(hook)  # type: ignore[no-untyped-call]
    return parameter
