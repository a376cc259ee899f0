"""Turn a model's outputs into answers: a class and its probability, a number in the target's unit, or a text."""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.api.trained.stored import StoredModel
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files.options import as_list

Answer = dict[str, Any]

#: Texts that are continued at once.
PROMPT_BATCH_SIZE = 8
#: A space in the vocabularies of byte-level, SentencePiece and other tokenizers.
_SPACES = ("Ġ", "▁", " ")


def compute_logits(model: nn.Module, inputs: Any) -> Tensor:
    """Return the outputs of a model for a batch, on the CPU."""
    weight = next(model.parameters())
    if isinstance(inputs, Mapping):
        outputs = model(**{name: x.to(weight.device) for name, x in inputs.items()})
    else:
        outputs = model(inputs.to(weight) if inputs.is_floating_point() else inputs.to(weight.device))
    logits = getattr(outputs, "logits", outputs)
    if not isinstance(logits, Tensor) or not logits.dim():
        raise BadInput("the model does not return a tensor with a row for each sample. Call it yourself, from mh.load.")
    return logits.cpu()


def answer_batch(
    model: nn.Module,
    inputs: Any,
    stored: StoredModel,
    *,
    class_names: Sequence[str] | None,
    tokenizer: Any,
    probabilities: bool,
) -> list[Answer]:
    """Return the answer of one forward pass for each sample; with ``probabilities``, also those of all classes."""
    logits = compute_logits(model, inputs)
    if stored.head in ("masked_lm", "token_classification"):
        return _answer_tokens(inputs, logits.argmax(-1), class_names, tokenizer)
    if class_names is not None and logits.dim() == 2 and logits.shape[1] > 1:
        chances = logits.double().softmax(1)
        names = [*class_names, *map(str, range(len(class_names), logits.shape[1]))]
        best = zip(*(x.tolist() for x in chances.max(1)), strict=True)
        answers: list[Answer] = [{"prediction": names[k], "probability": p} for p, k in best]
        for answer, row in zip(answers, chances.tolist(), strict=True) if probabilities else ():
            answer["probabilities"] = dict(zip(names, row, strict=True))
        return answers
    values = logits.double().reshape(len(logits), -1) * stored.target.get("std", 1) + stored.target.get("mean", 0)
    keys = [f"prediction_{i + 1}" for i in range(values.shape[1])] if values.shape[1] > 1 else ["prediction"]
    return [dict(zip(keys, row, strict=True)) for row in values.tolist()]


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


def get_context_length(model: Any) -> int:
    """Return how many tokens a model of transformers takes."""
    return max(getattr(model.config, "max_position_embeddings", None) or 0, 0) or 2**30


def continue_texts(
    model: Any, prompts: Sequence[list[int]], *, tokenizer: Any, description: Mapping[str, Any], max_tokens: int
) -> list[Answer]:
    """Continue each prompt with the most probable tokens, until the text ends or the model's context is full."""
    has_encoder = model.config.is_encoder_decoder
    # In a running text, a space is a part of the next word's token. So unless the model has learned to answer prompts,
    # it writes a prompt's last space itself ("token healing").
    may_heal = not has_encoder and "prompt_end" not in description
    context = get_context_length(model)
    groups: dict[tuple[int, str], list[int]] = {}
    for number, prompt in enumerate(prompts):
        last = tokenizer.convert_ids_to_tokens(prompt[-1])
        space = last if may_heal and last in _SPACES and len(prompt) > 1 else ""
        groups.setdefault((min(max_tokens, context - (1 if has_encoder else len(prompt))), space), []).append(number)
    texts, stops = {}, as_list(model.generation_config.eos_token_id)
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
                row = row[: next((k for k in range(max(width, 1), len(row)) if row[k] in stops), None)]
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


def continue_characters(model: nn.Module, prompts: Sequence[str], stored: StoredModel, max_tokens: int) -> list[Answer]:
    """Continue each text with the most probable characters, for a model that was trained without a tokenizer."""
    characters, length = stored.description["characters"], stored.description["length"]
    answers = []
    for text in prompts:
        for _ in range(max_tokens):
            logits = compute_logits(model, torch.tensor([[characters.index(c) for c in text[-length:]]]))
            last = logits[0, -1] if stored.head else logits[0, :, -1]
            text += characters[int(last[: len(characters)].argmax())]
        answers.append({"prediction": text[-max_tokens:]})
    return answers
