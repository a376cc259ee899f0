"""`mh.load`: the model of a run or an export, with its preprocessing and class names."""

import contextlib
import itertools
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from manyhands._internal.model_names import PretrainedSpec
from manyhands._internal.number_checks import check_integer
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.api.tasks.user_objects import wrap_user_errors
from manyhands.api.trained import answers, scores
from manyhands.api.trained.inputs import SampleBatch, SampleReader, SampleSource, parse_source
from manyhands.api.trained.stored import StoredModel, read_stored_model
from manyhands.errors import BadInput, UnknownName, shorten
from manyhands.parallel.interfaces import load_state
from manyhands.tasks import models
from manyhands.tasks.data.loaders.random_state import SeededScope
from manyhands.tasks.data.user_files.answer_tokens import find_end_of_turn
from manyhands.tasks.data.user_files.options import UnreadableFile, as_list
from manyhands.tasks.data.user_files.pretrained import load_tokenizer
from manyhands.tasks.data.user_files.reader import name_file
from manyhands.tasks.models.factory import is_built_in
from manyhands.tasks.models.hooks import remove_unpack_hook
from manyhands.tasks.models.pretrained import get_report, lora, prepare_for_use
from manyhands.tasks.models.pretrained.output_layer import set_class_names
from manyhands.tasks.models.weights import StoredTensor, untie_parameter
from manyhands.training.attribute_changes import load_changes, merge_changes
from manyhands.training.checkpoints.model_record import check_same_base

log = logging.getLogger(__name__)

ERROR_CHOICES = ("empty", "raise")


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
            _complete_generation_config(self.model.generation_config, self.tokenizer, self.description)
        self.eval()

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model."""
        return self.model(*args, **kwargs)

    def preprocess(self, source: SampleSource) -> Any:
        """Return all samples of ``source`` (see `predict`) as one batch: a tensor, or keyword arguments for texts."""
        with _name_source(source):
            reader = SampleReader(source, self._stored, self.tokenizer)
            batches = list(reader.iter_batches())
            for batch in (batch for batch in batches if batch.errors):
                raise UnreadableFile(batch.errors[min(batch.errors)])
        for difference in reader.differences.describe():
            log.warning("%s", difference)
        if not isinstance(batches[0].inputs, Mapping):
            return torch.cat([batch.inputs for batch in batches])
        return {
            name: pad_sequence(
                [row for batch in batches for row in batch.inputs[name]],
                batch_first=True,
                padding_value=self.tokenizer.pad_token_id if name == "input_ids" else 0,
            )
            for name in batches[0].inputs
        }

    def predict(
        self,
        source: SampleSource,
        *,
        max_tokens: int = 100,
        strict: bool = False,
        copy: str | Sequence[str] = (),
        probabilities: bool = False,
        on_error: str = "empty",
    ) -> list[dict[str, Any]]:
        """Return one answer for each sample, in order, and warn of what differs from the training data.

        ``source`` is the path of a file or folder, a data frame, or a list of rows, texts, records or paths of images.
        An answer has a ``prediction``: a class name with its ``probability``, a number in the target's own unit, or a
        continuation of at most ``max_tokens`` tokens. An image's answer also has its ``file``, or the cell of a table
        that names it. For a sample that cannot be read, the prediction is None and ``error`` has the reason. If none
        can be read, `BadInput` is raised.

        strict         raise `BadInput` for such a sample, and for any difference, before anything is computed
        copy           columns whose cells are added to the answers as text
        probabilities  add those of all classes
        on_error       ``raise`` raises `BadInput` for a sample that cannot be read, and accepts other differences
        """
        batches = self.iter_answers(
            source, max_tokens=max_tokens, strict=strict, copy=copy, probabilities=probabilities, on_error=on_error
        )
        return [answer for batch in batches for answer in batch]

    def iter_answers(
        self,
        source: SampleSource,
        *,
        max_tokens: int = 100,
        strict: bool = False,
        copy: str | Sequence[str] = (),
        probabilities: bool = False,
        on_error: str = "empty",
    ) -> Iterator[list[dict[str, Any]]]:
        """Yield the answers of `predict` batch by batch, so that memory does not grow with a file."""
        check_integer("max_tokens", max_tokens)
        if on_error not in ERROR_CHOICES:
            raise UnknownName("choice for on_error", on_error, ERROR_CHOICES)
        if probabilities and (self.class_names is None or self._stored.head == "token_classification"):
            raise BadInput("only a classifier has probabilities. Leave out --probabilities (probabilities=).")
        copied = [copy] if isinstance(copy, str) else list(copy)
        with _name_source(source):
            if strict or on_error == "raise":
                reader = SampleReader(source, self._stored, self.tokenizer, copied)
                errors = (batch.errors[min(batch.errors)] for batch in self._iter_batches(reader) if batch.errors)
                problems = list(itertools.islice(errors, 1))
                if problems and not strict:
                    raise UnreadableFile(problems[0])
                if strict and (problems := problems or reader.differences.describe()):
                    raise UnreadableFile("it differs from the training data:\n  " + "\n  ".join(problems))
            reader = SampleReader(source, self._stored, self.tokenizer, copied)
            waiting: list[SampleBatch] = []  # until the first sample can be read
            keys: list[str] = []
            total = failed = 0
            first_error = ""
            for batch in self._iter_batches(reader):
                total, failed = total + batch.count, failed + len(batch.errors)
                first_error = first_error or next(iter(batch.errors.values()), "")
                waiting.append(batch)
                if total == failed:
                    continue
                found = self._answer(batch.inputs, max_tokens, probabilities) if batch.count > len(batch.errors) else []
                keys = keys or list(found[0])
                for done in waiting:
                    yield _label_answers(done, found, keys)
                waiting.clear()
            if total == failed:
                raise UnreadableFile(first_error or "there are no samples.")
        for difference in reader.differences.describe():
            log.warning("%s", difference)
        if failed:
            log.warning(
                "%s of %s samples have an empty answer. The first: %s To reject it: --on-error raise (on_error=)",
                *(f"{failed:,}", f"{total:,}", first_error),
            )

    @torch.no_grad()
    def evaluate(
        self,
        source: str | os.PathLike[str],
        *,
        test_rows: bool = False,
        confusion: bool = True,
        on_progress: Callable[[int, int], object] | None = None,
    ) -> dict[str, Any]:
        """Return the model's scores on a file with targets, and those of a constant answer under ``baseline``.

        A classifier has ``accuracy``, ``macro_f1`` and a ``confusion`` table with a row for each true one of
        ``classes``. A regressor has ``mae`` and ``rmse`` in the target's unit, and ``r2``. A language model has
        ``perplexity`` and the ``accuracy`` of its tokens. ``loss`` is the default one of training.

        ``overlap`` counts the samples on which the model was ``trained``, and the ``similar`` ones; if there may be
        more, ``unknown`` says why. ``pairs`` has row, column and count of each filled cell of the table.

        test_rows    score only the samples that training sets aside for testing
        confusion    False leaves out that table, which grows with the square of the classes
        on_progress  gets the number of samples that are done, and that of all
        """
        path, options = parse_source(source)
        if path is None:
            raise BadInput("evaluate takes the path of a file or folder.")
        splits = scores.load_scored_samples(self._stored, path, options, test_rows=test_rows)
        found = scores.compute_scores(self.model, splits, self._stored, on_progress)
        return found | ({"confusion": scores.build_confusion(found)} if confusion and "pairs" in found else {})

    @property
    def _continues_texts(self) -> bool:
        return self.tokenizer is not None and self._stored.head in ("causal_lm", "seq2seq_lm")

    def _iter_batches(self, reader: SampleReader) -> Iterator[SampleBatch]:
        if "characters" in self.description:
            return reader.iter_characters()
        if self._continues_texts:
            context = answers.get_context_length(self.model)
            return reader.iter_prompts(has_encoder=self.model.config.is_encoder_decoder, context=context)
        return reader.iter_batches()

    @torch.no_grad()
    def _answer(self, inputs: Any, max_tokens: int, probabilities: bool) -> list[dict[str, Any]]:
        stored, model, tokenizer = self._stored, self.model, self.tokenizer
        if "characters" in self.description:
            return answers.continue_characters(model, inputs, stored, max_tokens)
        if self._continues_texts:
            return answers.continue_texts(
                model, inputs, tokenizer=tokenizer, description=self.description, max_tokens=max_tokens
            )
        return answers.answer_batch(
            model, inputs, stored, class_names=self.class_names, tokenizer=tokenizer, probabilities=probabilities
        )


def _label_answers(batch: SampleBatch, found: list[dict[str, Any]], keys: list[str]) -> list[dict[str, Any]]:
    """Return the answers that were ``found`` with empty ones for the batch's errors, and with its labels."""
    if batch.errors:
        rest, empty = iter(found), dict.fromkeys(keys)
        found = [empty | {"error": batch.errors[k]} if k in batch.errors else next(rest) for k in range(batch.count)]
    if not batch.labels:
        return found
    labels = {f"input_{name}" if name in (*keys, "row", "error") else name: x for name, x in batch.labels.items()}
    return [{name: texts[k] for name, texts in labels.items()} | answer for k, answer in enumerate(found)]


def load(run: str | os.PathLike[str], *, weights: str = "last", model: Any = None) -> TrainedModel:
    """Load the model that `train` or `export` has left in the folder ``run``, on the CPU. No data is needed.

        trained = mh.load("runs/first")
        trained.predict("new.csv")  # [{"prediction": "yes", "probability": 0.93}, …]

    weights  ``last``, ``best`` (kept by ``keep_best``), or ``ema`` for the averaged ones. ``run`` may also name one
             checkpoint, such as ``runs/first/best``
    model    your own factory, as text or callable, or a module to load the weights into. It has to be given again,
             since no code that a run's files name is ever run
    """
    return TrainedModel(read_stored_model(Path(run), weights), model)


def _name_source(source: SampleSource) -> contextlib.AbstractContextManager[None]:
    return name_file(source if isinstance(source, str | os.PathLike) else "in memory")


def _find_class_names(stored: StoredModel, model: Any) -> tuple[str, ...] | None:
    names, classes = stored.record["class_names"], stored.record["classes"]
    if names is not None or stored.description or stored.head.endswith("_lm"):
        return names
    if stored.head:
        return tuple(name for _, name in sorted(model.config.id2label.items())) if model.config.num_labels > 1 else None
    return None if classes is None else tuple(map(str, range(classes)))


def _complete_generation_config(config: Any, tokenizer: Any, description: Mapping[str, Any]) -> None:
    """Let generation pad as the tokenizer does, and stop at the tokens with which training ends a text or a turn."""
    config.pad_token_id = tokenizer.pad_token_id
    ends = as_list(config.eos_token_id)
    trained = [tokenizer.eos_token_id, find_end_of_turn(tokenizer) if description.get("is_chat") else None]
    if added := [token for token in dict.fromkeys(trained) if token not in (None, *ends)]:
        config.eos_token_id = [*ends, *added]


def build_trained(stored: StoredModel, factory: Any = None) -> nn.Module:
    """Return the trained model in evaluation mode. ``factory`` is the user's own, or a module to load into."""
    record, weights = stored.record, dict(stored.weights)
    if factory is None and stored.pretrained_spec is None and not is_built_in(record["spec"]):
        raise BadInput(
            f"The model in {stored.folder} was built by {record['spec']}, and code that a run's files name is never "
            "run. Name its factory again, with the same options: --model my_pkg.module:factory (model=)."
        )
    with SeededScope(stored.seed):  # for what a factory draws and the weights do not hold
        if factory is None and stored.pretrained_spec is not None:
            model = _build_published(stored, stored.pretrained_spec)
        else:
            model = models.build(
                record["spec"] if factory is None else factory, inputs=record["inputs"], classes=record["classes"]
            )
    remove_unpack_hook(model)
    if stored.is_export and stored.pretrained_spec is not None:
        if factory is not None:
            raise BadInput(f"The export in {stored.folder} builds its model itself. Leave out --model (model=).")
        return model.eval()
    if record["adapter"] is not None:
        weights = {
            name: p for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad
        } | weights
    elif stored.head:
        _untie_differing(model, weights)
    try:
        load_state(model, weights)
    except RuntimeError as e:
        raise BadInput(
            f"The weights in {stored.folder} were trained as {record['spec']}, and do not fit this model: "
            f"{shorten(' '.join(str(e).split()), 400)}"
        ) from None
    changes = [rank["attributes"] for rank in stored.ranks if rank.get("replica") == 0]
    load_changes(model, merge_changes(tree_map_only(StoredTensor, lambda x: x.map().clone(), changes)))
    return model.eval()


def _build_published(stored: StoredModel, spec: PretrainedSpec) -> nn.Module:
    record = stored.record
    options = {name: value for name, value in spec.options.items() if name not in lora.OPTIONS}
    if stored.is_export:
        options = spec.options
    elif record["adapter"] is None:
        options["pretrained"] = False
    else:  # the weights below it are those of the original
        spec = stored.base_spec or spec
    shapes: dict[str, Any] = {} if spec.library == "hf" else {"inputs": record["inputs"], "classes": record["classes"]}
    model: Any = models.build(spec._replace(options=options).format(), **shapes)
    remove_unpack_hook(model)
    prepare_for_use(model)
    names = record["class_names"]
    if names is not None and spec.library == "hf" and len(names) == model.config.num_labels:
        set_class_names(model.config, names)
    check_same_base(record, get_report(model).weights_digest)
    if record["adapter"] is not None:
        model = lora.wrap_model(model, record["adapter"])
    built: nn.Module = model
    return built


def _untie_differing(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Untie the parameters that were trained apart, since the published files had different values for them."""
    first_names: dict[int, str] = {}
    for name, parameter in list(model.named_parameters(remove_duplicate=False)):
        first = first_names.setdefault(id(parameter), name)
        if first != name and {first, name} <= weights.keys() and not torch.equal(weights[first], weights[name]):
            untie_parameter(model, name)
