"""Build a model of transformers for the data, and load its weights tensor by tensor.

The result is the library's own class, so it can be saved with ``save_pretrained``. For a task's loss, a hook replaces
its output by the logits while it trains.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

from manyhands.errors import UnknownName
from manyhands.models.multiple_inputs import return_logits
from manyhands.models.pretrained.heads import HEADS, choose_head, get_inputs_and_labels
from manyhands.models.pretrained.request import RANDOM_WEIGHTS_NOTE, ModelFiles, ModelRequest
from manyhands.models.weights import StoredTensor, list_stored_tensors, load_weights

#: Options that are no fields of a configuration.
_OWN_OPTIONS = ("head", "dtype", "pretrained", "revision", "attn_implementation", "num_labels")


def build_transformers_model(request: ModelRequest) -> tuple[nn.Module, list[str]]:
    """Return the model and notes for the user. Options other than ``head`` replace fields of its configuration."""
    files = ModelFiles(request, request.spec.name)
    options = dict(request.options)
    asked_head = options.pop("head", None)
    config = _load_config(files, options)
    head = choose_head(request, config, asked_head)
    if request.returns_loss and request.inputs is not None:
        raise request.make_error("with loss=None, samples must be mappings such as {'input_ids': …}. Leave loss out.")
    weights = files.find_weights() if request.loads_weights else []
    _fit_config_to_data(files, config, head, has_weights=bool(weights))
    auto_class, _ = HEADS[head]
    model = auto_class.from_config(config, dtype=request.dtype, trust_remote_code=False)
    notes = [RANDOM_WEIGHTS_NOTE] if request.loads_weights and not weights else []
    if weights:
        model, fresh = _load_weights(model, weights, request)
        notes += _describe_fresh_tensors(model, fresh, head, request)
        if model.can_generate() and (path := files.find("generation_config.json")) is not None:
            model.generation_config = transformers.GenerationConfig.from_pretrained(path.parent)
    if getattr(model.config, "use_cache", False):  # only generation reads it, and has a setting of its own
        model.config.use_cache = False
    if not request.returns_loss:
        return_logits(model)
    return model.train(), notes


def _load_config(files: ModelFiles, options: dict[str, Any]) -> Any:
    request, path = files.request, files.find_config()
    stored = files.read_json(path)
    kind = stored.get("model_type")
    if kind is None and "architecture" in stored:
        raise request.make_error(f"it is a model of timm: use timm:{files.name}.")
    if not isinstance(kind, str) or kind not in transformers.CONFIG_MAPPING or _names_hub_kernel(stored | options):
        needs_code = "auto_map" in stored or _names_hub_kernel(stored | options)
        raise request.make_error(
            "it needs code from the hub, which is never run. Build it in a factory of your own (my_pkg.module:factory)."
            if needs_code
            else f"transformers {transformers.__version__} does not know model_type {kind!r} of its config.json."
        )
    if stored.get("quantization_config") and request.loads_weights:
        raise request.make_error("its weights are quantized, so they cannot be trained. Use the original model.")
    config = transformers.AutoConfig.from_pretrained(path.parent, trust_remote_code=False)
    fields = [*config.to_dict(), *config.attribute_map, *_OWN_OPTIONS]
    for name in options:
        if name not in fields:
            raise UnknownName(f"option of model {request.spec}", name, sorted(fields))
    if not options:
        return config
    # A new configuration derives the fields that the file leaves out, such as the width of a head, from the new values.
    renamed = {config.attribute_map.get(name, name): value for name, value in options.items()}
    stored, _ = type(config).get_config_dict(path.parent)
    labels = {"id2label": None, "label2id": None} if "num_labels" in options else {}
    return type(config).from_dict(stored | labels | renamed)


def _names_hub_kernel(table: dict[str, Any]) -> bool:
    """Return whether a configuration selects an implementation by a repository's name, which would be downloaded."""
    return any(
        ("implementation" in name and "/" in str(value)) or (isinstance(value, dict) and _names_hub_kernel(value))
        for name, value in table.items()
    )


def _fit_config_to_data(files: ModelFiles, config: Any, head: str, *, has_weights: bool) -> None:
    """Set the number of outputs and the padding token; without weights, also the shape of images."""
    request = files.request
    inputs, labels = get_inputs_and_labels(request)
    if head.endswith("_classification") and "num_labels" not in request.options:
        is_numeric = isinstance(labels, Tensor) and labels.is_floating_point()
        outputs = labels[0].numel() if is_numeric else request.classes
        if outputs is None and not any(name.endswith("Classification") for name in config.architectures or ()):
            raise request.make_error(f"the number of classes is unknown. Write {request.spec}(num_labels=…).")
        if outputs not in (None, config.num_labels):
            config.num_labels = outputs
            config.problem_type = None
    if head == "sequence_classification":  # a decoder classifies the last token that is not padding
        config.get_text_config().pad_token_id = _find_padding_token(files, config.get_text_config())
    if head == "image_classification" and not has_weights and isinstance(inputs, Tensor):
        _, channels, height, width = inputs.shape
        for name, value in (("num_channels", channels), ("image_size", height if height == width else (height, width))):
            if hasattr(config, name) and name not in request.options:
                setattr(config, name, value)


def _find_padding_token(files: ModelFiles, config: Any) -> int | None:
    """Return the token with which texts are padded: the tokenizer's, or else the one that ends a text."""
    owners = [config]
    if "pad_token_id" not in files.request.options and files.find("tokenizer_config.json", "tokenizer.json"):
        revision = files.request.revision
        owners.insert(
            0, transformers.AutoTokenizer.from_pretrained(files.name, revision=revision, trust_remote_code=False)
        )
    tokens = (getattr(owner, name, None) for owner in owners for name in ("pad_token_id", "eos_token_id"))
    token = next((token for token in tokens if token is not None), None)
    return token[0] if isinstance(token, list) else token


def _load_weights(model: Any, weights: list[Path], request: ModelRequest) -> tuple[Any, list[str]]:
    """Return the model with the stored weights, and the names of its tensors that the files do not provide."""
    stored, state = list_stored_tensors(weights), model.state_dict()
    transforms = get_model_conversion_mapping(model)
    renamings = [each for each in transforms if isinstance(each, WeightRenaming)]
    converters = [each for each in transforms if isinstance(each, WeightConverter)]
    keys = {}
    for key, tensor in stored.items():
        name, converter = rename_source_key(key, renamings, converters, model.base_model_prefix, state)
        if name not in state and key in state:
            name, converter = key, None
        if name not in state:
            continue
        if converter is not None:  # tensors have to be fused or split, which only the library can do
            return _load_with_library(model, weights[0].parent, request)
        if tensor.shape == tuple(state[name].shape) or not _is_in_head(model, name):
            keys[name] = key
    _untie_differing(model, {name: stored[key] for name, key in keys.items()})
    return model, load_weights(model, weights, keys)


def _untie_differing(model: Any, stored: dict[str, StoredTensor]) -> None:
    """Untie parameters whose stored values differ, as ``from_pretrained`` does. T5 is always built tied."""
    first: dict[int, StoredTensor] = {}
    for name, parameter in list(model.named_parameters(remove_duplicate=False)):
        if name in stored and not first.setdefault(id(parameter), stored[name]).has_same_values(stored[name]):
            path, _, key = name.rpartition(".")
            own = torch.empty(parameter.shape, dtype=parameter.dtype)
            model.get_submodule(path).register_parameter(key, nn.Parameter(own, parameter.requires_grad))
            model.all_tied_weights_keys.pop(name, None)


def _load_with_library(model: Any, folder: Path, request: ModelRequest) -> tuple[Any, list[str]]:
    loaded, report = type(model).from_pretrained(
        folder,
        config=model.config,
        dtype=request.dtype,
        use_safetensors=True,
        ignore_mismatched_sizes=True,
        output_loading_info=True,
    )
    return loaded, sorted({*report["missing_keys"], *(name for name, *_ in report["mismatched_keys"])})


def _is_in_head(model: Any, name: str) -> bool:
    return model.base_model is not model and not name.startswith(f"{model.base_model_prefix}.")


def _describe_fresh_tensors(model: Any, fresh: list[str], head: str, request: ModelRequest) -> list[str]:
    """Return notes on the parameters that start from random values; raise `BadInput` if all do."""
    names = [name for name, _ in model.named_parameters()]
    fresh = [name for name in names if name in fresh]
    if len(fresh) == len(names):
        raise request.make_error(f"its files hold none of the tensors of {type(model).__name__}, such as {names[0]}.")
    notes = []
    if modules := dict.fromkeys(name.partition(".")[0] for name in fresh if _is_in_head(model, name)):
        outputs = f", for {model.config.num_labels} outputs" if head.endswith("_classification") else ""
        notes.append(f"its head ({', '.join(modules)}) is new and starts from random weights{outputs}")
    if others := [name for name in fresh if not _is_in_head(model, name)]:
        more = f" and {len(others) - 1} more" if len(others) > 1 else ""
        notes.append(f"its files lack {others[0]}{more}; they start from random values")
    return notes
