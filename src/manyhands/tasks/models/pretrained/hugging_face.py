"""Build a model of transformers for the data.

The result is the library's own class, so it can be saved with ``save_pretrained``. For a task's loss, a hook replaces
its output by the logits while it trains.
"""

import contextlib
import functools
import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from torch import Tensor, nn
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

from manyhands._internal.model_names import TARGET_SCALE_FIELD, ModelFiles
from manyhands.errors import UnknownName
from manyhands.tasks.models.deferred.tensor import is_building_deferred
from manyhands.tasks.models.hooks import return_logits
from manyhands.tasks.models.pretrained import lora
from manyhands.tasks.models.pretrained.heads import HEADS, choose_head, count_outputs, get_inputs_and_labels
from manyhands.tasks.models.pretrained.output_layer import (
    find_output_layer,
    reorder_outputs,
    scale_outputs,
    set_class_names,
)
from manyhands.tasks.models.pretrained.request import RANDOM_WEIGHTS_NOTE, BuildReport, ModelRequest
from manyhands.tasks.models.weights import (
    StoredTensor,
    is_extension,
    list_stored_tensors,
    load_shorter_tensors,
    load_weights,
    untie_parameter,
)

#: Options that are no fields of a configuration.
_OWN_OPTIONS = ("head", "dtype", "pretrained", "revision", "attn_implementation", "num_labels", *lora.OPTIONS)
#: The elements at the start of each tensor that enter a digest. Training changes nearly all elements of a tensor.
_DIGEST_ELEMENTS = 1024


def build_transformers_model(request: ModelRequest) -> tuple[nn.Module, BuildReport]:
    """Build the model. Options other than ``head`` and those of LoRA replace fields of its configuration."""
    files = ModelFiles(request.spec, request.spec.name)
    options = {name: value for name, value in request.options.items() if name not in ("head", *lora.OPTIONS)}
    adapter = lora.read_settings(request)
    config = _load_config(request, files, options)
    head = choose_head(request, config, request.options.get("head"))
    if request.returns_loss and request.inputs is not None:
        raise request.make_error("with loss=None, samples must be mappings such as {'input_ids': …}. Leave loss out.")
    weights = files.find_weights(getattr(config, "transformers_weights", None)) if request.loads_weights else []
    stored_classes = [name for _, name in sorted((config.id2label or {}).items())]
    fitted = _fit_config_to_data(request, files, config, head, has_weights=bool(weights))
    report = BuildReport(options={"head": head, **fitted} | ({} if files.is_folder else {"revision": files.commit}))
    auto_class, _ = HEADS[head]
    create = functools.partial(auto_class.from_config, config, dtype=request.dtype, trust_remote_code=False)
    fresh: list[str] = []
    if weights:
        # The library maps the files, so workers share frozen weights, and none spends seconds on initial values.
        is_frozen = adapter is not None and head.endswith("_lm")
        with torch.random.fork_rng(devices=[], enabled=is_frozen):  # adapters start equal either way
            if is_frozen and not is_building_deferred():
                model, fresh, unloaded = load_with_library(auto_class, config, weights, request)
            else:
                model, fresh, unloaded = load_stored_weights(create(), weights, request)
        if is_extension(stored_classes, request.class_names):
            grown = load_shorter_tensors(model, list_stored_tensors(weights), len(stored_classes))
            fresh, unloaded = ([name for name in names if name not in grown] for names in (fresh, unloaded))
        report.notes += describe_fresh_tensors(model, fresh, head, request)
        report.note_unloaded(unloaded)
        report.weights_digest = compute_weights_digest(weights)
    elif request.loads_weights and adapter is not None:
        raise request.make_error("LoRA adapts stored weights, and it has none.")
    else:
        model = create()
        report.notes += [RANDOM_WEIGHTS_NOTE] if request.loads_weights else []
    if head.endswith("_classification"):
        _name_outputs(model, request, is_stored=bool(weights) and f"{find_output_layer(model)[0]}.weight" not in fresh)
    if model.can_generate() and (path := files.find("generation_config.json", is_optional=True)) is not None:
        model.generation_config = transformers.GenerationConfig.from_pretrained(path.parent)
    if getattr(model.config, "use_cache", False):  # it would keep every layer's keys and values in training, too
        model.config.use_cache = False
        report.options["use_cache"] = True
    if adapter is not None:
        model, report.adapter = lora.add_adapter(model, adapter, request, head=head, fresh=fresh)
    if not request.returns_loss:
        return_logits(model)
    return model.train(), report


def _name_outputs(model: Any, request: ModelRequest, *, is_stored: bool) -> None:
    """Give a classifier the data's class names, and let a head that ``is_stored`` compute the data's outputs."""
    config, names = model.config, request.class_names
    scale = vars(config).pop(TARGET_SCALE_FIELD, None)
    if scale is not None and is_stored:  # targets are standardized in training
        scale_outputs(model, 1 / scale["std"], -scale["mean"] / scale["std"])
    if names is not None and len(names) == config.num_labels:
        if is_stored:
            reorder_outputs(model, [name for _, name in sorted(config.id2label.items())], names)
        set_class_names(config, names)


def _load_config(request: ModelRequest, files: ModelFiles, options: dict[str, Any]) -> Any:
    path = files.find_config()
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


def _fit_config_to_data(
    request: ModelRequest, files: ModelFiles, config: Any, head: str, *, has_weights: bool
) -> dict[str, Any]:
    """Set the number of outputs and the padding token; without weights, also the shape of images.

    Returns the options with which the same is set without data.
    """
    fitted: dict[str, Any] = {}
    inputs, _ = get_inputs_and_labels(request)
    if head.endswith("_classification") and "num_labels" not in request.options:
        outputs = count_outputs(request, config, head)
        if outputs != config.num_labels:
            config.num_labels = fitted["num_labels"] = outputs
            config.problem_type = fitted["problem_type"] = None
    if head == "sequence_classification":  # a decoder classifies the last token that is not padding
        config.get_text_config().pad_token_id = _find_padding_token(files, config.get_text_config())
    if head == "image_classification" and not has_weights and isinstance(inputs, Tensor):
        _, channels, height, width = inputs.shape
        for name, value in (("num_channels", channels), ("image_size", height if height == width else (height, width))):
            if hasattr(config, name) and name not in request.options:
                setattr(config, name, fitted.setdefault(name, value))
    return fitted


def _find_padding_token(files: ModelFiles, config: Any) -> int | None:
    """Return the token with which texts are padded: the tokenizer's, or else the one that ends a text."""
    owners = [config]
    if "pad_token_id" not in files.spec.options and files.has_tokenizer():
        owners.insert(
            0, transformers.AutoTokenizer.from_pretrained(files.name, revision=files.commit, trust_remote_code=False)
        )
    tokens = (getattr(owner, name, None) for owner in owners for name in ("pad_token_id", "eos_token_id"))
    token = next((token for token in tokens if token is not None), None)
    return token[0] if isinstance(token, list) else token


# -- stored weights ----------------------------------------------------------------------------------------------------
# Load stored weights into a model of transformers, and report what is missing and what is left over.
#
# Tensors are read one by one, so that a partitioned model is never held whole. Where they have to be fused, split or
# kept in another precision, the library's own loader takes over.


class LoadedWeights(NamedTuple):
    """A model with its stored weights."""

    model: Any
    fresh: list[str]  # its tensors that the files do not provide
    unloaded: list[str]  # the files' tensors that it has no place for


def compute_weights_digest(weights: list[Path]) -> str:
    """Return a checksum of the names and first elements of all stored tensors."""
    digest = hashlib.sha256()
    for key, stored in sorted(list_stored_tensors(weights).items()):
        digest.update(key.encode() + stored.read_start(_DIGEST_ELEMENTS))
    return digest.hexdigest()


def load_stored_weights(model: Any, weights: list[Path], request: ModelRequest) -> LoadedWeights:
    """Load the files ``weights`` as ``from_pretrained`` would. The result may be another instance than ``model``."""
    if request.dtype.itemsize == 2 and model._get_dtype_plan(request.dtype):  # some modules stay in float32
        return load_with_library(type(model), model.config, weights, request)
    stored, state = list_stored_tensors(weights), model.state_dict()
    keys = {}
    for key, name, needs_conversion in _match_keys(model, stored):
        if needs_conversion:
            return load_with_library(type(model), model.config, weights, request)
        if stored[key].shape == tuple(state[name].shape) or not _is_in_head(model, name):
            keys[name] = key
    _untie_differing(model, {name: stored[key] for name, key in keys.items()})
    return LoadedWeights(model, load_weights(model, weights, keys), sorted(stored.keys() - keys.values()))


def _match_keys(model: Any, keys: Iterable[str]) -> Iterator[tuple[str, str, bool]]:
    """Yield each stored key that the model has, its name there, and whether the tensor has to be fused or split."""
    state, transforms = model.state_dict(), get_model_conversion_mapping(model)
    renamings = [each for each in transforms if isinstance(each, WeightRenaming)]
    converters = [each for each in transforms if isinstance(each, WeightConverter)]
    for key in keys:
        name, converter = rename_source_key(key, renamings, converters, model.base_model_prefix, state)
        if name in state:
            yield key, name, converter is not None
        elif key in state:
            yield key, key, False


def _untie_differing(model: Any, stored: dict[str, StoredTensor]) -> None:
    """Untie parameters whose stored values differ, as ``from_pretrained`` does. T5 is always built tied."""
    first: dict[int, StoredTensor] = {}
    for name, parameter in list(model.named_parameters(remove_duplicate=False)):
        if name in stored and not first.setdefault(id(parameter), stored[name]).has_same_values(stored[name]):
            untie_parameter(model, name)


def load_with_library(model_class: Any, config: Any, weights: list[Path], request: ModelRequest) -> LoadedWeights:
    """Load a model by ``from_pretrained``, without the progress bar that every worker would print."""
    with contextlib.ExitStack() as stack:
        if transformers.logging.is_progress_bar_enabled():
            transformers.logging.disable_progress_bar()
            stack.callback(transformers.logging.enable_progress_bar)
        loaded, report = model_class.from_pretrained(
            weights[0].parent,
            config=config,
            dtype=request.dtype,
            use_safetensors=True,
            trust_remote_code=False,
            ignore_mismatched_sizes=True,
            output_loading_info=True,
        )
    loaded.name_or_path = request.spec.name  # not its place in the cache
    stored = list_stored_tensors(weights)  # the library's report leaves out what it has chosen to ignore
    unmatched = stored.keys() - {key for key, _, _ in _match_keys(loaded, stored)}
    resized = {name for name, *_ in report["mismatched_keys"]}
    return LoadedWeights(loaded, sorted({*report["missing_keys"], *resized}), sorted({*unmatched, *resized}))


def _is_in_head(model: Any, name: str) -> bool:
    return model.base_model is not model and not name.startswith(f"{model.base_model_prefix}.")


def describe_fresh_tensors(model: Any, fresh: list[str], head: str, request: ModelRequest) -> list[str]:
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
