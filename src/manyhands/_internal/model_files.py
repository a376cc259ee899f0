"""Find the files of a published model: in a folder, or at one commit of a repository on the Hugging Face Hub."""

from __future__ import annotations

import contextlib
import functools
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands._internal.model_names import PretrainedSpec

_TOKENIZER_FILES = ("tokenizer_config.json", "tokenizer.json", "vocab.txt", "vocab.json", "spiece.model")
_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"
#: Weights in formats that are not read, and safetensors files under other names.
_OTHER_WEIGHTS = ("pytorch_model*", "*.pt", "*.pth", "*.ckpt", "*.h5", "*.msgpack", "*.gguf", "*.onnx", "*.safetensors")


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
