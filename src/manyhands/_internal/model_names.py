"""Parse the names of published models, ``hf:NAME`` and ``timm:NAME``, and find their files, without torch.

``NAME`` is a name on the Hugging Face Hub or a folder. Options may follow in parentheses, as in any spec.
"""

import contextlib
import functools
import importlib.util
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from manyhands._internal.grammar import check_length, format_call, parse_call
from manyhands.errors import BadInput

#: A task's defaults for these models: those of transformers' ``TrainingArguments``.
PRETRAINED_DEFAULTS = {"batch_size": 8, "optimizer": "adamw(lr=5e-05)"}
#: The name in the spec of any other model that `manyhands export` has written, and the file that describes an export.
EXPORTED_SPEC, EXPORT_FILE = "exported", "model.json"
#: The field of an exported regressor's configuration with the ``mean`` and ``std`` that its last layer includes.
#: An adapter has it in the ``data`` of its `EXPORT_FILE`.
TARGET_SCALE_FIELD = "target_scale"
ADAPTER_CONFIG = "adapter_config.json"
_EXAMPLES = {"hf": "hf:distilbert/distilgpt2", "timm": "timm:resnet18"}
_TOKENIZER_FILES = ("tokenizer_config.json", "tokenizer.json", "vocab.txt", "vocab.json", "spiece.model")
_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"
#: Weights in formats that are not read, and safetensors files under other names.
_OTHER_WEIGHTS = ("pytorch_model*", "*.pt", "*.pth", "*.ckpt", "*.h5", "*.msgpack", "*.gguf", "*.onnx", "*.safetensors")


class PretrainedSpec(NamedTuple):
    """A parsed ``library:name(options)``."""

    library: str  # hf or timm
    name: str
    options: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.library}:{self.name}"

    def format(self, **options: Any) -> str:
        """Return the spec as text, with its own options and these."""
        return format_call(str(self), **self.options | options)

    def make_error(self, reason: str) -> BadInput:
        """Return the error that rejects this model for ``reason``."""
        return BadInput(f"model {self}: {reason}")


def parse_pretrained(spec: object) -> PretrainedSpec | None:
    """Parse a model's spec if it names a published model; return None for any other.

    >>> parse_pretrained("hf:distilbert/distilgpt2(n_layer=2)")
    PretrainedSpec(library='hf', name='distilbert/distilgpt2', options={'n_layer': 2})
    >>> parse_pretrained("timm:create_model('resnet18')") is None  # a function, as in my_pkg.module:factory
    True
    """
    if not isinstance(spec, str):
        return None
    library, colon, rest = spec.strip().partition(":")
    if not colon or library not in _EXAMPLES:
        return None
    check_length(spec, kind="model")
    starts = [i for i, c in enumerate(rest) if c == "("] if rest.endswith(")") else []
    # A folder's name may contain parentheses.
    end = next((i for i in (len(rest), *reversed(starts)) if _is_folder(rest[:i])), starts[0] if starts else len(rest))
    name = rest[:end].strip()
    if _is_python_name(library, name):
        return None
    call = parse_call(f"{library}{rest[end:]}", kind="model")
    if not name or call.args:
        raise BadInput(
            f"model {spec}: the form is {library}:NAME or {library}:NAME(option=value, …), with a name on the Hugging "
            f"Face Hub or a folder, e.g. {_EXAMPLES[library]}."
        )
    return PretrainedSpec(library, os.path.expanduser(name), call.kwargs)


def name_model_folder(folder: str) -> str:
    """Return the spec of the model that is saved in a folder; the folder's name if it holds none."""
    path = Path(folder).expanduser().resolve()
    if (path / "config.json").is_file() or (path / ADAPTER_CONFIG).is_file():
        is_timm = _read_json(path / "config.json").keys() & {"architecture", "model_type"} == {"architecture"}
        return f"{'timm' if is_timm else 'hf'}:{path}"
    return format_call(EXPORTED_SPEC, str(path)) if (path / EXPORT_FILE).is_file() else folder


def parse_exported(spec: object) -> dict[str, Any]:
    """Return the ``folder`` and any ``factory`` in the spec ``exported(…)``; nothing for another model."""
    if not isinstance(spec, str) or not spec.startswith(f"{EXPORTED_SPEC}("):
        return {}
    call = parse_call(spec, kind="model")
    return dict(zip(("folder", "factory"), call.args, strict=False)) | call.kwargs


def read_export(folder: Path) -> dict[str, Any]:
    """Return an export's ``model.json``. Its ``data`` has the scale of the target that training used."""
    try:
        export = dict(json.loads((folder / EXPORT_FILE).read_bytes()))
        export["model"], data = str(export["model"]), dict(export.get("data", {}))
        if export.get("library") == "transformers" and "mean" in data.get("target", {}):
            config = json.loads((folder / "config.json").read_bytes())
            data["target"] = data["target"] | config.get(TARGET_SCALE_FIELD, {})
        elif TARGET_SCALE_FIELD in data:
            data["target"] = data["target"] | data.pop(TARGET_SCALE_FIELD)
    except (OSError, ValueError, LookupError, TypeError) as e:
        raise BadInput(f"model {folder}: its {EXPORT_FILE} cannot be read ({type(e).__name__}: {e}).") from e
    return export | {"data": data}


def read_adapter_scale(folder: Path) -> dict[str, float]:
    """Return the ``mean`` and ``std`` that the head of an exported adapter includes; nothing for any other adapter."""
    data = _read_json(folder / EXPORT_FILE).get("data")
    return dict(data.get(TARGET_SCALE_FIELD, {})) if isinstance(data, dict) else {}


def find_export_fingerprints(folder: Path) -> Path | None:
    """Return the file beside an export that has the fingerprints of its samples, if it names one and that is there."""
    name = str(_read_json(folder / EXPORT_FILE).get("fingerprints"))
    path = Path(os.path.realpath(folder)).parent / os.path.basename(name)
    return path if name.endswith(".fingerprints") and path.is_file() else None


def find_export(spec: object) -> str | None:
    """Return the folder of a model's spec, if `manyhands export` has written that."""
    published = parse_pretrained(spec)
    folder = (
        parse_exported(spec).get("folder") if published is None else published.options.get("adapter", published.name)
    )
    if (
        not isinstance(folder, str)
        or not {"format", "library", "model"} <= _read_json(Path(folder, EXPORT_FILE)).keys()
    ):
        return None
    return os.path.abspath(folder)


def resolve_folder(spec: PretrainedSpec) -> PretrainedSpec:
    """Return a spec that holds in any directory. The folder of a LoRA adapter becomes an option of its base model."""
    if not os.path.isdir(spec.name):
        return spec
    folder = spec.name if os.path.isabs(spec.name) else os.path.realpath(spec.name)
    adapter = _read_json(Path(folder, ADAPTER_CONFIG))
    if not adapter.get("base_model_name_or_path") or Path(folder, "config.json").is_file():
        return spec._replace(name=folder)
    revision = {"revision": adapter["revision"]} if adapter.get("revision") else {}
    return PretrainedSpec("hf", str(adapter["base_model_name_or_path"]), revision | spec.options | {"adapter": folder})


def _read_json(path: Path) -> dict[str, Any]:
    """Return the object in a file, or nothing: building the model reports a damaged file."""
    try:
        return dict(json.loads(path.read_bytes()))
    except OSError, ValueError, TypeError:
        return {}


def _is_folder(name: str) -> bool:
    return os.path.isdir(os.path.expanduser(name))


def _is_python_name(library: str, name: str) -> bool:
    """Return whether ``library:name`` is a ``module:attribute``: a function of timm, or the user's ``hf.py``."""
    if not all(part.isidentifier() for part in name.split(".")) or _is_folder(name):
        return False
    if library == "timm":
        return name == "create_model" or name.startswith("models.")
    if os.path.isfile("hf.py") or os.path.isfile("hf/__init__.py"):
        return True
    module = importlib.util.find_spec("hf")
    return module is not None and module.origin is not None


@dataclass(frozen=True)
class ModelFiles:
    """The files of the folder or hub repository ``name``. All come from one commit, even if the branch moves."""

    spec: PretrainedSpec
    name: str

    @property
    def is_folder(self) -> bool:
        """Whether the files are in a folder of the user's."""
        return os.path.isdir(self.name)

    @property
    def commit(self) -> str | None:
        """The commit from which files are taken; None for a folder."""
        return None if self.is_folder else _resolve_commit(self.name, str(self.spec.options.get("revision", "main")))

    def has_tokenizer(self) -> bool:
        """Return whether the model was saved with a tokenizer."""
        return self.find(*_TOKENIZER_FILES, is_optional=True) is not None

    def find_config(self) -> Path:
        """Return the path of ``config.json``; raise `BadInput` if there is none."""
        if (path := self.find("config.json")) is None:
            raise self.spec.make_error(f"{self.name} has no config.json. Name a model as its library saves it.")
        return path

    def find_weights(self, named: str | None = None) -> list[Path]:
        """Return the safetensors files; none for a folder without weights. Raise `BadInput` for other formats.

        ``named`` is the file or index that the model's configuration names instead of the usual ones.
        """
        if named is not None and (not named.endswith((".safetensors", ".index.json")) or ".." in Path(named).parts):
            raise self.spec.make_error(f"its configuration names {named}, which is not one of its safetensors files.")
        if (path := self.find(named) if named else self.find(_WEIGHTS, _INDEX)) is None:
            others = [file.name for pattern in _OTHER_WEIGHTS for file in Path(self.name).glob(pattern)]
            if self.is_folder and not others and not named:
                return []
            raise self.spec.make_error(
                f"{self.name} has {f'{others[0]}, but ' if others else ''}no {named or _WEIGHTS}. Other formats "
                "can run code when they are read. Convert the weights (save_pretrained writes safetensors), or start "
                f"from random ones: {self.spec}(pretrained=False)."
            )
        if path.suffix != ".json":
            return [path]
        weight_map = self.read_json(path).get("weight_map")
        if not isinstance(weight_map, dict):
            raise self.spec.make_error(f"{path} has no weight_map.")
        shards = {name: self.find(name) for name in sorted(set(map(str, weight_map.values())))}
        if missing := [name for name, shard in shards.items() if shard is None]:
            raise self.spec.make_error(f"{path.name} names {missing[0]}, which {self.name} does not have.")
        return [shard for shard in shards.values() if shard is not None]

    def find(self, *names: str, is_optional: bool = False) -> Path | None:
        """Return the path of the first of the files ``names`` that exists, downloading it if needed.

        Without a network, a file that ``is_optional`` and not cached counts as absent.
        """
        if self.is_folder:
            return next((path for name in names if (path := Path(self.name, name)).is_file()), None)
        import huggingface_hub
        from huggingface_hub import errors

        try:
            revision = str(self.commit)
            cached = {
                name: huggingface_hub.try_to_load_from_cache(self.name, name, revision=revision) for name in names
            }
            if paths := [path for path in cached.values() if isinstance(path, str)]:
                return Path(paths[0])
            for name in (name for name in names if cached[name] is None):  # the others are known to be absent
                with contextlib.suppress(*([errors.LocalEntryNotFoundError] if is_optional else [])):
                    if (downloaded := _download(self.name, name, revision)) is not None:
                        return downloaded
        except (OSError, ValueError) as e:
            cause = next((line for line in str(e).splitlines() if line.strip()), "")
            asked = "it is no name" if isinstance(e, errors.HFValidationError) else "it cannot be fetched"
            raise self.spec.make_error(
                f"there is no folder {os.path.abspath(self.name)}, and {asked} on the Hugging Face Hub "
                f"({type(e).__name__}: {cause[:200]}). Check the name; a private or gated model needs `hf auth login`."
            ) from e
        return None

    def read_json(self, path: Path) -> dict[str, Any]:
        """Return the object in a JSON file of the model."""
        try:
            table = json.loads(path.read_text(encoding="utf-8"))
        except (OSError, ValueError) as e:
            raise self.spec.make_error(f"{path} cannot be read: {e}.") from e
        if not isinstance(table, dict):
            raise self.spec.make_error(f"{path} holds a {type(table).__name__}, not a JSON object.")
        return table


def _download(repository: str, name: str, revision: str) -> Path | None:
    """Return the cached path of a file on the hub; None if there is none."""
    import huggingface_hub
    from huggingface_hub import errors

    try:
        return Path(huggingface_hub.hf_hub_download(repository, name, revision=revision))
    except errors.RemoteEntryNotFoundError:
        return None


@functools.cache
def _resolve_commit(repository: str, revision: str) -> str:
    """Return the commit that a branch or tag names now; without a network, the cached one."""
    config = _download(repository, "config.json", revision)
    return revision if config is None else config.parent.name
