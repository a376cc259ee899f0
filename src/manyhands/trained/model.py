"""`mh.load`: the model of a run, with its preprocessing and class names."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn

from manyhands._internal.number_checks import check_integer
from manyhands.api.common.user_objects import wrap_user_errors
from manyhands.data.user_files.options import UnreadableFile
from manyhands.data.user_files.pretrained import load_tokenizer
from manyhands.errors import BadInput
from manyhands.trained import answers
from manyhands.trained.building import build_trained
from manyhands.trained.inputs import SampleSource, read_samples, read_texts
from manyhands.trained.stored import StoredModel, read_stored_model


class TrainedModel(nn.Module):
    """A run's model in evaluation mode, as `load` returns it. Calling it calls ``model``.

    model        the module itself, of its library's own class; a ``PeftModel`` after LoRA
    class_names  in the order of the outputs; None unless it is a classifier
    tokenizer    that of an ``hf:`` model for text; otherwise None
    description  how a file was encoded, as in the run's ``data.json``
    step         the step at which the weights were saved
    """

    def __init__(self, stored: StoredModel, factory: Any = None) -> None:
        super().__init__()
        self._stored = stored
        with wrap_user_errors("model", stored.record["spec"] if factory is None else factory):
            model: Any = build_trained(stored, factory)
        self.model = model
        self.step = stored.step
        self.description = stored.description
        self.class_names = _find_class_names(stored, self.model)
        self.tokenizer: Any = None
        if stored.pretrained_spec is not None and stored.head not in ("", "image_classification"):
            self.tokenizer = load_tokenizer(stored.pretrained_spec.format())
        if self.tokenizer is not None and self.model.can_generate():
            _complete_generation_config(self.model.generation_config, self.tokenizer)
        self.eval()

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model."""
        return self.model(*args, **kwargs)

    def preprocess(self, source: SampleSource) -> Any:
        """Return all samples of ``source`` (see `predict`) as one batch: a tensor, or keyword arguments for texts."""
        with _name_source(source):
            samples = read_samples(source, self._stored, self.tokenizer)
            return samples.take(torch.arange(samples.count))

    @torch.no_grad()
    def predict(self, source: SampleSource, *, max_tokens: int = 100) -> list[dict[str, Any]]:
        """Return one answer for each sample, in order.

        ``source`` is the path of a file or folder, or a list of texts, records or paths of images. An answer has a
        ``prediction``: a class name with its ``probability``, a number in the target's own unit, or a continuation of
        at most ``max_tokens`` tokens. An image's answer also has its ``file``.
        """
        check_integer("max_tokens", max_tokens)
        stored, model, tokenizer = self._stored, self.model, self.tokenizer
        with _name_source(source):
            if "characters" in self.description:
                return answers.continue_characters(model, read_texts(source, self.description), stored, max_tokens)
            if tokenizer is not None and stored.head in ("causal_lm", "seq2seq_lm"):
                records = read_texts(source, self.description)
                return answers.continue_texts(
                    model, records, tokenizer=tokenizer, description=self.description, max_tokens=max_tokens
                )
            samples = read_samples(source, stored, tokenizer)
            return answers.answer_samples(model, samples, stored, class_names=self.class_names, tokenizer=tokenizer)


def load(run: str | os.PathLike[str], *, weights: str = "last", model: Any = None) -> TrainedModel:
    """Load the model that `train` has left in the folder ``run``, on the CPU. The training data is not needed.

        trained = mh.load("runs/first")
        trained.predict("new.csv")  # [{"prediction": "yes", "probability": 0.93}, …]

    weights  ``last``, ``best`` (kept by ``keep_best``), or ``ema`` for the averaged ones. ``run`` may also name one
             checkpoint, such as ``runs/first/best``
    model    your own factory, as text or callable, or a module to load the weights into. It has to be given again,
             since no code that a run's files name is ever run
    """
    return TrainedModel(read_stored_model(Path(run), weights), model)


@contextlib.contextmanager
def _name_source(source: SampleSource) -> Iterator[None]:
    try:
        yield
    except (UnreadableFile, OSError) as e:
        raise BadInput(f"data {source if isinstance(source, str | os.PathLike) else 'in a list'}: {e}") from None


def _find_class_names(stored: StoredModel, model: Any) -> tuple[str, ...] | None:
    names, classes = stored.record["class_names"], stored.record["classes"]
    if names is not None or stored.description or stored.head.endswith("_lm"):
        return names
    if stored.head:
        return tuple(name for _, name in sorted(model.config.id2label.items())) if model.config.num_labels > 1 else None
    return None if classes is None else tuple(map(str, range(classes)))


def _complete_generation_config(config: Any, tokenizer: Any) -> None:
    """Let generation pad as the tokenizer does, and stop at the token with which training ends a text."""
    config.pad_token_id = tokenizer.pad_token_id
    ends = config.eos_token_id if isinstance(config.eos_token_id, list) else [config.eos_token_id]
    if tokenizer.eos_token_id not in (None, *ends):
        config.eos_token_id = [token for token in (*ends, tokenizer.eos_token_id) if token is not None]
