"""What is asked of a published model, and where its files are: in a folder, or on the Hugging Face Hub."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.model_names import PretrainedSpec
from manyhands.errors import BadInput

RANDOM_WEIGHTS_NOTE = "it has a configuration but no weights, so it starts from random ones"
_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"
#: Weights in formats that are not read, and safetensors files under other names.
_OTHER_WEIGHTS = ("pytorch_model*", "*.pt", "*.pth", "*.ckpt", "*.h5", "*.msgpack", "*.gguf", "*.onnx", "*.safetensors")


@dataclass(frozen=True)
class ModelRequest:
    """A published model's name and options, and the data that it is built for."""

    spec: PretrainedSpec
    dtype: torch.dtype
    loads_weights: bool
    revision: str
    options: dict[str, Any]  # those for the library
    inputs: tuple[int, ...] | None
    classes: int | None
    sample: tuple[Any, Any] | None  # a batch of one, if the data is known
    returns_loss: bool

    def make_error(self, reason: str) -> BadInput:
        """Return the error that rejects this model for ``reason``."""
        return BadInput(f"model {self.spec}: {reason}")


@dataclass(frozen=True)
class ModelFiles:
    """The files of the folder or hub repository ``name``. The hub is asked only for files that are not cached."""

    request: ModelRequest
    name: str

    @property
    def is_folder(self) -> bool:
        """Whether the files are in a folder of the user's."""
        return os.path.isdir(self.name)

    def find_config(self) -> Path:
        """Return the path of ``config.json``; raise `BadInput` if there is none."""
        if (path := self.find("config.json")) is None:
            raise self.request.make_error(f"{self.name} has no config.json. Name a model as its library saves it.")
        return path

    def find_weights(self) -> list[Path]:
        """Return the safetensors files; none for a folder without weights. Raise `BadInput` for other formats."""
        if (path := self.find(_WEIGHTS, _INDEX)) is None:
            others = [file.name for pattern in _OTHER_WEIGHTS for file in Path(self.name).glob(pattern)]
            if self.is_folder and not others:
                return []
            raise self.request.make_error(
                f"{self.name} has {f'{others[0]}, but ' if others else ''}no {_WEIGHTS}. Other formats can run code "
                "when they are read. Convert the weights (save_pretrained writes safetensors), or start from random "
                f"ones: {self.request.spec}(pretrained=False)."
            )
        if path.name == _WEIGHTS:
            return [path]
        weight_map = self.read_json(path).get("weight_map")
        if not isinstance(weight_map, dict):
            raise self.request.make_error(f"{path} has no weight_map.")
        shards = {name: self.find(name) for name in sorted(set(map(str, weight_map.values())))}
        if missing := [name for name, shard in shards.items() if shard is None]:
            raise self.request.make_error(f"{_INDEX} names {missing[0]}, which {self.name} does not have.")
        return [shard for shard in shards.values() if shard is not None]

    def find(self, *names: str) -> Path | None:
        """Return the path of the first of the files ``names`` that exists, downloading it if needed."""
        if self.is_folder:
            return next((path for name in names if (path := Path(self.name, name)).is_file()), None)
        import huggingface_hub
        from huggingface_hub import errors

        revision = self.request.revision
        try:
            cached = {
                name: huggingface_hub.try_to_load_from_cache(self.name, name, revision=revision) for name in names
            }
            if paths := [path for path in cached.values() if isinstance(path, str)]:
                return Path(paths[0])
            for name in (name for name in names if cached[name] is None):  # the others are known to be absent
                try:
                    return Path(huggingface_hub.hf_hub_download(self.name, name, revision=revision))
                except errors.RemoteEntryNotFoundError:
                    continue
        except (OSError, ValueError) as e:
            cause = next((line for line in str(e).splitlines() if line.strip()), "")
            asked = "it is no name" if isinstance(e, errors.HFValidationError) else "it cannot be fetched"
            raise self.request.make_error(
                f"there is no folder {os.path.abspath(self.name)}, and {asked} on the Hugging Face Hub "
                f"({type(e).__name__}: {cause[:200]}). Check the name; a private or gated model needs `hf auth login`."
            ) from e
        return None

    def read_json(self, path: Path) -> dict[str, Any]:
        """Return the object in a JSON file of the model."""
        try:
            table = json.loads(path.read_text(encoding="utf-8"))
        except (OSError, ValueError) as e:
            raise self.request.make_error(f"{path} cannot be read: {e}.") from e
        if not isinstance(table, dict):
            raise self.request.make_error(f"{path} holds a {type(table).__name__}, not a JSON object.")
        return table
