"""Read the weights of a run or an export, and what is known of model and data. No code that a file names is run."""

import contextlib
import functools
import json
import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from manyhands._internal import files
from manyhands._internal.host_paths import get_local_path
from manyhands._internal.model_names import EXPORT_FILE, PretrainedSpec, parse_pretrained, read_export, resolve_folder
from manyhands.errors import BadInput, UnknownName
from manyhands.tasks import data
from manyhands.tasks.data.user_files.fingerprints import Fingerprints
from manyhands.tasks.data.user_files.reader import DESCRIPTION_FILE, read_description
from manyhands.tasks.data.user_files.spec import FILE_SPEC
from manyhands.tasks.models.factory import build_on_meta, is_built_in
from manyhands.tasks.models.pretrained import lora
from manyhands.tasks.models.weights import MappedTensors, list_stored_tensors
from manyhands.training.checkpoints import checkpoint
from manyhands.training.checkpoints.checkpoint import Checkpoint
from manyhands.training.checkpoints.migrations import check_format
from manyhands.training.checkpoints.model_record import MODEL_FILES
from manyhands.training.checkpoints.schema import ModelRecord, is_from_user_loop
from manyhands.training.logging.run_log import read_summary
from manyhands.training.plan.defaults import fill_defaults, parse_defaults

log = logging.getLogger(__name__)

WEIGHT_CHOICES = ("last", "best", "ema")
#: The version of `EXPORT_FILE`. From 2 on, its inputs may be dates and pairs of texts.
EXPORT_FORMAT = 2
#: Of the data sets whose files need not be here.
_SHAPES = dict.fromkeys(("mnist", "fashion_mnist"), ((1, 28, 28), 10))


@dataclass(frozen=True)
class StoredModel:
    """One set of a run's weights, with all that is known about them."""

    folder: Path
    step: int
    seed: int
    weights: Mapping[str, Tensor]
    ranks: list[Any]  # each rank's state, which has the attributes that training has changed
    record: ModelRecord
    description: Mapping[str, Any]  # the run's ``data.json``; empty unless the data was a file
    is_export: bool = False  # a published model then loads its own ``weights``
    fingerprints: Fingerprints | None = None

    @functools.cached_property
    def pretrained_spec(self) -> PretrainedSpec | None:
        """The spec of a published model, with the run's own copy of its configuration and tokenizer if it has one."""
        spec = parse_pretrained(self.record["spec"])
        has_copy = (self.folder / MODEL_FILES / "config.json").is_file()
        if spec is not None and has_copy and (spec.library == "hf" or Path(spec.name).is_absolute()):
            return spec._replace(name=str(self.folder / MODEL_FILES))
        return self.base_spec if "adapter" in getattr(spec, "options", ()) else spec

    @functools.cached_property
    def known(self) -> Mapping[str, Any]:
        """The description with all that the reading of a new file needs."""
        notation = {"sheet": self.description.get("options", {}).get("sheet"), **self.description.get("notation", {})}
        return self.description and {**self.description, "notation": notation, "fingerprints": self.fingerprints}

    @property
    def base_spec(self) -> PretrainedSpec | None:
        """The spec of the published model's original weights.

        A host's copy of a folder stands for that folder. One that has moved is looked for around the run.
        """
        spec = parse_pretrained(self.record["spec"])
        if spec is None or Path(spec.name).is_dir():
            return spec
        local = Path(get_local_path(spec.name))
        if not Path(spec.name).is_absolute():
            return spec
        ends = [Path(*local.parts[k:]) for k in range(local.is_absolute(), len(local.parts))]
        places = (place / end for end in ends for place in (*self.folder.parents, Path.cwd()))
        return spec._replace(name=str(next((x for x in places if os.path.isfile(x / "config.json")), spec.name)))

    @property
    def head(self) -> str:
        """The head of a model of transformers; empty for other models."""
        return "" if self.pretrained_spec is None else str(self.pretrained_spec.options.get("head", ""))

    @property
    def target(self) -> Mapping[str, Any]:
        """The ``classes`` of a file's target, or the ``mean`` and ``std`` by which it was standardized."""
        return dict(self.description.get("target", {}))


def read_stored_model(run: Path, weights: str) -> StoredModel:
    """Read the ``last``, ``best`` or averaged (``ema``) weights of a run, or those of one checkpoint in its folder."""
    if weights not in WEIGHT_CHOICES:
        raise UnknownName("choice of weights", weights, WEIGHT_CHOICES)
    if os.path.isfile(run / EXPORT_FILE) and not os.path.isdir(run / "checkpoints"):
        return _read_export(run.absolute(), weights)
    folder, loaded = _load_checkpoint(run / "best" if weights == "best" else run)
    check_format(loaded.state.get("format", 1), loaded.path)
    if is_from_user_loop(loaded.state):
        raise BadInput(
            f"{loaded.path} belongs to your own loop, whose model and preprocessing only your script knows. Its "
            f"weights are in {checkpoint.MODEL_FILE}, for safetensors.torch.load_model."
        )
    values = loaded.ema if weights == "ema" else loaded.model
    if values is None:
        raise BadInput(f"The run in {folder} has no averaged weights. They are kept by --ema 0.999 (ema=).")
    try:
        plan = files.parse_toml(files.read(folder / "plan.toml"))
        task = {name: str(plan["task"][name]) for name in ("model", "data")}
    except (OSError, ValueError, LookupError, TypeError) as e:
        raise BadInput(f"{folder / 'plan.toml'} cannot be read ({type(e).__name__}: {e}).") from None
    description = read_description(folder) if task["data"].startswith(f"{FILE_SPEC}(") else {}
    if description is None:
        raise BadInput(
            f"{folder / DESCRIPTION_FILE} is missing or damaged. It says how the model's inputs are encoded."
        )
    if folder == run and weights != "best" and (read_summary(folder) or {}).get("steps", -1) < loaded.step:
        log.warning(
            "the run in %s has not finished: these are the weights of step %s. To finish it: manyhands train --resume "
            "--out %s",
            *(folder, f"{loaded.step:,}", folder),
        )
    record = loaded.state.get("model") or infer_record(task, description, loaded)
    if is_built_in(record["spec"]):
        record["spec"] = fill_defaults({"model": record["spec"]}, parse_defaults(plan.get("defaults", {})))["model"]
    return StoredModel(
        folder=folder.absolute(),
        step=loaded.step,
        seed=loaded.state.get("origin", {}).get("seed", 0),
        weights=values,
        ranks=loaded.state.get("ranks", []),
        record=record,
        description=description,
        fingerprints=Fingerprints.read(folder),
    )


def _read_export(folder: Path, weights: str) -> StoredModel:
    export = read_export(folder)
    if not isinstance(export.get("format"), int) or export["format"] > EXPORT_FORMAT:
        raise BadInput(f"{folder / EXPORT_FILE} has format {export.get('format')}. Upgrade manyhands.")
    if weights not in ("last", export.get("weights")):
        raise BadInput(f"The export in {folder} has only the {export.get('weights')} weights. Leave out --weights.")
    spec, tensors = export["model"], MappedTensors({})
    if (published := parse_pretrained(spec)) is None:
        tensors = MappedTensors(list_stored_tensors([folder / "model.safetensors"]))
    else:
        kept = [name for name in published.options if name not in (*lora.OPTIONS, "pretrained")]
        if export.get("library") != "peft":  # its own configuration has the others
            kept = [name for name in kept if name in ("head", "dtype", "attn_implementation", "use_cache")]
        options = {name: published.options[name] for name in kept}
        spec = resolve_folder(PretrainedSpec(published.library, str(folder), options)).format()
    inputs, names = (None if export.get(key) is None else tuple(export[key]) for key in ("inputs", "class_names"))
    record = ModelRecord(
        spec=spec,
        inputs=inputs,
        classes=export.get("classes"),
        class_names=names,
        adapter=None,
        base_digest=export.get("base_digest"),
    )
    step, seed = export.get("step", 0), export.get("seed", 0)
    return StoredModel(
        folder, step, seed, tensors, [], record, export["data"], is_export=True, fingerprints=Fingerprints.read(folder)
    )


def _load_checkpoint(path: Path) -> tuple[Path, checkpoint.Checkpoint]:
    """Return the folder of a run, and its newest checkpoint or the one that ``path`` names."""
    if checkpoint.list_checkpoints(path / "checkpoints"):
        return path, checkpoint.load_newest(path / "checkpoints", lazy=True)
    try:
        step = int(json.loads((path / checkpoint.MANIFEST_FILE).read_bytes())["step"])
    except OSError, ValueError, LookupError, TypeError:
        if path.name == "best" and (path.parent / "checkpoints").is_dir():
            raise BadInput(f"The run in {path.parent} has no best weights. --keep-best test_loss keeps them.") from None
        raise BadInput(
            f"{path} holds no checkpoint. Name the folder that was given to manyhands train --out, or an export."
        ) from None
    # Copying a run may have turned the link ``best`` into a folder.
    folder = path.parent if path.name == "best" else path.resolve().parent.parent
    return folder, checkpoint.load(checkpoint.get_checkpoint_path(folder / "checkpoints", step), lazy=True)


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
