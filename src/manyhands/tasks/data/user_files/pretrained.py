"""Look up the inputs that an ``hf:`` or ``timm:`` model takes: its tokenizer, context length and image format.

Only configuration files are read, never weights or code.
"""

import dataclasses
import importlib
import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands._internal.model_names import ModelFiles, PretrainedSpec, parse_pretrained
from manyhands.errors import BadInput, shorten
from manyhands.tasks.data.sequences import RaggedRows
from manyhands.tasks.data.user_files.options import UnreadableFile, as_list

#: Tokens in a sample, unless the user or the model's context limits them.
DEFAULT_TOKENS = 128
#: Kinds of models whose first position is numbered after the padding token.
_POSITIONS_AFTER_PADDING = ("roberta", "roberta-xl", "camembert", "mpnet", "longformer", "data2vec-text", "xmod")
_IMAGENET_MEAN, _IMAGENET_STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)
#: Pillow's filters by number.
INTERPOLATIONS = ("nearest", "lanczos", "bilinear", "bicubic", "box", "hamming")


@dataclass(frozen=True)
class ImageFormat:
    """How an image becomes a sample: scaled to ``shape``, with pixels (x / 255 − mean) / std."""

    shape: tuple[int, int, int]  # channels, height, width
    mean: tuple[float, ...] = (0.0,)
    std: tuple[float, ...] = (1.0,)
    crop: float | None = 1.0  # the central share of the shorter side that is kept; None: the image is stretched
    interpolation: str = "bilinear"
    library: str | None = None  # ``hf`` or ``timm``: squares are cropped as it does, to the pixel

    @property
    def scaled_side(self) -> int:
        """The shorter side before cropping. timm rounds it down; a quotient of two sides must give the side again."""
        return int(self.shape[1] / (self.crop or 1.0) + (0 if self.library == "timm" else 1e-6))

    def as_description(self) -> dict[str, Any]:
        """Return the entries of ``data.json`` for this format."""
        fields = dataclasses.asdict(self)
        return {"notation": {"library": fields.pop("library")}, "images": fields}

    @classmethod
    def from_description(cls, description: Mapping[str, Any]) -> ImageFormat:
        """Read the format from a ``data.json``."""
        fields: Any = {name: tuple(x) if isinstance(x, list) else x for name, x in description["images"].items()}
        return cls(**fields, library=description.get("notation", {}).get("library"))

    def describe(self) -> str:
        """Return a note for the user."""
        scale = "from 0 to 1" if self.std == (1.0,) else f"normalized by mean {self.mean} and std {self.std}"
        fit = "scaled" if self.crop is None else "scaled and cropped"
        return f"images: {fit} to {'×'.join(map(str, self.shape))} (size= sets the sides), pixels {scale}"


def _parse_model(model: str, *, reads_text: bool = True) -> PretrainedSpec:
    spec = parse_pretrained(model)
    if spec is None:
        raise UnreadableFile(f"pretrained={model!r}; it must be hf:NAME or timm:NAME.")
    if reads_text and spec.library == "timm":
        raise UnreadableFile(
            f"model {spec} takes images: a folder with a subfolder for each class, a table "
            "with a column of their paths, or an .npz."
        )
    return spec


def _import_library(spec: PretrainedSpec) -> Any:
    name = "transformers" if spec.library == "hf" else "timm"
    try:
        return importlib.import_module(name)
    except ImportError as e:
        raise BadInput(f"model {spec} needs {name}: pip install {name} (the extra {name}). {e}.") from None


def _load_part(spec: PretrainedSpec, kind: str) -> Any:
    """Load a model's ``Config`` or ``Tokenizer``."""
    loader = getattr(_import_library(spec), f"Auto{kind}")
    files = ModelFiles(spec, spec.name)
    files.find_config()  # reports a wrong name
    try:
        return loader.from_pretrained(spec.name, revision=files.commit, trust_remote_code=False)
    except (OSError, ValueError, ImportError) as e:
        raise BadInput(f"model {spec}: its {kind.lower()} cannot be loaded: {shorten(' '.join(str(e).split()))}") from e


def _load_config(spec: PretrainedSpec) -> Any:
    config = _load_part(spec, "Config")
    config.update({name: value for name, value in spec.options.items() if hasattr(config, name)})
    return config


def _find_file(spec: PretrainedSpec, name: str) -> Path | None:
    return ModelFiles(spec, spec.name).find(name, is_optional=True)


def load_tokenizer(model: str) -> Any:
    """Return a model's tokenizer; None if it was saved without one, for which transformers makes an empty one."""
    spec = _parse_model(model)
    _load_config(spec)  # reports a wrong name
    if not ModelFiles(spec, spec.name).has_tokenizer():
        return None
    tokenizer = _load_part(spec, "Tokenizer")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return tokenizer


def tokenize_texts(
    tokenizer: Any, length: int, texts: Sequence[str], seconds: Sequence[str] | None = None
) -> dict[str, RaggedRows]:
    """Return at most ``length`` tokens of each text or pair of texts, for a classifier."""
    if tokenizer.pad_token is None:
        raise UnreadableFile("the model's tokenizer has neither a padding token nor one that ends a text.")
    columns = [[text or tokenizer.pad_token for text in part] for part in (texts, seconds) if part is not None]
    found = tokenizer(*columns, truncation=True, max_length=length) if texts else {"input_ids": []}
    rows = [row or [tokenizer.pad_token_id] for row in found["input_ids"]]  # attention needs one token
    tokens = {"input_ids": RaggedRows.from_lists(rows, tokenizer.pad_token_id)}
    if seconds is not None and "token_type_ids" in found:
        tokens["token_type_ids"] = RaggedRows.from_lists([row or [0] for row in found["token_type_ids"]], 0)
    return tokens


def choose_length(model: str, length: int | None, default: int = DEFAULT_TOKENS) -> int:
    """Return the tokens in a sample; reject a ``length`` beyond the model's context."""
    config = _load_config(_parse_model(model))
    limit = getattr(config, "max_position_embeddings", None)
    if not isinstance(limit, int) or limit < 1:
        return length or default
    if config.model_type.endswith(_POSITIONS_AFTER_PADDING):
        limit -= (config.pad_token_id or 0) + 1
    if length is not None and length > limit:
        raise UnreadableFile(f"length={length:,}; model {model} takes at most {limit:,} tokens.")
    return length or min(default, limit)


def load_language_config(model: str, vocabulary: int) -> tuple[str, Any]:
    """Return what a model learns from a text, and its configuration; reject one with a smaller ``vocabulary``."""
    spec = _parse_model(model)
    config = _load_config(spec)
    size = getattr(config.get_text_config(), "vocab_size", None)
    if size is None:
        raise UnreadableFile(f"model {spec} is not a language model, so it cannot learn from a text.")
    if size < vocabulary:
        raise UnreadableFile(f"it needs a vocabulary of {vocabulary:,}, and model {spec} has vocab_size={size:,}.")
    if config.is_encoder_decoder:
        return "continuation", config
    is_masked = type(config) in _import_library(spec).MODEL_FOR_MASKED_LM_MAPPING
    return "masked tokens" if is_masked and not getattr(config, "is_decoder", False) else "next token", config


def get_decoder_start(config: Any) -> int:
    """Return the first token that the decoder of an encoder-decoder reads."""
    start = getattr(config, "decoder_start_token_id", None)
    return int((config.pad_token_id or 0) if start is None else start)


def load_image_format(model: str) -> ImageFormat:
    """Return the format of the images on which a model was trained; ImageNet's where it does not say."""
    spec = _parse_model(model, reads_text=False)
    form = _load_timm_format(spec) if spec.library == "timm" else _load_transformers_format(spec)
    return dataclasses.replace(form, library=spec.library)


def _build_format(shape: tuple[int, int, int], mean: Any, std: Any, crop: float | None, method: str) -> ImageFormat:
    if shape[0] not in (1, 3):
        raise UnreadableFile(f"the model takes {shape[0]} channels, and images are read with 1 or 3.")
    mean, std = (tuple(v) if len(v) == shape[0] else (sum(v) / len(v),) for v in map(as_list, (mean, std)))
    return ImageFormat(shape, mean, std, crop, method if method in INTERPOLATIONS else "bicubic")


def _load_transformers_format(spec: PretrainedSpec) -> ImageFormat:
    config = _load_config(spec)
    config = getattr(config, "vision_config", config)
    if not hasattr(config, "num_channels"):
        raise UnreadableFile(f"model {spec} does not take images.")
    file = _find_file(spec, "preprocessor_config.json")  # read directly, as its class may need torchvision
    settings = {} if file is None else json.loads(Path(file).read_bytes())
    settings = {name: value for name, value in settings.items() if value is not None}
    scaled = _get_sides(settings.get("size", getattr(config, "image_size", 224)))
    sides, crop = scaled, settings.get("crop_pct")
    if "crop_size" in settings and settings.get("do_center_crop", True):
        sides = _get_sides(settings["crop_size"])
        crop = min(1.0, sides[0] / scaled[0])
    if "image_size" in spec.options:
        sides = _get_sides(spec.options["image_size"])
    mean, std = settings.get("image_mean", _IMAGENET_MEAN), settings.get("image_std", _IMAGENET_STD)
    if not settings.get("do_normalize", True):
        mean, std = 0.0, 1.0
    return _build_format((config.num_channels, *sides), mean, std, crop, INTERPOLATIONS[settings.get("resample", 2)])


def _get_sides(size: Any) -> tuple[int, int]:
    if isinstance(size, dict):
        size = [size["height"], size["width"]] if "height" in size else size.get("shortest_edge", 224)
    return as_list(size)[0], as_list(size)[-1]


def _load_timm_format(spec: PretrainedSpec) -> ImageFormat:
    timm = _import_library(spec)
    try:
        if os.path.isdir(spec.name) or "/" in spec.name:
            if (file := _find_file(spec, "config.json")) is None:
                raise FileNotFoundError("it has no config.json.")
            stored = json.loads(Path(file).read_bytes())
            settings = stored.get("pretrained_cfg", stored)
        else:  # an unknown name is reported when the model is built
            registered = timm.models.get_pretrained_cfg(spec.name)
            settings = {"input_size": (3, 224, 224)} if registered is None else registered.to_dict()
    except (OSError, ValueError, RuntimeError) as e:
        raise BadInput(f"model {spec}: its configuration cannot be loaded: {shorten(' '.join(str(e).split()))}") from e
    settings = timm.data.resolve_data_config(pretrained_cfg=settings)
    channels, *sides = settings["input_size"]
    shape = (spec.options.get("in_chans", channels), *_get_sides(spec.options.get("img_size", sides)))
    crop = None if settings["crop_mode"] == "squash" else min(1.0, settings["crop_pct"])
    return _build_format(shape, settings["mean"], settings["std"], crop, settings["interpolation"])
