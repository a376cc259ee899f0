"""TRL fine-tunes SmolLM2 with its defaults: all weights, bfloat16 autocast and checkpoints. It downloads 270 MB."""

import _application as app
from _data import draw_sentence
from _second_half import SecondHalf
from datasets import Dataset
from trl import SFTConfig, SFTTrainer


def train(length: float) -> float:
    texts = Dataset.from_dict({"text": [draw_sentence(2)[0] for _ in range(512)]})
    config = SFTConfig(max_steps=max(round(20 * length), 1), use_cpu=True, report_to="none", save_strategy="no")
    trainer = SFTTrainer("HuggingFaceTB/SmolLM2-135M", config, train_dataset=texts)
    trainer.add_callback(SecondHalf())
    with app.time_training():
        return trainer.train().training_loss


if __name__ == "__main__":
    app.run(train)
