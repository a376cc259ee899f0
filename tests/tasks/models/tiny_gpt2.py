"""A GPT-2 of characters with random weights, for commands that would download a language model."""

import tokenizers
import torch
import transformers

ALPHABET = "?abcdefghijklmnopqrstuvwxyz "


def save_tiny_gpt2(folder):
    transformers.logging.disable_progress_bar()  # whose lock would stay in /dev/shm
    characters = tokenizers.Tokenizer(tokenizers.models.BPE({c: i for i, c in enumerate(ALPHABET)}, [], unk_token="?"))
    transformers.PreTrainedTokenizerFast(tokenizer_object=characters).save_pretrained(folder)
    sizes = {"n_embd": 16, "n_layer": 2, "n_head": 2, "n_positions": 64, "vocab_size": len(ALPHABET)}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    model.save_pretrained(folder)
