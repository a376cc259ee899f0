"""Write a run's model into a folder that its own library opens without manyhands."""

import json
import logging
import os
import shutil
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor, nn

from manyhands._internal.host import file_system
from manyhands._internal.model_names import EXPORT_FILE, TARGET_SCALE_FIELD, ModelFiles, PretrainedSpec
from manyhands.api.trained.model import TrainedModel
from manyhands.api.trained.stored import EXPORT_FORMAT, StoredModel, read_stored_model
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files.pretrained import INTERPOLATIONS, ImageFormat
from manyhands.tasks.models.pretrained import get_report
from manyhands.tasks.models.pretrained.output_layer import find_output_layer, scale_outputs

log = logging.getLogger(__name__)

#: Entries of ``data.json`` that concern the training file, and not the model's inputs.
_PRIVATE_KEYS = ("path", "sha256", "test_sha256", "pretrained")
_PRIVATE_OPTIONS = ("test_data", "image_folder")
_WRITING_PREFIX = ".writing-"
_PROCESSOR_FILE = "preprocessor_config.json"


def export(
    run: str | os.PathLike[str], folder: str | os.PathLike[str], *, weights: str = "last", adapter: bool = False
) -> dict[str, Any]:
    """Write the model of ``run`` into a new or empty ``folder``, and return the description in its ``model.json``.

    An ``hf:`` model becomes a folder for ``from_pretrained`` and ``pipeline``, a ``timm:`` model one for
    ``timm.create_model("local-dir:…")``, and any other a ``model.safetensors`` for ``load_state_dict``. The
    fingerprints of the training samples could reveal those, so they go into a file beside the folder.

    weights  as in `load`
    adapter  after LoRA, write only the adapter, for PEFT, instead of merging it into the weights
    """
    target = Path(os.path.realpath(folder))
    writing = target.parent / f"{_WRITING_PREFIX}{uuid.uuid4().hex[:8]}"
    try:
        abandoned = list(target.glob(f"{_WRITING_PREFIX}{'[0-9a-f]' * 8}"))  # by an export that was killed
        if target.exists() and (not target.is_dir() or set(target.iterdir()) - set(abandoned)):
            raise BadInput(f"{folder} exists, and export never overwrites. Name a new folder.")
        stored = read_stored_model(Path(run), weights)
        if stored.is_export:
            raise BadInput(f"{run} is an export already. Name the folder of a run.")
        for path in abandoned:
            shutil.rmtree(path)
        if adapter and stored.record["adapter"] is None:
            raise BadInput(f"The run in {run} has no adapter, since it was trained without --lora.")
        if target.exists():  # it may be a mount point or the current directory, which must not be replaced
            writing = target / writing.name
        writing.mkdir(parents=True)
        description = _write_model(stored, writing, adapter=adapter) | {"weights": weights, "step": stored.step}
        _write_json(writing / EXPORT_FILE, description := description | _write_fingerprints(stored, target))
        for file in list(writing.iterdir()):
            if file.is_file():  # safetensors lets only the owner read
                shutil.copymode(writing / EXPORT_FILE, file)
        if writing.parent == target:
            for file in list(writing.iterdir()):
                file_system.retry_while_open(file.rename, target / file.name)
        else:
            file_system.retry_while_open(writing.rename, target)
    except Exception as e:
        if not isinstance(e, OSError | safetensors.SafetensorError) and "(os error " not in str(e):  # of tokenizers
            raise
        raise BadInput(f"{folder} cannot be written ({getattr(e, 'strerror', None) or e}).") from e
    finally:
        shutil.rmtree(writing, ignore_errors=True)
    return description


def _write_fingerprints(stored: StoredModel, target: Path) -> dict[str, str]:
    """Write the fingerprints beside an export, and return the entry of its description that names them."""
    if not stored.description or stored.fingerprints is None:
        return {}
    try:
        return {"fingerprints": stored.fingerprints.write_beside(target)}
    except OSError as e:
        log.warning(
            "%s cannot be written (%s), so the export will not recognize its samples", target.parent, e.strerror
        )
        return {}


def _write_model(stored: StoredModel, folder: Path, *, adapter: bool) -> dict[str, Any]:
    """Write all files but the description, and return that."""
    record, spec = stored.record, stored.pretrained_spec
    data = {key: value for key, value in stored.description.items() if key not in _PRIVATE_KEYS}
    if "options" in data:
        data["options"] = {name: value for name, value in data["options"].items() if name not in _PRIVATE_OPTIONS}
    if spec is not None and data.get("notation", {}).get("has_transparency"):
        log.warning(
            "training put transparent images on white, and %s's own preprocessing does not. Do that before you pass "
            "them to it, or use manyhands apply or mh.load with the export",
            "timm" if spec.library == "timm" else "transformers",
        )
    if spec is None and any(rank.get("attributes") for rank in stored.ranks):
        log.warning("training changed attributes of the model that its state_dict lacks, and so does the export")
    if spec is None:
        library = "safetensors"
        _write_weights(stored.weights, folder)
    elif spec.library == "timm":
        library = "timm"
        _write_timm_model(stored, spec, folder)
    else:
        library = "peft" if adapter else "transformers"
        if _write_transformers_model(stored, spec, folder, adapter=adapter):
            data["target"] = {**stored.target, "mean": 0.0, "std": 1.0}
            data |= {TARGET_SCALE_FIELD: _get_scale(stored)} if adapter else {}  # it has no config.json
        elif "mean" in stored.target:
            log.warning("the model's output is standardized: the target is output · %(std)r + %(mean)r", stored.target)
    return {
        "format": EXPORT_FORMAT if _needs_format_2(data) else 1,
        "library": library,
        "model": record["spec"],
        "inputs": record["inputs"],
        "classes": record["classes"],
        "class_names": record["class_names"],
        "data": data,
        "seed": stored.seed,
        "base_digest": record["base_digest"] if adapter else None,
    }


def _needs_format_2(data: Mapping[str, Any]) -> bool:
    return isinstance(data.get("text_column"), list) or any("part" in entry for entry in data.get("inputs", ()))


def _write_json(path: Path, content: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(content, indent=1, default=str) + "\n", encoding="utf-8")


def _write_weights(weights: Mapping[str, Tensor], folder: Path) -> None:
    """Write a tied tensor under each of its names, as ``load_state_dict`` wants it."""
    safetensors.torch.save_file(dict(weights), folder / "model.safetensors", {"format": "pt"})


def _write_timm_model(stored: StoredModel, spec: PretrainedSpec, folder: Path) -> None:
    trained = TrainedModel(stored)
    model, files = trained.model, ModelFiles(spec, spec.name)
    sources = (
        "hf_hub_id",
        "hf_hub_filename",
        "url",
        "file",
        "source",
        "label_names",
        "label_descriptions",
        "label_offset",
    )
    settings = {k: v for k, v in model.pretrained_cfg.items() if k not in sources and not k.startswith("test_")}
    settings["num_classes"] = model.num_classes
    arguments = files.read_json(files.find_config()).get("model_args", {}) if "/" in spec.name else {}
    arguments |= get_report(model).options
    if len(stored.record["inputs"] or ()) == 3:
        settings["input_size"] = stored.record["inputs"]
    if "images" in stored.description:
        form = ImageFormat.from_description(stored.description)
        settings |= {"mean": form.mean, "std": form.std, "interpolation": form.interpolation}
        settings |= {"crop_pct": form.crop or 1.0, "crop_mode": "squash" if form.crop is None else "center"}
    if arguments.get("in_chans", 3) != 3:
        settings["first_conv"] = []  # or timm would adapt these weights again, as if they were for RGB
    config = {
        "architecture": settings.pop("architecture"),
        "num_classes": arguments.pop("num_classes", model.num_classes),
        "num_features": model.num_features,
        **({} if trained.class_names is None else {"label_names": trained.class_names}),
        "model_args": arguments,
        "pretrained_cfg": settings,
    }
    _write_json(folder / "config.json", config)
    _write_weights(stored.weights, folder)


def _write_transformers_model(stored: StoredModel, spec: PretrainedSpec, folder: Path, *, adapter: bool) -> bool:
    """Write the model with its tokenizer or image processor; return whether it now computes in the target's unit."""
    trained = TrainedModel(stored)
    model = trained.model if adapter or stored.record["adapter"] is None else _merge_adapter(trained.model)
    if is_scaled := "mean" in stored.target and _can_hold_scale(model, adapter=adapter):
        scale_outputs(model, stored.target["std"], stored.target["mean"])
    if adapter:
        base = stored.base_spec or spec
        model.active_peft_config.base_model_name_or_path = base.name
        model.active_peft_config.revision = base.options.get("revision")
        model.save_pretrained(folder, save_embedding_layers=False)
        (folder / "README.md").unlink(missing_ok=True)  # an empty form
    else:
        if stored.head.endswith("_classification") and stored.description:  # a pipeline chooses its softmax by this
            model.config.problem_type = "regression" if trained.class_names is None else "single_label_classification"
        if is_scaled:
            setattr(model.config, TARGET_SCALE_FIELD, _get_scale(stored))
        vars(model.config).pop("transformers_weights", None)
        model.save_pretrained(folder)
    if trained.tokenizer is not None:
        if "text_column" in stored.description:
            settings = {"model_max_length": stored.description["length"], "padding_side": "right"}
            trained.tokenizer.init_kwargs.update(settings)
            vars(trained.tokenizer).update(settings)
        trained.tokenizer.save_pretrained(folder)
    if "images" in stored.description:
        _write_json(folder / _PROCESSOR_FILE, _describe_processor(ImageFormat.from_description(stored.description)))
    elif stored.head == "image_classification" and (
        path := ModelFiles(spec, spec.name).find(_PROCESSOR_FILE, is_optional=True)
    ):
        shutil.copyfile(path, folder / _PROCESSOR_FILE)
    return is_scaled


def _can_hold_scale(model: nn.Module, *, adapter: bool) -> bool:
    """Return whether the last layer has a bias, and is written whole."""
    name, layer = find_output_layer(model)
    return layer.bias is not None and (not adapter or ".modules_to_save." in name)


def _get_scale(stored: StoredModel) -> dict[str, float]:
    return {key: stored.target[key] for key in ("mean", "std")}


def _merge_adapter(adapted: Any) -> Any:
    """Return the base model with the adapter in its weights. A tied layer that has one gets its own weights first."""
    model = adapted.get_base_model()
    wrapped = [model.get_input_embeddings(), model.get_output_embeddings()]
    layers = [layer.get_base_layer() if hasattr(layer, "lora_A") else layer for layer in wrapped]
    if layers != wrapped and layers[1] is not None and layers[0].weight is layers[1].weight:
        layers[1].weight = nn.Parameter(layers[1].weight.detach().clone(), requires_grad=False)
        model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = False
        model.all_tied_weights_keys = {}
    return adapted.merge_and_unload()


def _describe_processor(form: ImageFormat) -> dict[str, Any]:
    """Return the settings of an image processor that does what training did. BiT's has each of the steps."""
    channels, height, width = form.shape
    sides = {"height": height, "width": width}
    if form.crop is not None and height != width:
        log.warning("training cropped images to %d×%d, and the exported processor stretches them", height, width)
    is_cropped = form.crop is not None and height == width
    return {
        "image_processor_type": "BitImageProcessor",
        "do_convert_rgb": channels == 3,
        "size": {"shortest_edge": form.scaled_side} if is_cropped else sides,
        "resample": INTERPOLATIONS.index(form.interpolation),
        "do_center_crop": is_cropped,
        "crop_size": sides,
        "image_mean": list(form.mean) * (channels // len(form.mean)),
        "image_std": list(form.std) * (channels // len(form.std)),
    }
