"""Activation checkpointing for a model of transformers, by that library's own switch."""

from __future__ import annotations

from typing import Any

from torch import nn

from manyhands.errors import BadInput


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
