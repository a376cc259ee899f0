"""Infer a `ModelRecord` for a checkpoint that has none, from the run's ``data.json`` and the shapes of its weights."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from manyhands._internal.model_names import PretrainedSpec, parse_pretrained
from manyhands.errors import BadInput
from manyhands.tasks import data
from manyhands.tasks.models.factory import build_on_meta
from manyhands.training.checkpoints.checkpoint import Checkpoint
from manyhands.training.checkpoints.schema import ModelRecord

#: Of the data sets whose files need not be here.
_SHAPES = dict.fromkeys(("mnist", "fashion_mnist"), ((1, 28, 28), 10))


def infer_record(task: Mapping[str, str], description: Mapping[str, Any], loaded: Checkpoint) -> ModelRecord:
    """Return the record of a run with the specs ``task``. Loading the weights rejects a wrong inference."""
    matrices = [tuple(x.shape) for x in loaded.model.values() if x.dim() > 1] or [(1, 1)]
    names = description.get("target", {}).get("classes")
    inputs: tuple[int, ...] | None = (matrices[0][1],)
    classes: int | None = len(names) if names else matrices[-1][0]
    data_name = loaded.state.get("origin", {}).get("data")
    if "images" in description:
        inputs = tuple(description["images"]["shape"])
    elif "length" in description:
        inputs = (description["length"],)
    elif "inputs" in description:
        from manyhands.tasks.data.user_files.table_encoder import count_features

        inputs = (sum(map(count_features, description["inputs"])),)
    elif data_name in _SHAPES:
        inputs, classes = _SHAPES[data_name]
    elif data_name in list(data.datasets):
        splits = data.load(task["data"] if task["data"].startswith(f"{data_name}(") else data_name)
        inputs, classes = splits.inputs, splits.classes
    spec = task["model"]
    if (published := parse_pretrained(spec)) is not None and published.library == "hf":
        spec = _infer_options(published, loaded.model, inputs=inputs or (), outputs=matrices[-1][0])
    class_names = tuple(names) if names else None
    return ModelRecord(
        spec=spec, inputs=inputs, classes=classes, class_names=class_names, adapter=None, base_digest=None
    )


def _infer_options(
    spec: PretrainedSpec, weights: Mapping[str, Tensor], *, inputs: tuple[int, ...], outputs: int
) -> str:
    """Return the spec with the first head, and the shape of images, with which its tensors are those stored."""
    from manyhands.tasks.models.pretrained.heads import HEADS

    build_on_meta(spec.format())  # reports a model that is gone
    shapes = {name: x.shape for name, x in weights.items()}
    sizes: list[dict[str, Any]] = [{}]
    if len(inputs) == 3:
        sizes += [{"num_channels": inputs[0]}, {"num_channels": inputs[0], "image_size": inputs[1:]}]
    for head in [spec.options["head"]] if "head" in spec.options else HEADS:
        labels = {"num_labels": outputs} if head.endswith("_classification") else {}
        for text in (spec.format(head=head, **labels, **size) for size in sizes):
            with contextlib.suppress(BadInput):
                if {name: x.shape for name, x in build_on_meta(text).state_dict().items()} == shapes:
                    return text
    raise spec.make_error("with none of its heads does it have the tensors of this run.")
