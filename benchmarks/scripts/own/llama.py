"""LoRA on a small Llama: prompts and answers of variable lengths, with gradient accumulation."""

import math
from functools import partial

import torch
import torch.nn.functional as F
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, get_cosine_schedule_with_warmup

from .data import draw_lengths, draw_text

VOCABULARY = 4000
ACCUMULATION = 2
#: About the mean of a batch's longest example.
FIXED_LENGTH = 60


def make_examples(count):
    examples = []
    for length in draw_lengths(count, median=36, longest=128):
        input_ids = draw_text(length, VOCABULARY)
        labels = input_ids.clone()
        labels[: length // 3] = -100  # the prompt
        examples.append({"input_ids": input_ids, "attention_mask": torch.ones_like(input_ids), "labels": labels})
    return examples


def collate(examples, length):
    length = length or max(len(example["input_ids"]) for example in examples)
    return {
        key: torch.stack([F.pad(example[key], (0, length - len(example[key])), value=fill) for example in examples])
        for key, fill in {"input_ids": 0, "attention_mask": 0, "labels": -100}.items()
    }


def train(run):
    epochs, train_size, val_size = run.scale_length(2, 330, 42)
    collate_fn = partial(collate, length=FIXED_LENGTH if run.has_fixed_shapes else None)
    train_loader = DataLoader(make_examples(train_size), batch_size=4, shuffle=True, collate_fn=collate_fn)
    val_loader = DataLoader(make_examples(val_size), batch_size=4, collate_fn=collate_fn)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=256,
        intermediate_size=688,
        num_hidden_layers=4,
        num_attention_heads=8,
        num_key_value_heads=4,
        pad_token_id=0,
    )
    targets = ["q_proj", "k_proj", "v_proj", "o_proj"]
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, lora_dropout=0.05, target_modules=targets)
    model = get_peft_model(LlamaForCausalLM(config), lora)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, fused=run.fused)
    updates = epochs * math.ceil(len(train_loader) / ACCUMULATION)
    scheduler = get_cosine_schedule_with_warmup(optimizer, updates // 10, updates)
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        total_loss = 0.0
        for step, batch in enumerate(train_loader, 1):
            loss = model(**batch).loss
            (loss / ACCUMULATION).backward()
            total_loss += loss.item()
            if step % ACCUMULATION == 0 or step == len(train_loader):
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            val_loss = sum(model(**batch).loss.item() for batch in val_loader) / len(val_loader)
        metrics = {"loss": total_loss / len(train_loader), "validation loss": val_loss}
        print(epoch, metrics)
    return metrics
