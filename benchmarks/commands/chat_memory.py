"""The peak memory of LoRA on SmolLM2-135M with chats of 1,024 tokens: `manyhands train` against Trainer with PEFT.

Each candidate is a new process that takes one step in float32, with adapters of rank 8 on all linear layers. Ours also
evaluate. The figure is the peak resident set. The rival needs 13 GB; the model is a download of 270 MB.

    python -m benchmarks.commands.chat_memory [--quick] [--json FILE]
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.harness.reporting import Report, arguments, print_table
from benchmarks.scripts.fine_tunings.common import read_plays

CHECKPOINT = "HuggingFaceTB/SmolLM2-135M-Instruct"
BATCH, TOKENS = 4, 1024
OURS = {
    "manyhands train --engine native": ["--engine", "native"],
    "the same with --recompute": ["--engine", "native", "--recompute"],
}


def train_with_trainer(path: Path, tokens: int) -> None:
    """Take one step as PEFT's documentation does."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

    tokenizer = AutoTokenizer.from_pretrained(CHECKPOINT)
    chats = [json.loads(line)["messages"] for line in path.read_text(encoding="utf-8").splitlines()]
    rows = [tokenizer(tokenizer.apply_chat_template(chat, tokenize=False)).input_ids[:tokens] for chat in chats]
    lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(CHECKPOINT, dtype=torch.float32), lora)
    arguments = TrainingArguments(
        str(path.parent), max_steps=1, per_device_train_batch_size=BATCH, save_strategy="no", use_cpu=True
    )
    Trainer(model, arguments, train_dataset=[{"input_ids": row, "labels": row} for row in rows]).train()


def measure_peak_B(words: list[str]) -> int:
    """Run this Python with some arguments, and return the peak of its largest process."""
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen([sys.executable, *words], stdout=log, stderr=log)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            log.seek(0)
            sys.exit(log.read().decode(errors="replace"))
    return usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def main() -> None:
    """Run the benchmark."""
    options = arguments(__doc__)
    report = Report("chat_memory")
    tokens, plays = 64 if options.quick else TOKENS, read_plays()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "chats.jsonl")
        texts = [plays[5000 * n :][:4500] for n in range(BATCH + 1)]
        chats = [[{"role": "user", "content": x[:40]}, {"role": "assistant", "content": x[40:]}] for x in texts]
        path.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats), encoding="utf-8")
        train = ["-m", "manyhands", "train", "--model", f"hf:{CHECKPOINT}", "--lora", "8", "--steps", "1"]
        train += ["--data", f"file({str(path)!r}, length={tokens})", "--batch-size", str(BATCH)]
        commands = {"Trainer with PEFT": ["-m", "benchmarks.commands.chat_memory", "--rival", str(path), str(tokens)]}
        commands |= {name: [*train, *words] for name, words in OURS.items()}
        peaks_B = {name: measure_peak_B(words) for name, words in commands.items()}
    rival_B = peaks_B["Trainer with PEFT"]
    lines = [[name, f"{peak_B / 1e9:.2f} GB", f"{peak_B / rival_B:.0%}"] for name, peak_B in peaks_B.items()]
    print_table([["candidate", "peak", "of the Trainer's"], *lines])
    for name, peak_B in peaks_B.items():
        report.record(name, {"peak_B": peak_B})
    report.finish(options.json)


if __name__ == "__main__":
    train_with_trainer(Path(sys.argv[2]), int(sys.argv[3])) if sys.argv[1:2] == ["--rival"] else main()
