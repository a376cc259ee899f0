"""Fine-tune as each library's own guide does, without manyhands, and print the test result as JSON.

python -m benchmarks.scripts.usual_recipes images|text|lora MODEL DATA OUT
"""

import json
import sys
from pathlib import Path

import torch


def train_images(name: str, data: Path, out: Path) -> float:
    """Train a model of timm for three epochs with AdamW and a cosine schedule; return its accuracy."""
    import timm
    from torchvision.datasets import ImageFolder

    model = timm.create_model(name, pretrained=True, num_classes=len(list((data / "train").iterdir())))
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    train, test = (
        torch.utils.data.DataLoader(ImageFolder(data / part, transform), 32, shuffle=True) for part in ("train", "val")
    )
    optimizer = torch.optim.AdamW(model.parameters(), 5e-4)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * len(train))
    for _ in range(3):
        for images, labels in train:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model.train()(images), labels).backward()
            optimizer.step()
            schedule.step()
        with torch.no_grad():
            correct = sum(int((model.eval()(images).argmax(1) == labels).sum()) for images, labels in test)
    return correct / len(test.dataset)


def train_text(name: str, data: Path, out: Path) -> float:
    """Train a text classifier with the defaults of ``Trainer``; return its accuracy."""
    import transformers

    tokenizer, parts = transformers.AutoTokenizer.from_pretrained(name), json.loads(data.read_text())
    classes = sorted({row["label"] for row in parts[0]})
    train, test = (
        [
            {**tokenizer(row["text"], truncation=True, max_length=128), "labels": classes.index(row["label"])}
            for row in part
        ]
        for part in parts
    )
    trainer = transformers.Trainer(
        transformers.AutoModelForSequenceClassification.from_pretrained(name, num_labels=len(classes)),
        transformers.TrainingArguments(out, eval_strategy="epoch", save_strategy="epoch"),
        train_dataset=train,
        eval_dataset=test,
        processing_class=tokenizer,
        compute_metrics=lambda result: {"accuracy": (result.predictions.argmax(1) == result.label_ids).mean()},
    )
    trainer.train()
    return trainer.state.log_history[-2]["eval_accuracy"]


def train_lora(name: str, data: Path, out: Path) -> float:
    """Train adapters with ``Trainer`` and the settings of our recipe; return the test loss per token."""
    import peft
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.eos_token

    def encode(row: dict[str, str]) -> dict[str, list[int]]:
        start = len(tokenizer.encode(row["prompt"]))
        tokens = tokenizer.encode(row["prompt"] + row["completion"] + tokenizer.eos_token)
        return {"input_ids": tokens, "labels": [-100] * start + tokens[start:]}

    train, test = (list(map(encode, part)) for part in json.loads(data.read_text()))
    config = peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    trainer = transformers.Trainer(
        peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32"), config),
        # In one test batch, the loss is a mean over tokens.
        transformers.TrainingArguments(
            out, learning_rate=5e-4, eval_strategy="epoch", save_strategy="epoch", per_device_eval_batch_size=len(test)
        ),
        transformers.DataCollatorForSeq2Seq(tokenizer),
        train_dataset=train,
        eval_dataset=test,
    )
    trainer.train()
    return trainer.state.log_history[-2]["eval_loss"]


if __name__ == "__main__":
    kind, model_name, *paths = sys.argv[1:]
    torch.manual_seed(0)
    print(
        json.dumps(
            {"images": train_images, "text": train_text, "lora": train_lora}[kind](model_name, *map(Path, paths))
        )
    )
