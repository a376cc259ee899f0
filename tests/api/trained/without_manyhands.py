"""Compute answers from exported folders with transformers alone: one JSON request and one reply for each line."""

import json
import sys

sys.modules["manyhands"] = None  # importing it fails

if __name__ == "__main__":
    import torch
    import transformers

    transformers.logging.disable_progress_bar()  # a bar's semaphore would outlive the test that asks first
    for request in sys.stdin:
        task, folder, samples = json.loads(request)
        pipeline = transformers.pipeline(task, folder)
        if task == "text-generation":
            total, count, texts = 0.0, 0, []
            for sample in samples:
                prompt = pipeline.tokenizer.encode(sample["prompt"])
                tokens = [
                    *pipeline.tokenizer.encode(sample["prompt"] + sample["completion"]),
                    pipeline.tokenizer.eos_token_id,
                ]
                labels = [-100] * len(prompt) + tokens[len(prompt) :]
                total += pipeline.model(torch.tensor([tokens]), labels=torch.tensor([labels])).loss.item() * (
                    len(tokens) - len(prompt)
                )
                count += len(tokens) - len(prompt)
                (output,) = pipeline(sample["prompt"], do_sample=False, max_new_tokens=4, return_tensors=True)
                texts.append(pipeline.tokenizer.decode(output["generated_token_ids"], skip_special_tokens=True))
            reply = [total / count, texts]
        else:
            reply = [outputs[0] for outputs in pipeline(samples, top_k=1)]
        sys.stdout.write(json.dumps(reply) + "\n")
        sys.stdout.flush()
