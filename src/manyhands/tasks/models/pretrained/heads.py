"""Choose the head of a transformers model from its configuration and one training sample.

images                                 image_classification
tokens, and one target for all         sequence_classification, also for regression
tokens, and a token at each position   causal_lm; masked_lm for an encoder, seq2seq_lm for an encoder-decoder
tokens, and a tag at each position     token_classification
"""

from collections.abc import Mapping
from typing import Any

import torch
import transformers
from torch import Tensor

from manyhands.errors import UnknownName
from manyhands.tasks.models.pretrained.request import ModelRequest

#: For each head, the class that builds it and the configurations that have it.
HEADS: dict[str, tuple[Any, Any]] = {
    "seq2seq_lm": (transformers.AutoModelForSeq2SeqLM, transformers.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING),
    "masked_lm": (transformers.AutoModelForMaskedLM, transformers.MODEL_FOR_MASKED_LM_MAPPING),
    "causal_lm": (transformers.AutoModelForCausalLM, transformers.MODEL_FOR_CAUSAL_LM_MAPPING),
    "image_classification": (
        transformers.AutoModelForImageClassification,
        transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING,
    ),
    "sequence_classification": (
        transformers.AutoModelForSequenceClassification,
        transformers.MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING,
    ),
    "token_classification": (
        transformers.AutoModelForTokenClassification,
        transformers.MODEL_FOR_TOKEN_CLASSIFICATION_MAPPING,
    ),
}
#: Larger labels in a mapping are tokens. The words of BERT begin here, after its special tokens.
MAX_TAGS = 999


def choose_head(request: ModelRequest, config: Any, asked: object) -> str:
    """Return the head that was ``asked`` for, or else the one that fits the data; reject a model without it."""
    available = [head for head, (_, configs) in HEADS.items() if type(config) in configs]
    if asked is not None and str(asked) not in HEADS:
        raise UnknownName(f"head of model {request.spec}", str(asked), HEADS)
    head = _infer_head(request, config, available) if asked is None else str(asked)
    if head not in available:
        raise request.make_error(
            f"{'the data needs' if asked is None else 'it has no'} head={head}, and a {config.model_type} model has "
            f"{', '.join(available) or 'none for text or images'}. Give it data of that kind (--data), such as a "
            "text file, 'markov(length=512)' or a folder of images."
        )
    if request.sample is not None and head != "image_classification":
        _check_text_sample(request, config, head)
    return head


def get_inputs_and_labels(request: ModelRequest) -> tuple[Any, Any]:
    """Return the sample's tokens or pixels, and its target or ``labels``; None for what it does not have."""
    inputs, target = request.sample or (None, None)
    if not isinstance(inputs, Mapping):
        return inputs[0] if isinstance(inputs, tuple | list) else inputs, target
    labels = inputs.get("labels", inputs.get("label")) if target is None else target
    return inputs.get("input_ids", inputs.get("pixel_values")), labels


def count_outputs(request: ModelRequest, config: Any, head: str) -> int:
    """Return the outputs that a classifier or regressor needs for the data."""
    _, labels = get_inputs_and_labels(request)
    if isinstance(labels, Tensor) and labels.is_floating_point():
        return labels[0].numel()
    if request.classes is None:
        if request.options.get("head") and request.sample is None:
            return int(config.num_labels)
        if not any(name.endswith("Classification") for name in config.architectures or ()):
            raise request.make_error(f"the number of classes is unknown. Write {request.spec}(num_labels=…).")
        return int(config.num_labels)
    # Samples that are labeled for a published head may lack its rarest classes.
    is_for_stored_head = _has_own_labels(request) and request.class_names is None and _was_saved_with(config, head)
    return (
        int(config.num_labels)
        if is_for_stored_head and 1 <= config.num_labels / request.classes < 2
        else request.classes
    )


def _has_own_labels(request: ModelRequest) -> bool:
    """Return whether the labels are a part of the samples, and not targets beside them."""
    return request.sample is not None and request.sample[1] is None


def _was_saved_with(config: Any, head: str) -> bool:
    return any(name.lower().endswith(head.replace("_", "")) for name in config.architectures or ())


def _infer_head(request: ModelRequest, config: Any, available: list[str]) -> str:
    language_head = "seq2seq_lm" if config.is_encoder_decoder else "masked_lm" if _is_encoder(config) else "causal_lm"
    if request.sample is None:
        return "image_classification" if "image_classification" in available else language_head
    inputs, labels = get_inputs_and_labels(request)
    if not isinstance(inputs, Tensor) or not isinstance(labels, Tensor):
        raise request.make_error(
            "a sample must have token ids or an image (in a mapping: input_ids or pixel_values), and a target. "
            "Tokenize a data set of texts first, or save it as a .csv or .jsonl file."
        )
    if inputs.is_floating_point():
        if inputs.dim() != 4:
            raise request.make_error(
                f"it takes token ids, or images of shape (channels, height, width); the samples are "
                f"{tuple(inputs.shape[1:])} floating-point numbers."
            )
        return "image_classification"
    is_one_token = labels.dim() == 2 and (request.classes or 0) * 2 > _count_tokens(config)
    if labels.is_floating_point() or (labels[0].numel() == 1 and not is_one_token):
        return "sequence_classification"
    if request.classes is None:
        has_few_classes = "num_labels" in request.options or _was_saved_with(config, "token_classification")
    else:
        has_few_classes = 2 * request.classes <= _count_tokens(config)
        has_few_classes &= request.classes <= MAX_TAGS or not _has_own_labels(request)
    is_text = config.is_encoder_decoder or _is_next_token(inputs, labels) or torch.equal(inputs, labels)
    is_text |= _has_own_labels(request) and _is_unshifted(inputs, labels)
    return "token_classification" if has_few_classes and not is_text else language_head


def _check_text_sample(request: ModelRequest, config: Any, head: str) -> None:
    """Reject data from which the model would see its targets, or that it would pair with the wrong positions."""
    assert request.sample is not None
    inputs, labels = get_inputs_and_labels(request)
    if not head.endswith("_lm") or not isinstance(inputs, Tensor) or not isinstance(labels, Tensor):
        return
    if (request.classes or 0) > _count_tokens(config):
        raise request.make_error(
            f"its vocabulary has {_count_tokens(config):,} tokens, the data's {request.classes:,}."
        )
    if _is_next_token(inputs, labels):
        if head != "causal_lm" or _is_encoder(config):
            raise request.make_error(
                "the targets are the next tokens, which an encoder sees. Use a causal model, or a text file as data "
                "together with the model's tokenizer."
            )
        if request.returns_loss:
            raise request.make_error("its own loss shifts the labels, and these are shifted already. Leave loss out.")
    elif head == "causal_lm" and not request.returns_loss and _is_unshifted(inputs, labels):
        raise request.make_error(
            "the targets equal the inputs. Let the model shift them, with loss=None (--loss none)."
        )


def _is_encoder(config: Any) -> bool:
    """Return whether every position attends to all others, as in BERT."""
    return type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)


def _is_next_token(inputs: Tensor, labels: Tensor) -> bool:
    return inputs.dim() == 2 and torch.equal(inputs[:, 1:], labels[:, :-1]) and not torch.equal(inputs, labels)


def _is_unshifted(inputs: Tensor, labels: Tensor) -> bool:
    """Return whether all labels that count equal the token at their own position, and not the next one."""
    if inputs.shape != labels.shape:
        return False
    ignored = labels < 0
    is_next = (ignored[:, :-1] | (labels[:, :-1] == inputs[:, 1:])).all()
    return bool((ignored | (labels == inputs)).all() and not is_next)


def _count_tokens(config: Any) -> int:
    return int(getattr(config.get_text_config(), "vocab_size", 0))
