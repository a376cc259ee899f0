"""What the workers of test_transformers.py run. Only they import this file, and with it transformers."""

import contextlib
from pathlib import Path

import pytest
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.integrations import transformers as ours
from tests.scripts.user_loop.running import NoWorker, unexpected, warnings_logged, weights

transformers.logging.disable_progress_bar()  # whose lock would stay in /dev/shm as long as the worker

SIZES = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}


def build_model(kind, dropout=0.0):
    torch.manual_seed(1)
    if kind == "classifier":
        config = transformers.BertConfig(**SIZES, hidden_dropout_prob=dropout, attention_probs_dropout_prob=0.0)
        return transformers.BertForSequenceClassification(config)
    if kind == "seq2seq":
        sizes = {"vocab_size": 20, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
        config = transformers.T5Config(**sizes, dropout_rate=0.0, decoder_start_token_id=0)
        return transformers.T5ForConditionalGeneration(config)
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, tie_word_embeddings=True, pad_token_id=0))


def samples(kind, n):
    generator = torch.Generator().manual_seed(n)
    texts = [torch.randint(3, 20, (2 + i * 3 % 7,), generator=generator) for i in range(n)]
    return [{"input_ids": text, "labels": text[0] % 2 if kind == "classifier" else text} for text in texts]


def collate(rows):
    tokens, labels = nn.utils.rnn.pad_sequence([r["input_ids"] for r in rows], True), [r["labels"] for r in rows]
    labels = nn.utils.rnn.pad_sequence(labels, True, -100) if labels[0].dim() else torch.stack(labels)
    return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": labels}


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def summed_loss(outputs, labels, num_items_in_batch):
    return nn.functional.cross_entropy(outputs.logits, labels, reduction="sum")


def trainer_of(folder, kind="causal", *, stock=False, dropout=0.0, stream=False, sums=False, **arguments):
    """An epoch has five batches, of which the last has a single sample, and two updates."""
    prefix, data = "Seq2Seq" if kind == "seq2seq" else "", Stream if stream else list
    defaults = {
        "per_device_train_batch_size": 5,
        "per_device_eval_batch_size": 3,
        "gradient_accumulation_steps": 3,
        "num_train_epochs": 3,
        "learning_rate": 0.01,
        "adam_epsilon": 1e-3,  # or Adam magnifies the rounding of gradients near zero
        "max_grad_norm": 0.2,
        "logging_steps": 2,
        "eval_strategy": "steps",
        "eval_steps": 3,
        "save_steps": 3,
        "include_num_input_tokens_seen": "non_padding",
        "disable_tqdm": True,
        "dataloader_pin_memory": False,
        "use_cpu": True,
    }
    return getattr(transformers if stock else ours, f"{prefix}Trainer")(
        build_model(kind, dropout),
        getattr(transformers, f"{prefix}TrainingArguments")(folder, **defaults | arguments),
        data_collator=collate,
        train_dataset=data(samples(kind, 21)),
        eval_dataset=data(samples(kind, 10)),
        compute_loss_func=summed_loss if sums else None,
        compute_metrics=lambda result: {"mean": float(result.predictions.mean())},
        preprocess_logits_for_metrics=None if prefix else lambda logits, labels: logits.amax(-1),
    )


def train(plan, folder, kind="causal", resume=None, times=1, **options):
    with mh.join(**plan) if plan else contextlib.nullcontext():
        trainer = trainer_of(folder, kind, stock=plan is None, **options)
        for _ in range(times):
            trainer.train(resume)
        varying = ("time", "second", "flos")  # the operations depend on the padding
        history = trainer.state.log_history
        return {
            "weights": weights(trainer.model),
            "predictions": torch.tensor(trainer.predict(samples(kind, 7)).predictions),
            "log": [{name: float(x) for name, x in row.items() if not name.endswith(varying)} for row in history],
        }


def train_without_warnings(plan, folder, **options):
    with warnings_logged() as messages:
        result = train(plan, folder, **options)
    assert not unexpected(messages), messages
    return result


def saved(plan, folder, kind="causal"):
    """What the stock Trainer makes of the model in ``folder``."""
    trainer = trainer_of(folder, kind, stock=True)
    trainer.model.load_state_dict(type(trainer.model).from_pretrained(folder).state_dict())
    return {"weights": weights(trainer.model), "eval_loss": trainer.evaluate()["eval_loss"]}


def train_in_own_folder(plan, folder):
    trainer = trainer_of(f"{folder}/{mh.join().rank}", save_total_limit=1)
    trainer.train()
    trainer.save_state()
    if trainer.is_world_process_zero():
        trainer.save_model()


def refusal(plan, **options):
    with mh.join(**plan), pytest.raises(BadInput) as caught:
        train({}, **options)
    return str(caught.value)


def stop_alone(plan, folder):
    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = state.is_world_process_zero

    trainer = trainer_of(folder)
    trainer.add_callback(Stop)
    trainer.train()


def own_loop(plan, folder):
    worker = NoWorker() if plan is None else mh.join(**plan)
    model, loader = build_model("causal"), DataLoader(samples("causal", 21), 5, collate_fn=collate)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for _ in range(2):
        for batch in loader:
            model.train()(**batch).loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.2)
            optimizer.step()
            optimizer.zero_grad()
        text = model.eval().generate(
            torch.tensor([[3, 4, 5]]), max_new_tokens=4, output_logits=True, return_dict_in_generate=True
        )
    if worker.is_main:
        model.save_pretrained(Path(folder))
    return {"weights": weights(model), "tokens": text.sequences, "logits": torch.stack(text.logits)}
