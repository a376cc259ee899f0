"""sentence-transformers fine-tunes MiniLM on pairs of texts of varying lengths. The first run downloads 90 MB."""

import tempfile

from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

from .data import draw_product, draw_review


def make_pairs(count):
    """Draw pairs of opposite reviews of one product."""
    products = [draw_product() for _ in range(count)]
    return Dataset.from_list([{"anchor": draw_review(x, 0), "positive": draw_review(x, 1)} for x in products])


def train(run):
    epochs, train_size, val_size = run.scale_length(2, 80, 16)
    model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
    with tempfile.TemporaryDirectory() as folder:
        trainer = SentenceTransformerTrainer(
            model=model,
            args=SentenceTransformerTrainingArguments(
                folder, num_train_epochs=epochs, eval_strategy="epoch", use_cpu=True
            ),
            train_dataset=make_pairs(train_size),
            eval_dataset=make_pairs(val_size),
            loss=MultipleNegativesRankingLoss(model),
        )
        run.start()
        loss = trainer.train().training_loss
    *_, evaluated, _ = trainer.state.log_history
    return {"loss": loss, "validation loss": evaluated["eval_loss"]}
