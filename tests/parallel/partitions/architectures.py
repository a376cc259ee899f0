"""Tiny random Hugging Face models with their data, and a comparison of `mh.train` with a plain PyTorch loop.

    assert_trains_like_one_process("llama", mesh="tensor=2")

Importing this module takes seconds, so tests that use it are slow and import it inside the test.
"""

import torch
import tqdm
import transformers
from torch import nn
from torch.utils.data import default_collate

import manyhands as mh
from manyhands.training.sampling.sampler import make_permutation

transformers.logging.disable_progress_bar()  # whose lock would stay in /dev/shm as long as the process
tqdm.tqdm.monitor_interval = 0  # peft's hidden bars would leave a thread behind

NAMES = ("gpt2", "llama", "bert", "t5", "vit", "resnet", "lora")
#: Odd, as GPT-2's is, so that it does not split evenly.
VOCABULARY = 37
CLASSES, LENGTH, SIDE = 3, 8, 16
BATCH_SIZE, STEPS = 16, 3
#: Not Adam, which turns the rounding error of a zero gradient (a key's bias) into a full step.
SGD_OPTIONS = {"lr": 0.05, "momentum": 0.9}
TOLERANCE = 1e-5

_SIZES = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 4}
_NO_DROPOUT = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
_TOKENS = {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}


def _build_gpt2():
    no_dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    config = transformers.GPT2Config(n_embd=32, n_layer=2, n_head=4, n_positions=LENGTH, **_TOKENS, **no_dropout)
    return transformers.GPT2LMHeadModel(config)


def _build_llama():
    config = transformers.LlamaConfig(**_SIZES, **_TOKENS, num_key_value_heads=2, tie_word_embeddings=True)
    return transformers.LlamaForCausalLM(config)


def _build_bert():
    config = transformers.BertConfig(
        **_SIZES, **_NO_DROPOUT, vocab_size=VOCABULARY, max_position_embeddings=LENGTH, num_labels=CLASSES
    )
    return transformers.BertForSequenceClassification(config)


def _build_t5():
    sizes = {"d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 2, "num_heads": 4}
    config = transformers.T5Config(**sizes, vocab_size=VOCABULARY, dropout_rate=0.0, decoder_start_token_id=0)
    return transformers.T5ForConditionalGeneration(config)


def _build_vit():
    config = transformers.ViTConfig(**_SIZES, **_NO_DROPOUT, image_size=SIDE, patch_size=8, num_labels=CLASSES)
    return transformers.ViTForImageClassification(config)


def _build_resnet():
    sizes = {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1]}
    return transformers.ResNetForImageClassification(
        transformers.ResNetConfig(**sizes, layer_type="basic", num_labels=CLASSES)
    )


def _build_lora():
    import peft

    config = peft.LoraConfig(task_type="CAUSAL_LM", r=4, target_modules=["q_proj", "v_proj", "down_proj"])
    return peft.get_peft_model(_build_llama(), config)


def build_model(name):
    """Build a model of `NAMES`, always with the same weights. ``lora`` is Llama with adapters.

    All weights get noise, since zero biases, zero adapters and uniform attention would hide mistakes.
    """
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        torch.manual_seed(0)
        model = globals()[f"_build_{name}"]()
        for p in model.parameters():
            p.add_(torch.randn_like(p), alpha=0.1)
    return model


def make_samples(name, count=BATCH_SIZE * STEPS):
    """Return samples as a tokenizer or image processor would. Texts are padded, and padding has the label −100."""
    generator = torch.Generator().manual_seed(1)

    def draw_text():
        mask = torch.arange(LENGTH) < torch.randint(3, LENGTH + 1, (), generator=generator)
        return torch.randint(3, VOCABULARY, (LENGTH,), generator=generator) * mask, mask

    def draw_sample():
        label = torch.randint(CLASSES, (), generator=generator)
        if name in ("vit", "resnet"):
            return {"pixel_values": torch.randn(3, SIDE, SIDE, generator=generator), "labels": label}
        tokens, mask = draw_text()
        if name != "bert":
            target, is_kept = (x[:-2] for x in draw_text()) if name == "t5" else (tokens, mask)
            label = target.masked_fill(~is_kept, -100)
        return {"input_ids": tokens, "attention_mask": mask.long(), "labels": label}

    return [draw_sample() for _ in range(count)]


def list_batches(name):
    """Return the batches of `make_task`, in the order of training."""
    samples = make_samples(name)
    order = make_permutation(len(samples), seed=0, epoch=0)
    return [default_collate([samples[i] for i in batch]) for batch in order.split(BATCH_SIZE)]


def make_task(name, **changes):
    """Return the task that `train_in_one_process` trains."""
    optimizer = f"sgd({', '.join(f'{key}={value}' for key, value in SGD_OPTIONS.items())})"
    options = {"model": build_model(name), "data": make_samples(name), "loss": None, "optimizer": optimizer}
    return mh.Task(**options | {"batch_size": BATCH_SIZE, "steps": STEPS} | changes)


def train_in_one_process(name, parts=1):
    """Train with a plain PyTorch loop, and return the model.

    A model with BatchNorm sees each batch in equal ``parts``, as workers and micro-batches do.
    """
    model = build_model(name).train()
    parts = parts if any(isinstance(m, nn.BatchNorm2d) for m in model.modules()) else 1
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], **SGD_OPTIONS)
    for batch in list_batches(name):
        optimizer.zero_grad()
        loss = sum(model(**{key: x.chunk(parts)[k] for key, x in batch.items()}).loss for k in range(parts)) / parts
        loss.backward()
        optimizer.step()
    return model


def assert_trains_like_one_process(name, **plan):
    """Assert that `mh.train` under ``mh.Plan(**plan)``, by default on threads, gives a plain loop's weights.

    Return its result. Running statistics are compared only without data parallelism, which averages them.
    """
    result = mh.train(make_task(name), mh.Plan(**{"transport": "threads", "threads": 1} | plan), progress=False)
    replicas = result.plan.mesh["data"]
    expected = train_in_one_process(name, parts=replicas * result.plan.micro_batches)
    found = result.model.state_dict()
    assert list(found) == list(expected.state_dict())
    compared = expected.state_dict() if replicas == 1 else dict(expected.named_parameters(remove_duplicate=False))
    torch.testing.assert_close({key: found[key] for key in compared}, compared, rtol=0, atol=TOLERANCE)
    return result
