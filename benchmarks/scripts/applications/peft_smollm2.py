"""PEFT's default LoRA fine-tunes SmolLM2, which loads in bfloat16. It downloads 270 MB once."""

import _application as app
from _data import draw_sentence
from _second_half import SecondHalf
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
)

NAME = "HuggingFaceTB/SmolLM2-135M"


def train(length: float) -> float:
    tokenizer = AutoTokenizer.from_pretrained(NAME)
    tokenizer.pad_token = tokenizer.eos_token
    trainer = Trainer(
        model=get_peft_model(AutoModelForCausalLM.from_pretrained(NAME), LoraConfig(task_type="CAUSAL_LM")),
        args=TrainingArguments(
            max_steps=max(round(20 * length), 1), use_cpu=True, report_to="none", save_strategy="no"
        ),
        train_dataset=[tokenizer(draw_sentence(2)[0]) for _ in range(512)],
        data_collator=DataCollatorForLanguageModeling(tokenizer, mlm=False),
    )
    trainer.add_callback(SecondHalf())
    with app.time_training():
        return trainer.train().training_loss


if __name__ == "__main__":
    app.run(train)
