"""Tiny models of transformers, timm and torchvision, each with a function that draws a batch and returns its loss."""

import functools

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

WORDS, CLASSES = 96, 5
ENCODER = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4, "intermediate_size": 48}
TOKENS = {"vocab_size": WORDS, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = {**ENCODER, "num_key_value_heads": 2, "head_dim": 8}
GPT = {"n_embd": 32, "n_layer": 2, "n_head": 4}
T5 = {"d_model": 32, "d_kv": 8, "d_ff": 48, "num_layers": 1, "num_heads": 4, "decoder_start_token_id": 0}
BART = {"d_model": 32, "decoder_start_token_id": 1} | {
    f"{side}_{name}": value
    for side in ("encoder", "decoder")
    for name, value in {"layers": 1, "attention_heads": 4, "ffn_dim": 48}.items()
}
AUDIO = {**ENCODER, "conv_dim": (32, 32), "conv_stride": (5, 2), "conv_kernel": (10, 3), "num_conv_pos_embeddings": 8}
PATCHES = {**ENCODER, "image_size": 32, "patch_size": 8}
STAGES = {"hidden_sizes": [32, 64], "depths": [1, 1]}
TRANSFORMERS = {
    "MaskedLM": {
        **dict.fromkeys(["bert", "roberta", "electra", "albert", "deberta-v2", "mpnet", "roformer"], ENCODER),
        "distilbert": {"dim": 32, "n_layers": 2, "n_heads": 4, "hidden_dim": 48},
        "modernbert": {**ENCODER, "cls_token_id": 1, "sep_token_id": 2},
        "convbert": {**ENCODER, "embedding_size": 32},
    },
    "CausalLM": {
        **dict.fromkeys(["llama", "mistral", "qwen2", "qwen3", "gemma", "gemma2", "phi3", "olmo2"], DECODER),
        **dict.fromkeys(["gpt_neox", "phi"], ENCODER),
        "gpt2": GPT,
        "gptj": {**GPT, "rotary_dim": 4},
        "bloom": {"hidden_size": 32, "n_layer": 2, "n_head": 4},
        "opt": {**ENCODER, "ffn_dim": 48, "word_embed_proj_dim": 32},
        "falcon": ENCODER,
        "mixtral": {**DECODER, "num_local_experts": 4},
        "mamba": {"hidden_size": 32, "num_hidden_layers": 1, "state_size": 4},
    },
    "Seq2SeqLM": {"t5": T5, "bart": BART, "pegasus": BART},
    "CTC": dict.fromkeys(["wav2vec2", "hubert", "wavlm"], AUDIO),
    "ImageClassification": {
        **dict.fromkeys(["vit", "beit", "dinov2"], PATCHES),
        "swin": {"image_size": 32, "embed_dim": 16, "depths": [2, 1], "num_heads": [2, 2], "window_size": 4},
        "convnextv2": {**STAGES, "num_stages": 2},
    },
}
VIT = {"img_size": 32, "patch_size": 8, "embed_dim": 32, "depth": 2, "num_heads": 2}
TIMM = {
    **{f"test_{name}": {} for name in ("resnet", "efficientnet", "efficientnet_gn", "byobnet", "convnext", "nfnet")},
    "test_mambaout": {},
    "vit_tiny_patch16_224": VIT,
    "eva02_tiny_patch14_224": VIT,
    "cait_xxs24_224": VIT,
    "xcit_nano_12_p8_224": VIT,
    "poolformer_s12": {},
}


def build_mobilenet_v3(models):
    block = functools.partial(models.mobilenetv3.InvertedResidualConfig, dilation=1, width_mult=1)
    blocks = [block(16, 3, 32, 16, True, "RE", 1), block(16, 5, 48, 24, True, "HS", 2)]
    return models.MobileNetV3(blocks, 32, CLASSES)


def build_efficientnet(models):
    kinds = models.efficientnet
    blocks = [kinds.FusedMBConvConfig(2, 3, 1, 32, 32, 1), kinds.MBConvConfig(2, 3, 2, 32, 32, 2)]
    return models.EfficientNet(blocks, 0.2, num_classes=CLASSES)


def build_resnet(models):
    model = models.ResNet(models.resnet.BasicBlock, [1, 1, 1, 1])
    model.layer3, model.layer4, model.fc = nn.Identity(), nn.Identity(), nn.Linear(128, CLASSES)
    return model


def build_vgg(models):
    features = models.vgg.make_layers([32, 32, "M", 64, "M"])
    return nn.Sequential(features, nn.AdaptiveAvgPool2d(2), nn.Flatten(), nn.Linear(256, CLASSES))


TORCHVISION = {
    "resnet": build_resnet,
    "vgg": build_vgg,
    "mobilenet_v3": build_mobilenet_v3,
    "efficientnet": build_efficientnet,
    "mobilenet_v2": lambda m: m.MobileNetV2(CLASSES, 0.5, [[1, 16, 1, 2], [4, 24, 2, 2]]),
    "densenet": lambda m: m.DenseNet(16, (2, 2), 32, num_classes=CLASSES),
    "shufflenet": lambda m: m.ShuffleNetV2([2, 1, 1], [8, 16, 32, 32, 32], CLASSES),
    "squeezenet": lambda m: m.SqueezeNet("1_1", CLASSES),
    "regnet": lambda m: m.RegNet(m.regnet.BlockParams([1, 1], [16, 32], [8, 8], [1, 1], [2, 2], 0.25), CLASSES),
    "convnext": lambda m: m.ConvNeXt([m.convnext.CNBlockConfig(16, 32, 1), m.convnext.CNBlockConfig(32, None, 1)]),
    "swin": lambda m: m.SwinTransformer([4, 4], 16, [2, 1], [2, 2], [4, 4], num_classes=CLASSES),
    "vit": lambda m: m.VisionTransformer(32, 8, 2, 2, 32, 48, num_classes=CLASSES),
}


def draw_images(rows, side):
    return torch.randn(rows, 3, side, side), torch.randint(CLASSES, (rows,))


def draw_mask(rows, length, padding):
    mask = torch.arange(length) < torch.randint(4, length, (rows, 1))
    return {"right": mask, "left": mask.flip(1), "none": torch.ones_like(mask)}[padding]


def build_transformer(head, kind, checkpoints):
    transformers = pytest.importorskip("transformers")
    options = {"num_labels": CLASSES} if head == "ImageClassification" else TOKENS
    config = transformers.AutoConfig.for_model(kind, **TRANSFORMERS[head][kind], **options)
    model = getattr(transformers, f"AutoModelFor{head}").from_config(config)
    if checkpoints and model.supports_gradient_checkpointing:
        model.gradient_checkpointing_enable({"use_reentrant": False})
    elif checkpoints:
        checkpoint_children(model.base_model)

    def compute(rows, length, padding="right", **options):
        if head == "ImageClassification":
            images, labels = draw_images(rows, 32)
            output = model(images, labels=labels, **options)
        elif head == "CTC":
            sound, labels = torch.randn(rows, 50 * length), torch.randint(1, WORDS, (rows, length // 3))
            mask = draw_mask(rows, length, padding).repeat_interleave(50, 1).long() if options else None
            output = model(sound, mask, labels=labels, **options)
        else:
            mask = draw_mask(rows, length, padding)
            tokens = torch.randint(3, WORDS, mask.shape) * mask
            output = model(tokens, attention_mask=mask.long(), labels=tokens.masked_fill(~mask, -100), **options)
        return output.loss, output.get("hidden_states") or output.get("encoder_hidden_states") or output.logits

    return model, compute


def checkpoint_children(model):
    for child in model.children():
        if sum(1 for _ in child.parameters()) > 2:
            child.forward = functools.partial(checkpoint, child.forward, use_reentrant=False)


def classify(model, has_fixed_side, rows, length, padding=None, **options):
    images, labels = draw_images(rows, 32 if has_fixed_side else 24 + 4 * (length // 2))
    logits = model(images)
    return F.cross_entropy(logits, labels), logits


def build_timm(name, checkpoints):
    model = pytest.importorskip("timm").create_model(name, num_classes=CLASSES, **TIMM[name])
    model.set_grad_checkpointing(checkpoints)
    return model, functools.partial(classify, model, "img_size" in TIMM[name])


def build_torchvision(name, checkpoints):
    model = TORCHVISION[name](pytest.importorskip("torchvision").models)
    if checkpoints:
        checkpoint_children(model)
    return model, functools.partial(classify, model, name == "vit")


#: Each takes whether to use activation checkpointing. It returns a model, and ``compute(rows, length)``.
ARCHITECTURES = {
    **{
        f"transformers {kind}": functools.partial(build_transformer, head, kind)
        for head, kinds in TRANSFORMERS.items()
        for kind in kinds
    },
    **{f"timm {name}": functools.partial(build_timm, name) for name in TIMM},
    **{f"torchvision {name}": functools.partial(build_torchvision, name) for name in TORCHVISION},
}
