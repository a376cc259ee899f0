"""Train low-rank adapters on a frozen model of transformers, with PEFT (LoRA: Hu et al. 2021, arXiv:2106.09685)."""

import dataclasses
import importlib.util
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from manyhands._internal.model_names import ADAPTER_CONFIG, ModelFiles, read_adapter_scale
from manyhands._internal.number_checks import check_integer, is_positive
from manyhands.errors import BadInput, shorten
from manyhands.tasks.models.pretrained.output_layer import scale_outputs
from manyhands.tasks.models.pretrained.request import ModelRequest
from manyhands.tasks.models.weights import append_rows, is_longer

#: The options of an ``hf:`` model that concern LoRA. ``adapter`` is the folder of one whose training continues.
OPTIONS = ("lora", "lora_alpha", "lora_dropout", "lora_targets", "adapter")
#: The fields of ``LoraConfig`` that are read from a file. Some others name Python modules to import.
_FIELDS = (
    *("r", "lora_alpha", "lora_dropout", "target_modules", "exclude_modules", "modules_to_save", "task_type"),
    *("fan_in_fan_out", "bias", "use_rslora", "use_dora", "rank_pattern", "alpha_pattern"),
    *("layers_to_transform", "layers_pattern", "init_lora_weights", "trainable_token_indices", "lora_bias"),
    *("target_parameters", "ensure_weight_tying"),
)
#: The fields that do not change what a trained adapter computes. Any other must have its default.
_IDLE_FIELDS = (
    *("peft_type", "peft_version", "base_model_name_or_path", "revision", "inference_mode", "auto_mapping"),
    *("eva_config", "qalora_group_size", "megatron_core", "runtime_config"),
)
#: PiSSA and OLoRA subtract the adapter's first value from the base model, which PEFT repeats at each loading.
_INITIALIZATIONS = (True, False, "gaussian", "orthogonal", "eva", "pissa", "olora")
_TASK_TYPES = {
    "causal_lm": "CAUSAL_LM",
    "seq2seq_lm": "SEQ_2_SEQ_LM",
    "sequence_classification": "SEQ_CLS",
    "token_classification": "TOKEN_CLS",
}


def read_settings(request: ModelRequest) -> dict[str, Any] | None:
    """Return the fields of ``LoraConfig`` that a model's options ask for; None if it is to have no adapter."""
    options = request.options
    given = [name for name in OPTIONS if name in options]
    if not given:
        return None
    if str(request.spec.options.get("pretrained")) == "False":
        raise request.make_error("LoRA adapts stored weights. Leave out pretrained=False.")
    if "adapter" in options:
        path = Path(options["adapter"], ADAPTER_CONFIG)
        stored = ModelFiles(request.spec, str(path.parent)).read_json(path)
        if stored.get("peft_type") != "LORA":
            raise request.make_error(f"{path} does not describe a LoRA adapter.")
        if given[:-1] not in ([], ["lora"]) or options.get("lora") not in (None, stored.get("r")):
            raise request.make_error(f"{path} fixes the adapter's settings. Leave out {', '.join(given[:-1])}.")
        _check_fields(stored, path, request)
        changes_base = stored.get("init_lora_weights") in ("pissa", "olora") and request.loads_weights
        return stored if changes_base else stored | {"init_lora_weights": True}
    if "lora" not in options:
        raise request.make_error(f"{given[0]} needs a rank, e.g. lora=8 (--lora 8).")
    rank = check_integer(f"model {request.spec}: lora", options["lora"])
    alpha, dropout = options.get("lora_alpha", 2 * rank), options.get("lora_dropout", 0.0)
    if not is_positive(alpha) or not (dropout == 0 or (is_positive(dropout) and dropout < 1)):
        raise request.make_error("lora_alpha must be positive, and lora_dropout from 0 to below 1.")
    return {
        "r": rank,
        "lora_alpha": alpha,
        "lora_dropout": dropout,
        "target_modules": options.get("lora_targets", "all-linear"),
    }


def _import_peft() -> Any:
    if importlib.util.find_spec("peft") is None:
        raise BadInput("LoRA needs the extra lora: pip install peft.")
    import peft

    return peft


def _check_fields(stored: Mapping[str, Any], path: Path, request: ModelRequest) -> None:
    """Reject an adapter with a setting that training would not honor."""
    defaults = {field.name: field.default for field in dataclasses.fields(_import_peft().LoraConfig)}
    for name, value in stored.items():
        is_honored = name in _FIELDS and (name != "init_lora_weights" or value in _INITIALIZATIONS)
        if value and not (is_honored or name in _IDLE_FIELDS or value == defaults.get(name)):
            raise request.make_error(
                f"{path} has {name} = {shorten(repr(value), 60)}, which training cannot honor. Merge the adapter "
                "into its base model with PEFT, and train that."
            )


def add_adapter(
    model: Any, settings: dict[str, Any], request: ModelRequest, *, head: str, fresh: Sequence[str]
) -> tuple[Any, dict[str, Any]]:
    """Return a ``PeftModel``, and the settings with which `wrap_model` builds it again.

    A classifier's head and the modules of ``fresh`` parameters are trained whole, since no file holds their values.
    """
    from transformers.pytorch_utils import Conv1D

    names = [name for name, _ in model.named_parameters()]
    in_head = [
        name
        for name in names
        if head.endswith("_classification") and not name.startswith(f"{model.base_model_prefix}.")
    ]
    whole = {
        name.partition(".")[0] if name in in_head else name.rpartition(".")[0]
        for name in names
        if name in in_head or name in fresh
    }
    defaults = {
        "task_type": _TASK_TYPES.get(head),
        "fan_in_fan_out": any(isinstance(m, Conv1D) for m in model.modules()),
    }
    settings = defaults | {name: settings[name] for name in _FIELDS if name in settings}
    settings["modules_to_save"] = sorted(whole.union(settings.get("modules_to_save") or ())) or None
    try:
        adapted = wrap_model(model, settings)
        if "adapter" in request.options and request.loads_weights:
            _load_adapter(adapted, Path(request.options["adapter"], "adapter_model.safetensors"))
    except (ValueError, KeyError, OSError, safetensors.SafetensorError) as e:
        raise request.make_error(f"its adapter cannot be built: {shorten(' '.join(str(e).split()), 300)}") from e
    return adapted, settings


def wrap_model(model: Any, settings: Mapping[str, Any]) -> Any:
    """Return a ``PeftModel`` with a new adapter."""
    peft = _import_peft()
    fields = {name: list(x) if isinstance(x, list | tuple) else x for name, x in settings.items() if name in _FIELDS}
    return peft.get_peft_model(model, peft.LoraConfig(**fields))


def _load_adapter(model: Any, path: Path) -> None:
    """Let PEFT load an adapter's tensors, once it is certain that checkpoints will hold all that they change."""
    peft, stored = _import_peft(), safetensors.torch.load_file(path)
    own = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    base = peft.get_peft_model_state_dict(model, save_embedding_layers=True) if stored.keys() - own.keys() else {}
    for name in sorted(stored.keys() - own.keys()):  # PEFT saves a whole embedding or output layer that has an adapter
        tensor = stored.pop(name)
        if name not in base or tensor.shape != base[name].shape or not torch.equal(tensor, base[name].to(tensor.dtype)):
            raise ValueError(f"{path} replaces {name} of the base model. Merge it into that with PEFT, and train that.")
    for name in sorted(own):
        is_head = name in stored and "lora_" not in name and len(own[name]) == getattr(model.config, "num_labels", 0)
        if is_head and is_longer(own[name].shape, stored[name].shape):
            stored[name] = append_rows(stored[name], len(own[name]))
        if name not in stored or stored[name].shape != own[name].shape:
            raise ValueError(f"{path} and the model for this data differ in {name}.")
    peft.set_peft_model_state_dict(model, stored)
    if scale := read_adapter_scale(path.parent):  # targets are standardized in training
        scale_outputs(model, 1 / scale["std"], -scale["mean"] / scale["std"])
