"""Transformers fine-tunes Whisper tiny on clips with a tone for each letter, 2 at a time. It downloads 150 MB once."""

import _application as app
import numpy as np
import torch
from _data import draw_sentence
from torch.nn.utils.rnn import pad_sequence
from transformers import Seq2SeqTrainer, Seq2SeqTrainingArguments, WhisperForConditionalGeneration, WhisperProcessor

NAME, RATE = "openai/whisper-tiny", 16_000


def draw_clip(processor: WhisperProcessor) -> dict[str, torch.Tensor]:
    text, _ = draw_sentence(2)
    pitches = np.repeat([200 + 90 * (ord(x) % 32) for x in text], np.random.randint(800, 1400, len(text)))
    sound = 0.3 * np.sin(2 * np.pi * pitches.cumsum() / RATE) + np.random.normal(0, 0.01, len(pitches))
    features = processor.feature_extractor(sound, sampling_rate=RATE, return_tensors="pt").input_features[0]
    tokens = processor.tokenizer(text).input_ids[1:]  # the model adds the first one itself
    return {"input_features": features, "labels": torch.tensor(tokens)}


def collate(clips: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    return {
        "input_features": torch.stack([clip["input_features"] for clip in clips]),
        "labels": pad_sequence([clip["labels"] for clip in clips], batch_first=True, padding_value=-100),
    }


def train(length: float) -> float:
    epochs, size = app.scale(length, 1, 60)
    processor = WhisperProcessor.from_pretrained(NAME, language="english", task="transcribe")
    trainer = Seq2SeqTrainer(
        model=WhisperForConditionalGeneration.from_pretrained(NAME),
        args=Seq2SeqTrainingArguments(
            num_train_epochs=epochs, per_device_train_batch_size=2, learning_rate=1e-5, use_cpu=True, report_to="none"
        ),
        train_dataset=[draw_clip(processor) for _ in range(size)],
        data_collator=collate,
    )
    with app.time_training():
        return trainer.train().training_loss


if __name__ == "__main__":
    app.run(train)
