"""Small files and published models for the tests of trained models."""

import csv
import json

import numpy as np
import torch
from PIL import Image

import manyhands as mh

SPECIAL = {
    "pad_token": "[PAD]",
    "unk_token": "[UNK]",
    "bos_token": "[BOS]",
    "eos_token": "[EOS]",
    "mask_token": "[MASK]",
}
VOCABULARY = [*SPECIAL.values(), "user", "assistant", *(f"w{i}" for i in range(57))]
CHAT_TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} [EOS] {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
LAYERS = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 24}
TEXT = LAYERS | {
    "vocab_size": 64,
    "max_position_embeddings": 32,
    "pad_token_id": 0,
    "bos_token_id": 2,
    "eos_token_id": 3,
}
ROTARY = TEXT | {"num_key_value_heads": 2, "head_dim": 8, "initializer_range": 0.3}
DECODERS = {
    **dict.fromkeys(("llama", "mistral", "olmo", "qwen3", "gemma", "phi"), ROTARY),
    **dict.fromkeys(("gpt2", "gpt_neox"), TEXT),
    "opt": TEXT | {"ffn_dim": 24, "word_embed_proj_dim": 16},
}
ENCODERS = dict.fromkeys(("bert", "roberta", "electra"), TEXT) | {"distilbert": TEXT | {"hidden_dim": 24}}
VISION = {
    "vit": LAYERS | {"image_size": 16, "patch_size": 4},
    "convnext": {"hidden_sizes": [8, 16], "depths": [1, 1], "num_stages": 2, "image_size": 16},
}
OTHERS = {
    "mixtral": ROTARY | {"num_local_experts": 4, "output_router_logits": True, "router_aux_loss_coef": 2.0},
    "t5": TEXT | {"d_kv": 8, "d_ff": 24, "num_decoder_layers": 2, "decoder_start_token_id": 0},
}


def publish(folder, kind, head=None, **changes):
    """Save a tiny model with its tokenizer or image processor, and return its spec."""
    import tokenizers
    import transformers

    transformers.logging.disable_progress_bar()
    head = head or ("ImageClassification" if kind in VISION else "MaskedLM" if kind in ENCODERS else "CausalLM")
    config = transformers.AutoConfig.for_model(kind, **(DECODERS | ENCODERS | VISION | OTHERS)[kind] | changes)
    torch.manual_seed(0)
    getattr(transformers, f"AutoModelFor{head}").from_config(config).save_pretrained(folder)
    if kind in VISION:
        settings = {
            "size": 16,
            "image_mean": [0.5] * 3,
            "image_std": [0.2] * 3,
            "crop_pct": None if kind == "vit" else 0.875,
        }
        (folder / "preprocessor_config.json").write_text(json.dumps(settings))
    else:
        core = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: i for i, w in enumerate(VOCABULARY)}, "[UNK]"))
        core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
        transformers.PreTrainedTokenizerFast(
            tokenizer_object=core, chat_template=CHAT_TEMPLATE, **SPECIAL
        ).save_pretrained(folder)
    return f"hf:{folder}"


def write_csv(path, header, rows):
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([header, *rows])
    return path


def write_jsonl(path, records):
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def write_photos(folder, count=10):
    generator = np.random.default_rng(0)
    for channel, name in enumerate(("red", "green", "blue")):
        (folder / name).mkdir(parents=True)
        for i in range(count):
            pixels = generator.integers(128, size=(21 + i, 37 - 2 * i, 3), dtype=np.uint8)
            pixels[..., channel] += 100
            Image.fromarray(pixels).save(folder / name / f"{i}.png")
    return folder


TEXTS = [f"w{i % 3} " + " ".join(f"w{5 + (i + j) % 9}" for j in range(1 + i % 4)) for i in range(40)]
LABELS = [("urgent", "calm", "other")[i % 3] for i in range(40)]
PAIRS = [{"prompt": text, "completion": f" w{20 + i % 3}" * (1 + i % 3)} for i, text in enumerate(TEXTS)]


def find_test_rows(result, count):
    """Return which of a file's samples a run was tested on."""
    return np.isin(np.arange(count), mh.data.load(result.task.data).test_places)


def train(out, plan=None, *, resume=False, keep_best=None, **task):
    plan = mh.Plan(**{"transport": "threads", "engine": "eager"} | (plan or {"workers": 1}))
    options = {"resume": resume, "keep_best": keep_best, "checkpoint": "end", "log": "none"} if out else {}
    return mh.train(mh.Task(**task), plan, out=out, progress=False, **options)
