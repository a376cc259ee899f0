"""Build an image classifier of timm for the data's channels, size and classes."""

import difflib
import os
from typing import Any

import timm
import torch
from torch import nn

from manyhands._internal.model_names import ModelFiles
from manyhands.tasks.models.hooks import cast_inputs
from manyhands.tasks.models.pretrained.output_layer import reorder_outputs
from manyhands.tasks.models.pretrained.request import RANDOM_WEIGHTS_NOTE, BuildReport, ModelRequest
from manyhands.tasks.models.weights import is_extension, list_stored_tensors, load_shorter_tensors

#: Options of ``timm.create_model`` that would read weights in any format.
_LOADING_OPTIONS = ("checkpoint_path", "pretrained_cfg", "pretrained_cfg_overlay")


def build_timm_model(request: ModelRequest) -> tuple[nn.Module, BuildReport]:
    """Build the model. The request's options go to ``timm.create_model``."""
    if request.sample is not None and (request.inputs is None or len(request.inputs) != 3):
        shape = "several tensors" if request.inputs is None else f"of shape {request.inputs}"
        raise request.make_error(f"it takes images of shape (channels, height, width), and the samples are {shape}.")
    if rejected := [name for name in _LOADING_OPTIONS if name in request.options]:
        raise request.make_error(f"{rejected[0]} is not an option; name a folder with model.safetensors instead.")
    name, published, files = _find_source(request)
    options: dict[str, Any] = {}
    if request.classes is not None:
        options["num_classes"] = request.classes
    if request.inputs is not None and len(request.inputs) == 3:
        options["in_chans"] = request.inputs[0]
        if published.get("fixed_input_size"):
            options["img_size"] = request.inputs[1:]
    options |= request.options
    named = published.get("hf_hub_filename") if name == request.spec.name else None
    if named and named.endswith(".bin"):  # timm prefers the safetensors file beside it, too
        named = named.replace("pytorch_", "").removesuffix(".bin") + ".safetensors"
    weights = files.find_weights(named) if files is not None and request.loads_weights else []
    if len(weights) > 1:
        raise request.make_error(f"its weights are in {len(weights)} files, and timm reads only one.")
    source = {"source": "timm", "file": str(weights[0]), "custom_load": False} if weights else None
    try:
        model: nn.Module = timm.create_model(name, pretrained=bool(weights), pretrained_cfg_overlay=source, **options)
    except TypeError as e:  # an unknown option
        raise request.make_error(f"{e}.") from e
    report = BuildReport([RANDOM_WEIGHTS_NOTE] if request.loads_weights and not weights else [], options=options)
    if weights and is_extension(published.get("label_names") or (), request.class_names):
        load_shorter_tensors(model, list_stored_tensors(weights), len(published["label_names"]))
    elif weights and options.get("num_classes", published.get("num_classes")) != published.get("num_classes"):
        report.notes.append(f"its head is new and starts from random weights, for {options['num_classes']} outputs")
        heads = published.get("classifier") or ()
        report.note_unloaded(
            [
                key
                for key in list_stored_tensors(weights)
                if key.startswith(heads if isinstance(heads, str) else tuple(heads))
            ]
        )
    elif weights and request.class_names and published.get("label_names"):
        reorder_outputs(model, published["label_names"], request.class_names)
    if request.class_names is not None:
        vars(model)["pretrained_cfg"]["label_names"] = list(request.class_names)
    if request.dtype is not torch.float32:
        cast_inputs(model)
    return model.to(request.dtype), report


def _find_source(request: ModelRequest) -> tuple[str, dict[str, Any], ModelFiles | None]:
    """Return the name for timm, the configuration of the published weights, and their files if there are any."""
    name = request.spec.name
    if "/" in name or os.path.isdir(name):
        files = ModelFiles(request.spec, name)
        path = files.find_config()
        config = files.read_json(path)
        if not timm.is_model(str(config.get("architecture"))):
            hint = f" It is a model of transformers: use hf:{name}." if "model_type" in config else ""
            raise request.make_error(f"its config.json names no architecture of timm {timm.__version__}.{hint}")
        return f"local-dir:{path.parent}", config.get("pretrained_cfg", {}) | config, files
    is_tagged = "." in name
    known = timm.list_models(pretrained=is_tagged)
    if name not in known:
        nearest = difflib.get_close_matches(name, known, n=3)
        hint = f" Did you mean {', '.join(nearest)}?" if nearest else ""
        raise request.make_error(f"it is neither a folder nor a model of timm (see timm.list_models()).{hint}")
    registered = timm.models.get_pretrained_cfg(name)
    published = {} if registered is None else registered.to_dict()
    if not published.get("hf_hub_id") and published.get("url") and request.loads_weights:
        raise request.make_error(f"its weights are not published as safetensors. Use {request.spec}(pretrained=False).")
    return name, published, ModelFiles(request.spec, published["hf_hub_id"]) if published.get("hf_hub_id") else None
