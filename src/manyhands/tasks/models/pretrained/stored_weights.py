"""Load stored weights into a model of transformers, and report what is missing and what is left over.

Tensors are read one by one, so that a partitioned model is never held whole. Where they have to be fused, split or kept
in another precision, the library's own loader takes over.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import transformers
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

from manyhands.tasks.models.pretrained.request import ModelRequest
from manyhands.tasks.models.weights import StoredTensor, list_stored_tensors, load_weights, untie_parameter

#: The elements at the start of each tensor that enter a digest. Training changes nearly all elements of a tensor.
_DIGEST_ELEMENTS = 1024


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
