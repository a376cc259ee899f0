"""LoRA on pretrained distilgpt2, on text in blocks of one length. The first run downloads 350 MB."""

import random

import torch
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import AutoTokenizer, GPT2LMHeadModel, default_data_collator, get_linear_schedule_with_warmup

CHECKPOINT = "distilbert/distilgpt2"
BLOCK = 64
SHELVES = {"lamp": "north", "kettle": "south", "ladder": "east", "blanket": "west", "hammer": "top", "clock": "bottom"}


def make_blocks(count, tokenizer):
    ids = []
    while len(ids) < count * BLOCK:
        item, shelf = random.choice(list(SHELVES.items()))
        ids += tokenizer(f"Order {random.randrange(100)}: one {item}.\nFetch it from the {shelf} shelf.\n").input_ids
    blocks = [ids[i * BLOCK : (i + 1) * BLOCK] for i in range(count)]
    return [{"input_ids": block, "attention_mask": [1] * BLOCK, "labels": block} for block in blocks]


def train(run):
    epochs, train_size, val_size = run.scale_length(2, 25, 5)
    blocks = make_blocks(train_size + val_size, AutoTokenizer.from_pretrained(CHECKPOINT))
    train_loader = DataLoader(blocks[:train_size], batch_size=2, shuffle=True, collate_fn=default_data_collator)
    val_loader = DataLoader(blocks[train_size:], batch_size=2, collate_fn=default_data_collator)
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, lora_dropout=0.1, fan_in_fan_out=True)
    model = get_peft_model(GPT2LMHeadModel.from_pretrained(CHECKPOINT), lora)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3, fused=run.fused)
    scheduler = get_linear_schedule_with_warmup(optimizer, 0, epochs * len(train_loader))
    run.start(model, optimizer)

    for epoch in range(epochs):
        model.train()
        total_loss = 0
        for batch in train_loader:
            outputs = model(**batch)
            total_loss += outputs.loss.detach().float()
            outputs.loss.backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()

        model.eval()
        with run.time_evaluation(), torch.no_grad():
            perplexity = torch.stack([model(**batch).loss for batch in val_loader]).mean().exp().item()
        metrics = {"loss": total_loss.item() / len(train_loader), "perplexity": perplexity}
        print(epoch, metrics)
    return metrics
