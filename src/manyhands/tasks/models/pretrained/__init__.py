"""Build published models by name: ``hf:NAME`` with transformers, ``timm:NAME`` with timm.

Only configurations and safetensors files are read, so no code of a model's repository ever runs. The head is chosen
from the data. What the user should know, such as that a head is new, is kept with the model (`get_notes`).
"""

import dataclasses
import importlib.util
from typing import Any

import torch
from torch import nn

from manyhands._internal.model_names import PretrainedSpec, parse_pretrained
from manyhands.errors import BadInput
from manyhands.tasks.models.pretrained.request import RANDOM_WEIGHTS_NOTE, BuildReport, ModelRequest

_REPORT_ATTRIBUTE = "manyhands_report"
#: The package of each prefix, which is also the name of the extra that installs it.
_PACKAGES = {"hf": "transformers", "timm": "timm"}
_DTYPES = ("float32", "float64", "bfloat16", "float16")


class SpecWithSample(str):
    """The spec of a published model with a batch of one training sample, which determines its head."""

    sample: tuple[Any, Any]
    returns_loss: bool
    class_names: tuple[str, ...] | None
    label_count: int | None  # of samples that are mappings with ``labels``


def attach_sample(spec: Any, splits: Any, *, loss: object) -> Any:
    """Return a published model's spec with the first sample of ``splits``; return any other spec unchanged."""
    if parse_pretrained(spec) is None:
        return spec
    attached = SpecWithSample(spec)
    with torch.random.fork_rng(devices=[]):  # a data set may augment at random
        attached.sample = splits.train.rows(torch.tensor([0]))
    attached.returns_loss = loss is None
    attached.class_names = splits.class_names
    attached.label_count = splits.count_labels() if attached.sample[1] is None else None
    return attached


def build_pretrained(spec: str, *, inputs: tuple[int, ...] | None, classes: int | None, on_meta: bool) -> nn.Module:
    """Build the published model that ``spec`` names; ``on_meta``: from its configuration alone.

    All models take the options ``dtype`` (default: float32), ``revision`` and ``pretrained`` (False: random weights).
    """
    parsed = parse_pretrained(spec)
    assert parsed is not None
    package = _PACKAGES[parsed.library]
    if importlib.util.find_spec(package) is None:
        raise BadInput(f"model {parsed} needs the extra {package}: pip install {package}.")
    options = {name: value for name, value in parsed.options.items() if name != "revision"}
    wants_weights = _pop_choice(parsed, options, "pretrained", (True, False))
    request = ModelRequest(
        spec=parsed,
        dtype=getattr(torch, _pop_choice(parsed, options, "dtype", _DTYPES)),
        loads_weights=wants_weights and not on_meta,
        options=options,
        inputs=inputs,
        classes=classes or getattr(spec, "label_count", None),
        class_names=getattr(spec, "class_names", None),
        sample=spec.sample if isinstance(spec, SpecWithSample) else None,
        returns_loss=isinstance(spec, SpecWithSample) and spec.returns_loss,
    )
    if parsed.library == "hf":
        from manyhands.tasks.models.pretrained.hugging_face import build_transformers_model

        model, report = build_transformers_model(request)
    else:
        from manyhands.tasks.models.pretrained.timm_models import build_timm_model

        model, report = build_timm_model(request)
    report.has_weights = wants_weights and RANDOM_WEIGHTS_NOTE not in report.notes
    report.notes = [f"model {parsed}: {note}" for note in report.notes]
    vars(model)[_REPORT_ATTRIBUTE] = dataclasses.asdict(report)  # plain values: a saved model needs no manyhands
    return model


def is_pretrained(model: nn.Module) -> bool:
    """Return whether `build_pretrained` has built ``model``."""
    return _REPORT_ATTRIBUTE in vars(model)


def get_notes(model: nn.Module) -> tuple[str, ...]:
    """Return the messages for the user about how a published model was built; none for other models."""
    return tuple(get_report(model).notes)


def get_report(model: nn.Module) -> BuildReport:
    """Return how a published model was built; an empty report for other models."""
    return BuildReport(**vars(model).get(_REPORT_ATTRIBUTE, {"has_weights": False}))


def prepare_for_use(model: Any) -> None:
    """Put a published model into evaluation mode, and restore the cache that training has turned off."""
    if is_pretrained(model):
        model.eval()
        if get_report(model).options.get("use_cache"):
            model.config.use_cache = True


def list_base_parameters(model: nn.Module) -> frozenset[str]:
    """Return the names of the frozen parameters below an adapter, which every worker reads from the model's files."""
    if get_report(model).adapter is None:
        return frozenset()
    return frozenset(name for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad)


def _pop_choice(spec: PretrainedSpec, options: dict[str, Any], name: str, choices: tuple[Any, ...]) -> Any:
    """Remove an option and return its value, by default the first of ``choices``."""
    value = options.pop(name, choices[0])
    chosen = [choice for choice in choices if str(choice) == str(value)]
    if not chosen:
        raise BadInput(f"model {spec}: {name}={value}; it must be one of {', '.join(map(str, choices))}.")
    return chosen[0]


def has_batch_statistics(model: nn.Module) -> bool:
    """Return whether a layer normalizes by its batch, and so changes its buffers in each forward pass."""
    return any(getattr(module, "track_running_stats", False) for module in model.modules())


def find_recomputation_obstacle(model: Any) -> str:
    """Return why the layers of a model cannot be computed twice, or an empty string."""
    if not getattr(model, "supports_gradient_checkpointing", False):
        return "transformers has no activation checkpointing for this kind of model"
    return "its BatchNorm layers would count each batch twice" if has_batch_statistics(model) else ""


def recompute_layers(model: Any) -> None:
    """Let each layer keep only its inputs, and compute the rest again in the backward pass."""
    if obstacle := find_recomputation_obstacle(model):
        raise BadInput(f"recompute=True with a {type(model).__name__}: {obstacle}. Leave it out.")
    inner = model.get_base_model() if hasattr(model, "get_base_model") else model
    enable = getattr(inner, "activation_checkpointing_enable", None) or inner.gradient_checkpointing_enable
    enable({"use_reentrant": False})
    if inner.main_input_name == "input_ids":
        inner.disable_input_require_grads()  # only the reentrant form needs those
