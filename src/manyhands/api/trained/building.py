"""Build the model of a run without its data, and give it the stored weights."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.model_names import PretrainedSpec
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.api.trained.stored import StoredModel
from manyhands.errors import BadInput, shorten
from manyhands.parallel.interfaces import load_state
from manyhands.tasks import models
from manyhands.tasks.data.loaders.random_state import SeededScope
from manyhands.tasks.models.factory import is_built_in
from manyhands.tasks.models.multiple_inputs import remove_unpack_hook
from manyhands.tasks.models.pretrained import get_report, lora, prepare_for_use
from manyhands.tasks.models.pretrained.output_layer import set_class_names
from manyhands.tasks.models.weights import StoredTensor, untie_parameter
from manyhands.training.attribute_changes import load_changes, merge_changes
from manyhands.training.checkpoints.model_record import check_same_base


def build_trained(stored: StoredModel, factory: Any = None) -> nn.Module:
    """Return the trained model in evaluation mode. ``factory`` is the user's own, or a module to load into."""
    record, weights = stored.record, dict(stored.weights)
    if factory is None and stored.pretrained_spec is None and not is_built_in(record["spec"]):
        raise BadInput(
            f"The model in {stored.folder} was built by {record['spec']}, and code that a run's files name is never "
            "run. Name its factory again, with the same options: --model my_pkg.module:factory (model=)."
        )
    with SeededScope(stored.seed):  # for what a factory draws and the weights do not hold
        if factory is None and stored.pretrained_spec is not None:
            model = _build_published(stored, stored.pretrained_spec)
        else:
            model = models.build(
                record["spec"] if factory is None else factory, inputs=record["inputs"], classes=record["classes"]
            )
    remove_unpack_hook(model)
    if stored.is_export and stored.pretrained_spec is not None:
        if factory is not None:
            raise BadInput(f"The export in {stored.folder} builds its model itself. Leave out --model (model=).")
        return model.eval()
    if record["adapter"] is not None:
        weights = {
            name: p for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad
        } | weights
    elif stored.head:
        _untie_differing(model, weights)
    try:
        load_state(model, weights)
    except RuntimeError as e:
        raise BadInput(
            f"The weights in {stored.folder} were trained as {record['spec']}, and do not fit this model: "
            f"{shorten(' '.join(str(e).split()), 400)}"
        ) from None
    changes = [rank["attributes"] for rank in stored.ranks if rank.get("replica") == 0]
    load_changes(model, merge_changes(tree_map_only(StoredTensor, lambda x: x.map().clone(), changes)))
    return model.eval()


def _build_published(stored: StoredModel, spec: PretrainedSpec) -> nn.Module:
    record = stored.record
    options = {name: value for name, value in spec.options.items() if name not in lora.OPTIONS}
    if stored.is_export:
        options = spec.options
    elif record["adapter"] is None:
        options["pretrained"] = False
    else:  # the weights below it are those of the original
        spec = stored.base_spec or spec
    shapes: dict[str, Any] = {} if spec.library == "hf" else {"inputs": record["inputs"], "classes": record["classes"]}
    model: Any = models.build(spec._replace(options=options).format(), **shapes)
    remove_unpack_hook(model)
    prepare_for_use(model)
    names = record["class_names"]
    if names is not None and spec.library == "hf" and len(names) == model.config.num_labels:
        set_class_names(model.config, names)
    check_same_base(record, get_report(model).weights_digest)
    if record["adapter"] is not None:
        model = lora.wrap_model(model, record["adapter"])
    built: nn.Module = model
    return built


def _untie_differing(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Untie the parameters that were trained apart, since the published files had different values for them."""
    first_names: dict[int, str] = {}
    for name, parameter in list(model.named_parameters(remove_duplicate=False)):
        first = first_names.setdefault(id(parameter), name)
        if first != name and {first, name} <= weights.keys() and not torch.equal(weights[first], weights[name]):
            untie_parameter(model, name)
