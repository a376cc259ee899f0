"""MiniLM learns which speeches ask a question, 8 at a time and padded to the longest. It is a download of 90 MB."""

from transformers import AutoTokenizer, BertForSequenceClassification, Trainer, TrainingArguments

from .common import STEPS, fine_tune, limit_tokens, read_speeches

CHECKPOINT = "sentence-transformers/all-MiniLM-L6-v2"


def train(run):
    tokenizer = AutoTokenizer.from_pretrained(CHECKPOINT)
    speeches = read_speeches(run)[: 8 * STEPS]
    length = limit_tokens(run, 128)
    data = [{**tokenizer(x, truncation=True, max_length=length), "label": int("?" in x)} for x in speeches]
    model = BertForSequenceClassification.from_pretrained(CHECKPOINT, num_labels=2)
    return fine_tune(run, Trainer, TrainingArguments, {}, model=model, train_dataset=data, processing_class=tokenizer)
