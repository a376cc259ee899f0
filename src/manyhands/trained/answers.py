"""Turn a model's outputs into answers: a class and its probability, a number in the target's unit, or a text."""

from __future__ import annotations

import functools
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.data.user_files.records import TextRecord, tokenize_prompt
from manyhands.errors import BadInput
from manyhands.trained.inputs import NewSamples
from manyhands.trained.stored import StoredModel

Answer = dict[str, Any]

#: Samples in a forward pass: rows of a table, texts or images, and texts to continue.
TABLE_BATCH_SIZE, SAMPLE_BATCH_SIZE, PROMPT_BATCH_SIZE = 4096, 32, 8
#: A space in the vocabularies of byte-level, SentencePiece and other tokenizers.
_SPACES = ("Ġ", "▁", " ")


def _compute_logits(model: nn.Module, inputs: Any) -> Tensor:
    weight = next(model.parameters())
    if isinstance(inputs, Mapping):
        outputs = model(**{name: x.to(weight.device) for name, x in inputs.items()})
    else:
        outputs = model(inputs.to(weight) if inputs.is_floating_point() else inputs.to(weight.device))
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, Tensor) or not logits.dim():
        raise BadInput("the model does not return a tensor with a row for each sample. Call it yourself, from mh.load.")
    return logits.cpu()


def answer_samples(
    model: nn.Module, samples: NewSamples, stored: StoredModel, *, class_names: Sequence[str] | None, tokenizer: Any
) -> list[Answer]:
    """Return the answer of one forward pass for each sample."""
    answers: list[Answer] = []
    size = TABLE_BATCH_SIZE if "inputs" in stored.description else SAMPLE_BATCH_SIZE
    for rows in torch.split(torch.arange(samples.count), size):
        inputs = samples.take(rows)
        logits = _compute_logits(model, inputs)
        if stored.head in ("masked_lm", "token_classification"):
            answers += _answer_tokens(inputs, logits.argmax(-1), class_names, tokenizer)
        elif class_names is not None and logits.dim() == 2 and logits.shape[1] > 1:
            chances, classes = logits.double().softmax(1).max(1)
            names = [*class_names, *map(str, range(len(class_names), logits.shape[1]))]
            answers += [
                {"prediction": names[k], "probability": p}
                for k, p in zip(classes.tolist(), chances.tolist(), strict=True)
            ]
        else:
            values = logits.double().reshape(len(rows), -1) * stored.target.get("std", 1) + stored.target.get("mean", 0)
            keys = [f"prediction_{i + 1}" for i in range(values.shape[1])] if values.shape[1] > 1 else ["prediction"]
            answers += [dict(zip(keys, row, strict=True)) for row in values.tolist()]
    if samples.files is None:
        return answers
    return [{"file": file, **answer} for file, answer in zip(samples.files, answers, strict=True)]


def _answer_tokens(inputs: Any, best: Tensor, tags: Sequence[str] | None, tokenizer: Any) -> list[Answer]:
    """Return each text with its masked tokens filled in, or as ``token/TAG`` if there are ``tags``."""
    tokens = inputs["input_ids"]
    if tags is None:
        texts = tokenizer.batch_decode(best.where(tokens == tokenizer.mask_token_id, tokens), skip_special_tokens=True)
    else:
        hidden = set(tokenizer.all_special_ids) - {tokenizer.unk_token_id}
        texts = [
            " ".join(f"{tokenizer.decode(token).strip()}/{tags[tag]}" for token, tag in row if token not in hidden)
            for row in torch.stack([tokens, best], -1).tolist()
        ]
    return [{"prediction": text} for text in texts]


def continue_texts(
    model: Any, records: Sequence[TextRecord], *, tokenizer: Any, description: Mapping[str, Any], max_tokens: int
) -> list[Answer]:
    """Continue each prompt with the most probable tokens, until the text ends or the model's context is full."""
    has_encoder = model.config.is_encoder_decoder
    is_chat, end = description.get("is_chat", False), description.get("prompt_end")
    prompts = [tokenize_prompt(tokenizer, x, is_chat=is_chat, has_encoder=has_encoder, end=end) for x in records]
    # In a running text, a space is a part of the next word's token. So unless the model has learned to answer prompts,
    # it writes a prompt's last space itself ("token healing").
    may_heal = not has_encoder and "prompt_end" not in description
    context = max(getattr(model.config, "max_position_embeddings", None) or 0, 0) or 2**30
    groups: dict[tuple[int, str], list[int]] = {}
    for number, (record, prompt) in enumerate(zip(records, prompts, strict=True)):
        if len(prompt) >= context:
            raise record.make_error(f"has {len(prompt):,} tokens, which fill the model's context of {context:,}.")
        last = tokenizer.convert_ids_to_tokens(prompt[-1])
        space = last if may_heal and last in _SPACES and len(prompt) > 1 else ""
        groups.setdefault((min(max_tokens, context - (1 if has_encoder else len(prompt))), space), []).append(number)
    texts = {}
    for (room, space), numbers in groups.items():
        words = [token for piece, token in tokenizer.get_vocab().items() if piece.startswith(space)] if space else []
        numbers.sort(key=lambda number: len(prompts[number]))  # for the least padding
        for start in range(0, len(numbers), PROMPT_BATCH_SIZE):
            batch = numbers[start : start + PROMPT_BATCH_SIZE]
            side = "right" if has_encoder else "left"
            inputs = tokenizer.pad(
                {"input_ids": [prompts[i][:-1] if space else prompts[i] for i in batch]},
                padding_side=side,
                return_attention_mask=True,
                return_tensors="pt",
            )
            width = 0 if has_encoder else inputs["input_ids"].shape[1]
            options = {"logits_processor": [functools.partial(_restrict_token, width, words)]} if space else {}
            outputs = model.generate(
                **inputs.to(model.device), **options, max_new_tokens=room, do_sample=False, num_beams=1
            )
            for number, row in zip(batch, outputs.tolist(), strict=True):
                # Some tokenizers drop a space at the start of what they decode.
                given = row[:width] + prompts[number][-1:] * bool(space)
                before, new, whole = tokenizer.batch_decode([given, row[width:], row], skip_special_tokens=True)
                texts[number] = whole.removeprefix(before) if whole.startswith(before) else new
    return [{"prediction": texts[number]} for number in range(len(prompts))]


def _restrict_token(position: int, allowed: list[int], tokens: Tensor, scores: Tensor) -> Tensor:
    if tokens.shape[1] != position:
        return scores
    is_allowed = torch.isin(torch.arange(scores.shape[1]), torch.tensor(allowed))
    return scores.where(is_allowed.to(scores.device), -torch.inf)


def continue_characters(
    model: nn.Module, records: Sequence[TextRecord], stored: StoredModel, max_tokens: int
) -> list[Answer]:
    """Continue each text with the most probable characters, for a model that was trained without a tokenizer."""
    characters, length = stored.description["characters"], stored.description["length"]
    if stored.description["objective"] != "next token":
        raise BadInput("a model without a tokenizer can only continue texts, which this one has not learned.")
    prompts = [unicodedata.normalize("NFC", record.get_content("text")) or characters[0] for record in records]
    for record, prompt in zip(records, prompts, strict=True):
        if unknown := sorted(set(prompt) - set(characters)):
            raise record.make_error(f"has the character {unknown[0]!r}, which the training text does not have.")
    answers = []
    for text in prompts:
        for _ in range(max_tokens):
            logits = _compute_logits(model, torch.tensor([[characters.index(c) for c in text[-length:]]]))
            last = logits[0, -1] if stored.head else logits[0, :, -1]
            text += characters[int(last[: len(characters)].argmax())]
        answers.append({"prediction": text[-max_tokens:]})
    return answers
