"""Build published models by name: ``hf:NAME`` with transformers, ``timm:NAME`` with timm.

Only configurations and safetensors files are read, so no code of a model's repository ever runs. The head is chosen
from the data. What the user should know, such as that a head is new, is kept with the model (`get_notes`).
"""

from __future__ import annotations

import importlib.util
from typing import Any

import torch
from torch import nn

from manyhands._internal.model_names import PretrainedSpec, parse_pretrained
from manyhands.errors import BadInput
from manyhands.models.pretrained.request import ModelRequest

_NOTES_ATTRIBUTE = "manyhands_notes"
#: The package of each prefix, which is also the name of the extra that installs it.
_PACKAGES = {"hf": "transformers", "timm": "timm"}
_DTYPES = ("float32", "float64", "bfloat16", "float16")


class SpecWithSample(str):
    """The spec of a published model with a batch of one training sample, which determines its head."""

    sample: tuple[Any, Any]
    returns_loss: bool


def attach_sample(spec: Any, splits: Any, *, loss: object) -> Any:
    """Return a published model's spec with the first sample of ``splits``; return any other spec unchanged."""
    if parse_pretrained(spec) is None:
        return spec
    attached = SpecWithSample(spec)
    with torch.random.fork_rng(devices=[]):  # a data set may augment at random
        attached.sample = splits.train.rows(torch.tensor([0]))
    attached.returns_loss = loss is None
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
    options = dict(parsed.options)
    request = ModelRequest(
        spec=parsed,
        dtype=getattr(torch, _pop_choice(parsed, options, "dtype", _DTYPES)),
        loads_weights=_pop_choice(parsed, options, "pretrained", (True, False)) and not on_meta,
        revision=str(options.pop("revision", "main")),
        options=options,
        inputs=inputs,
        classes=classes,
        sample=spec.sample if isinstance(spec, SpecWithSample) else None,
        returns_loss=isinstance(spec, SpecWithSample) and spec.returns_loss,
    )
    if parsed.library == "hf":
        from manyhands.models.pretrained.hugging_face import build_transformers_model

        model, notes = build_transformers_model(request)
    else:
        from manyhands.models.pretrained.timm_models import build_timm_model

        model, notes = build_timm_model(request)
    setattr(model, _NOTES_ATTRIBUTE, tuple(f"model {parsed}: {note}" for note in notes))
    return model


def is_pretrained(model: nn.Module) -> bool:
    """Return whether `build_pretrained` has built ``model``."""
    return _NOTES_ATTRIBUTE in vars(model)


def get_notes(model: nn.Module) -> tuple[str, ...]:
    """Return the messages for the user about how a published model was built; none for other models."""
    return tuple(vars(model).get(_NOTES_ATTRIBUTE, ()))


def _pop_choice(spec: PretrainedSpec, options: dict[str, Any], name: str, choices: tuple[Any, ...]) -> Any:
    """Remove an option and return its value, by default the first of ``choices``."""
    value = options.pop(name, choices[0])
    chosen = [choice for choice in choices if str(choice) == str(value)]
    if not chosen:
        raise BadInput(f"model {spec}: {name}={value}; it must be one of {', '.join(map(str, choices))}.")
    return chosen[0]
