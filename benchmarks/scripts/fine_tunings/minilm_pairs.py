"""sentence-transformers teaches MiniLM which speech follows which, 8 pairs at a time. It is a download of 90 MB."""

from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

from .common import STEPS, fine_tune, limit_tokens, read_speeches


def train(run):
    model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
    model.max_seq_length = limit_tokens(run, 128)
    speeches = read_speeches(run)[: 16 * STEPS]
    data = Dataset.from_dict({"anchor": speeches[::2], "positive": speeches[1::2]})
    parts = {"model": model, "train_dataset": data, "loss": MultipleNegativesRankingLoss(model)}
    return fine_tune(run, SentenceTransformerTrainer, SentenceTransformerTrainingArguments, {}, **parts)
