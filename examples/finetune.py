"""Fine-tune a pretrained language model on a text, sharded over two workers, and save it for `from_pretrained`.

    python finetune.py
    python finetune.py --model HuggingFaceTB/SmolLM2-135M-Instruct --text notes.txt --steps 200

The default text is the part of the Python documentation that every Python has for `help()` (Python Software Foundation,
PSF License).
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import manyhands as mh

CONTEXT = 64  # tokens
TEST_SAMPLES = 16


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on the hub, or a folder")
    parser.add_argument("--text", type=Path, help="a UTF-8 file")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--lr", type=float, default=1e-4)
    parser.add_argument("--out", default="runs/finetuned")
    args = parser.parse_args()

    tokenizer = AutoTokenizer.from_pretrained(args.model)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)

    text = args.text.read_text(encoding="utf-8") if args.text else "\n".join(topics.values())
    windows = torch.tensor(tokenizer(text, verbose=False).input_ids).unfold(0, CONTEXT, CONTEXT)
    if len(windows) <= TEST_SAMPLES:
        parser.error(f"the text needs at least {CONTEXT * (TEST_SAMPLES + 1)} tokens")
    test, train = windows[:TEST_SAMPLES], windows[TEST_SAMPLES:]

    @torch.no_grad()
    def measure_test_loss():
        return model.eval()(input_ids=test, labels=test).loss

    print(f"test loss before {measure_test_loss():.3f}")

    task = mh.Task(
        model=model,
        data=[{"input_ids": window, "labels": window} for window in train],
        loss=None,  # the model computes it from the labels
        optimizer=f"adamw(lr={args.lr})",
        clip=1.0,
        batch_size=8,
        steps=args.steps,
    )
    mh.train(task, mh.Plan(workers=2, shard=3))  # or mh.Plan(mesh="tensor=2"), or mh.Plan(mesh="pipeline=2")

    print(f"test loss after {measure_test_loss():.3f}")  # `model` now has the trained weights
    model.save_pretrained(args.out)
    tokenizer.save_pretrained(args.out)

    prompt = test[:1, :8]
    tokens = model.generate(prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=40, do_sample=True)
    print("sample:", tokenizer.decode(tokens[0]))


if __name__ == "__main__":
    main()
