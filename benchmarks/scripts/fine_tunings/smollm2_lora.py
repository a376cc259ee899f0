"""PEFT's LoRA teaches SmolLM2 to answer a speech with the next, two chats at a time. It is a download of 270 MB."""

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForSeq2Seq, Trainer, TrainingArguments

from .common import STEPS, fine_tune, limit_tokens, read_speeches

CHECKPOINT = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH, MAX_TOKENS = 2, 96  # of each speech


def encode(tokenizer, length, question, answer):
    """Return a chat's tokens, of which only the answer's have labels."""
    question = tokenizer.decode(tokenizer(question).input_ids[:length])
    chat = [{"role": "user", "content": question}]
    prompt = tokenizer(tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)).input_ids
    reply = [*tokenizer(answer).input_ids[:length], tokenizer.eos_token_id]
    return {"input_ids": prompt + reply, "labels": [-100] * len(prompt) + reply}


def train(run):
    tokenizer = AutoTokenizer.from_pretrained(CHECKPOINT)
    speeches = read_speeches(run)[: 2 * BATCH * STEPS]
    length = limit_tokens(run, MAX_TOKENS)
    data = [encode(tokenizer, length, *pair) for pair in zip(speeches[::2], speeches[1::2], strict=True)]
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(CHECKPOINT, dtype=torch.float32), lora)
    options = {"learning_rate": 2e-4, "per_device_train_batch_size": BATCH}
    parts = {"model": model, "train_dataset": data, "data_collator": DataCollatorForSeq2Seq(tokenizer)}
    return fine_tune(run, Trainer, TrainingArguments, options, **parts)
