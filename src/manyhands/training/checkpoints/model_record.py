"""Keep with a run what is needed to use its model after the data, or the folder that the model came from, is gone."""

from __future__ import annotations

import json
import logging
import shutil
from pathlib import Path
from typing import Any

from torch import nn

from manyhands._internal.grammar import parse_call
from manyhands._internal.model_names import EXPORT_FILE, EXPORTED_SPEC, parse_pretrained
from manyhands.data import Splits
from manyhands.errors import BadInput
from manyhands.models.factory import read_exported_spec
from manyhands.models.pretrained import get_report
from manyhands.task import Task, format_spec
from manyhands.training.checkpoints.schema import ModelRecord

log = logging.getLogger(__name__)

#: The folder of a run with the configuration and tokenizer of a model that came from a folder.
MODEL_FILES = "model_files"
_COPIED_FILES = (
    *("config.json", "generation_config.json", "preprocessor_config.json", "chat_template.*", "tokenizer*"),
    *("special_tokens_map.json", "added_tokens.json", "*vocab.*", "merges.txt", "*piece*.model", "spm.model", "*.spm"),
)


def describe_trained_model(task: Task, model: nn.Module, splits: Splits) -> ModelRecord:
    """Return the record of a model that was built for ``task`` and is not partitioned yet."""
    spec, report = str(format_spec(task.model)), get_report(model)
    if (published := parse_pretrained(task.model)) is not None:
        spec = published.format(**report.options)
    elif given := _parse_exported(spec):
        spec = str(given.get("factory") or read_exported_spec(Path(given["folder"])))
    return ModelRecord(
        spec=spec,
        inputs=None if splits.inputs is None else tuple(map(int, splits.inputs)),
        classes=None if splits.classes is None else int(splits.classes),
        class_names=None if splits.class_names is None else tuple(map(str, splits.class_names)),
        adapter=report.adapter,
        base_digest=report.base_digest,
    )


def _parse_exported(spec: str) -> dict[str, Any]:
    """Return the arguments of an exported model's spec; none for another model."""
    if not spec.startswith(f"{EXPORTED_SPEC}("):
        return {}
    call = parse_call(spec)
    return dict(zip(("folder", "factory"), call.args, strict=False)) | call.kwargs


def warn_of_other_encoding(task: Task, splits: Splits) -> None:
    """Warn if an exported model trains on a file that gives its inputs or outputs another meaning."""
    if not (isinstance(task.model, str) and splits.description and (given := _parse_exported(task.model))):
        return
    old = _list_meanings(json.loads(Path(given["folder"], EXPORT_FILE).read_bytes()).get("data", {}))
    new = _list_meanings(json.loads(json.dumps(dict(splits.description), default=str)))
    if changed := [name for name, meaning in old.items() if meaning and meaning != new[name]]:
        log.warning(
            "the %s of this file, or their order, differ from those that %s was trained on, so it has to relearn them",
            " and ".join(changed),
            given["folder"],
        )


def _list_meanings(description: dict[str, Any]) -> dict[str, Any]:
    inputs = description.get("inputs", ())
    return {
        "columns": [entry["name"] for entry in inputs],
        "categories": {entry["name"]: entry["categories"] for entry in inputs if "categories" in entry},
        "classes": description.get("target", {}).get("classes"),
        "characters": description.get("characters"),
    }


def copy_model_files(out: Path, model: Any) -> None:
    """Copy the small files of a published model into a run's folder, if they are not on the hub."""
    published = parse_pretrained(model)
    if published is None or not (source := Path(published.name)).is_dir() or source == (out / MODEL_FILES).resolve():
        return
    (out / MODEL_FILES).mkdir(exist_ok=True)
    for path in (path for pattern in _COPIED_FILES for path in source.glob(pattern) if path.is_file()):
        shutil.copyfile(path, out / MODEL_FILES / path.name)


def check_same_base(saved: ModelRecord | None, digest: str | None) -> None:
    """Raise `BadInput` if an adapter was trained on other weights than those with ``digest``."""
    if saved is not None and saved["base_digest"] not in (None, digest):
        raise BadInput(
            f"The run holds only an adapter for {saved['spec']}, and that model's weights have changed since. "
            "Restore its folder, or name the same revision."
        )
