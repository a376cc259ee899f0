"""Keep with a run what is needed to use its model after the data, or the folder that the model came from, is gone."""

import shutil
from pathlib import Path

from torch import nn

from manyhands._internal.model_names import ModelFiles, parse_exported, parse_pretrained, read_export
from manyhands.errors import BadInput
from manyhands.tasks.data import Splits
from manyhands.tasks.models.pretrained import get_report
from manyhands.training.checkpoints.schema import ModelRecord
from manyhands.training.task import Task, format_spec

#: The folder of a run with the configuration and tokenizer of a published model.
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
    elif given := parse_exported(spec):
        spec = str(given.get("factory") or read_export(Path(given["folder"]))["model"])
    return ModelRecord(
        spec=spec,
        inputs=None if splits.inputs is None else tuple(map(int, splits.inputs)),
        classes=None if splits.classes is None else int(splits.classes),
        class_names=None if splits.class_names is None else tuple(map(str, splits.class_names)),
        adapter=report.adapter,
        base_digest=report.base_digest,
    )


def copy_model_files(out: Path, spec: str, splits: Splits) -> None:
    """Copy the small files of a published model into a run's folder, so that it opens without their source."""
    published = parse_pretrained(spec)
    if published is None:
        return
    if not (source := Path(published.name)).is_dir():
        if published.library != "hf" or splits.description is None:  # otherwise its tokenizer is in the cache by now
            return
        source = ModelFiles(published, published.name).find_config().parent
    if source == (out / MODEL_FILES).resolve():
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
