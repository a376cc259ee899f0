"""sentence-transformers fine-tunes MiniLM on questions and passages, 16 pairs at a time. It downloads 90 MB once."""

import random

import _application as app
from _data import draw_sentence
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss


def draw_pair() -> dict[str, str]:
    passage, _ = draw_sentence(3)
    return {"anchor": f"Is it true that {random.choice(passage[:-1].split(' and '))}?", "positive": passage}


def train(length: float) -> float:
    epochs, size = app.scale(length, 1, 1200, least=16)
    model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
    model.model_card_data.local_files_only = True  # no look-ups for the model's card
    trainer = SentenceTransformerTrainer(
        model=model,
        args=SentenceTransformerTrainingArguments(
            "output", num_train_epochs=epochs, per_device_train_batch_size=16, use_cpu=True, report_to="none"
        ),
        train_dataset=Dataset.from_list([draw_pair() for _ in range(size)]),
        loss=MultipleNegativesRankingLoss(model),
    )
    with app.time_training():
        return trainer.train().training_loss


if __name__ == "__main__":
    app.run(train)
