"""Transformers fine-tunes T5 small from English to German, 8 sentences at a time. It downloads 240 MB once."""

import _application as app
from _data import draw_sentence
from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
)

NAME = "google-t5/t5-small"


def train(length: float) -> float:
    epochs, size = app.scale(length, 1, 320)
    tokenizer, model = AutoTokenizer.from_pretrained(NAME), AutoModelForSeq2SeqLM.from_pretrained(NAME)
    pairs = [draw_sentence(2) for _ in range(size)]
    trainer = Seq2SeqTrainer(
        model=model,
        args=Seq2SeqTrainingArguments(num_train_epochs=epochs, use_cpu=True, report_to="none"),
        train_dataset=[tokenizer(f"translate English to German: {x}", text_target=y) for x, y in pairs],
        data_collator=DataCollatorForSeq2Seq(tokenizer, model),
        processing_class=tokenizer,
    )
    with app.time_training():
        return trainer.train().training_loss


if __name__ == "__main__":
    app.run(train)
