"""PEFT's LoRA on distilgpt2 under the Trainer, on blocks of one length. The first run downloads 350 MB."""

import tempfile

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from benchmarks.scripts.own.distilgpt2 import CHECKPOINT, make_blocks


def train(run):
    epochs, train_size, val_size = run.scale_length(2, 20, 4)
    blocks = make_blocks(train_size + val_size, AutoTokenizer.from_pretrained(CHECKPOINT))
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, lora_dropout=0.1, fan_in_fan_out=True)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(CHECKPOINT), lora)
    with tempfile.TemporaryDirectory() as folder:
        arguments = TrainingArguments(
            folder,
            num_train_epochs=epochs,
            learning_rate=1e-3,
            per_device_train_batch_size=2,
            eval_strategy="epoch",
            use_cpu=True,
        )
        trainer = Trainer(model, arguments, train_dataset=blocks[:train_size], eval_dataset=blocks[train_size:])
        run.start()
        loss = trainer.train().training_loss
    *_, evaluated, _ = trainer.state.log_history
    return {"loss": loss, "validation loss": evaluated["eval_loss"]}
