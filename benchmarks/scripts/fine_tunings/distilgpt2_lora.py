"""PEFT's LoRA on distilgpt2, on two blocks of 128 tokens at a time. It is a download of 350 MB."""

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from .common import STEPS, fine_tune, read_plays

CHECKPOINT = "distilbert/distilgpt2"
BLOCK, BATCH = 128, 2


def train(run):
    ids = AutoTokenizer.from_pretrained(CHECKPOINT)(read_plays()[: 5 * BLOCK * BATCH * STEPS], verbose=False).input_ids
    blocks = [ids[i * BLOCK : (i + 1) * BLOCK] for i in range(BATCH * STEPS)]
    data = [{"input_ids": block, "attention_mask": [1] * BLOCK, "labels": block} for block in blocks]
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, lora_dropout=0.1, fan_in_fan_out=True)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(CHECKPOINT), lora)
    options = {"learning_rate": 1e-3, "per_device_train_batch_size": BATCH}
    return fine_tune(run, Trainer, TrainingArguments, options, model=model, train_dataset=data)
