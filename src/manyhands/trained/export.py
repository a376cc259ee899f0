"""Write a run's model into a folder that its own library opens without manyhands."""

from __future__ import annotations

import json
import logging
import os
import shutil
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor

from manyhands._internal.host import system
from manyhands._internal.model_files import ModelFiles
from manyhands._internal.model_names import EXPORT_FILE, PretrainedSpec
from manyhands.data.user_files.pretrained import INTERPOLATIONS, ImageFormat
from manyhands.errors import BadInput
from manyhands.models.pretrained import get_report
from manyhands.models.pretrained.output_layer import TARGET_SCALE_FIELD, find_output_layer, scale_outputs
from manyhands.trained.model import TrainedModel
from manyhands.trained.stored import StoredModel, read_stored_model

log = logging.getLogger(__name__)

#: The version of `EXPORT_FILE`.
EXPORT_FORMAT = 1
#: Entries of ``data.json`` that concern the training file, and not the model's inputs.
_PRIVATE_KEYS = ("path", "sha256", "pretrained")
_PROCESSOR_FILE = "preprocessor_config.json"


def export(
    run: str | os.PathLike[str], folder: str | os.PathLike[str], *, weights: str = "last", adapter: bool = False
) -> dict[str, Any]:
    """Write the model of ``run`` into a new or empty ``folder``, and return the description in its ``model.json``.

    An ``hf:`` model becomes a folder for ``from_pretrained`` and ``pipeline``, a ``timm:`` model one for
    ``timm.create_model("local-dir:…")``, and any other a ``model.safetensors`` for ``load_state_dict``.

    weights  as in `load`
    adapter  after LoRA, write only the adapter, for PEFT, instead of merging it into the weights
    """
    target = Path(os.path.realpath(folder))
    writing = target.parent / f".writing-{uuid.uuid4().hex[:8]}"
    try:
        if target.exists() and (not target.is_dir() or any(target.iterdir())):
            raise BadInput(f"{folder} exists, and export never overwrites. Name a new folder.")
        stored = read_stored_model(Path(run), weights)
        if adapter and stored.record["adapter"] is None:
            raise BadInput(f"The run in {run} has no adapter, since it was trained without --lora.")
        if target.exists():  # it may be a mount point or the current directory, which must not be replaced
            writing = target / writing.name
        writing.mkdir(parents=True)
        description = _write_model(stored, writing, adapter=adapter) | {"weights": weights, "step": stored.step}
        _write_json(writing / EXPORT_FILE, description)
        for file in list(writing.iterdir()):
            if file.is_file():  # safetensors lets only the owner read
                shutil.copymode(writing / EXPORT_FILE, file)
        if writing.parent == target:
            for file in list(writing.iterdir()):
                system.retry_while_open(file.rename, target / file.name)
        else:
            system.retry_while_open(writing.rename, target)
    except (OSError, safetensors.SafetensorError) as e:
        raise BadInput(f"{folder} cannot be written ({getattr(e, 'strerror', None) or e}).") from e
    finally:
        shutil.rmtree(writing, ignore_errors=True)
    return description


def _write_model(stored: StoredModel, folder: Path, *, adapter: bool) -> dict[str, Any]:
    """Write all files but the description, and return that."""
    record, spec = stored.record, stored.pretrained_spec
    data = {key: value for key, value in stored.description.items() if key not in _PRIVATE_KEYS}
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
        elif "mean" in stored.target:
            log.warning("the model's output is standardized: the target is output · %(std)r + %(mean)r", stored.target)
    return {
        "format": EXPORT_FORMAT,
        "library": library,
        "model": record["spec"],
        "inputs": record["inputs"],
        "classes": record["classes"],
        "class_names": record["class_names"],
        "data": data,
    }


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
    model, target = trained.model, stored.target
    is_scaled = False
    if adapter:
        base = stored.base_spec or spec
        model.active_peft_config.base_model_name_or_path = base.name
        model.active_peft_config.revision = base.options.get("revision")
        model.save_pretrained(folder, save_embedding_layers=False)
        (folder / "README.md").unlink(missing_ok=True)  # an empty form
    else:
        model = model if stored.record["adapter"] is None else model.merge_and_unload()
        if stored.head.endswith("_classification") and stored.description:  # a pipeline chooses its softmax by this
            model.config.problem_type = "regression" if trained.class_names is None else "single_label_classification"
        if is_scaled := "mean" in target and find_output_layer(model)[1].bias is not None:
            scale_outputs(model, target["std"], target["mean"])
            setattr(model.config, TARGET_SCALE_FIELD, {"mean": target["mean"], "std": target["std"]})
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
