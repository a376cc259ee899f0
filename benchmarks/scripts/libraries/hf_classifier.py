"""Hugging Face's Trainer fine-tunes MiniLM on reviews, padded to the longest. The first run downloads 90 MB."""

import tempfile

from datasets import Dataset
from transformers import AutoTokenizer, BertForSequenceClassification, Trainer, TrainingArguments

from .data import draw_product, draw_review

CHECKPOINT = "sentence-transformers/all-MiniLM-L6-v2"


def make_reviews(count, tokenizer):
    rows = [{"text": draw_review(draw_product(), i % 2), "label": i % 2} for i in range(count)]
    return Dataset.from_list(rows).map(lambda batch: tokenizer(batch["text"], truncation=True), batched=True)


def compute_accuracy(evaluated):
    return {"accuracy": (evaluated.predictions.argmax(-1) == evaluated.label_ids).mean()}


def train(run):
    epochs, train_size, val_size = run.scale_length(2, 152, 24)
    tokenizer = AutoTokenizer.from_pretrained(CHECKPOINT)
    with tempfile.TemporaryDirectory() as folder:
        trainer = Trainer(
            model=BertForSequenceClassification.from_pretrained(CHECKPOINT, num_labels=2),
            args=TrainingArguments(folder, num_train_epochs=epochs, eval_strategy="epoch", use_cpu=True),
            train_dataset=make_reviews(train_size, tokenizer),
            eval_dataset=make_reviews(val_size, tokenizer),
            processing_class=tokenizer,
            compute_metrics=compute_accuracy,
        )
        run.start()
        loss = trainer.train().training_loss
    *_, evaluated, _ = trainer.state.log_history
    return {"loss": loss, "accuracy": evaluated["eval_accuracy"]}
