"""Forwards of torch's transformer containers that torch.fx can trace, so that a pipeline can split between layers.

The original forwards look at values before they call the first layer (is this mask causal? may tensors be nested?),
which torch.fx cannot trace. These make the same calls without that: a mask is used as it is given. *Guarantee*: equal
up to rounding, bit for bit without masks. The one exception is an encoder that is evaluated with a padding mask: torch
fills padded positions with zeros, and a stage keeps what the layers compute there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import nn


def encoder_forward(
    m: nn.TransformerEncoder, src: Any, mask: Any = None, src_key_padding_mask: Any = None, is_causal: Any = None
) -> Any:
    """Run `nn.TransformerEncoder.forward` without its checks of tensor values."""
    for layer in m.layers:
        src = layer(src, src_mask=mask, src_key_padding_mask=src_key_padding_mask, is_causal=bool(is_causal))
    return src if m.norm is None else m.norm(src)


def decoder_forward(
    m: nn.TransformerDecoder,
    tgt: Any,
    memory: Any,
    tgt_mask: Any = None,
    memory_mask: Any = None,
    tgt_key_padding_mask: Any = None,
    memory_key_padding_mask: Any = None,
    tgt_is_causal: Any = None,
    memory_is_causal: bool = False,
) -> Any:
    """Run `nn.TransformerDecoder.forward` without its checks of tensor values."""
    for layer in m.layers:
        tgt = layer(
            tgt,
            memory,
            tgt_mask=tgt_mask,
            memory_mask=memory_mask,
            tgt_key_padding_mask=tgt_key_padding_mask,
            memory_key_padding_mask=memory_key_padding_mask,
            tgt_is_causal=bool(tgt_is_causal),
            memory_is_causal=memory_is_causal,
        )
    return tgt if m.norm is None else m.norm(tgt)


def transformer_forward(
    m: nn.Transformer,
    src: Any,
    tgt: Any,
    src_mask: Any = None,
    tgt_mask: Any = None,
    memory_mask: Any = None,
    src_key_padding_mask: Any = None,
    tgt_key_padding_mask: Any = None,
    memory_key_padding_mask: Any = None,
    src_is_causal: Any = None,
    tgt_is_causal: Any = None,
    memory_is_causal: bool = False,
) -> Any:
    """Run `nn.Transformer.forward` without its checks of tensor values."""
    memory = m.encoder(src, mask=src_mask, src_key_padding_mask=src_key_padding_mask, is_causal=src_is_causal)
    return m.decoder(
        tgt,
        memory,
        tgt_mask=tgt_mask,
        memory_mask=memory_mask,
        tgt_key_padding_mask=tgt_key_padding_mask,
        memory_key_padding_mask=memory_key_padding_mask,
        tgt_is_causal=tgt_is_causal,
        memory_is_causal=memory_is_causal,
    )


#: By exact type, because a subclass may have its own forward.
TRACEABLE_FORWARDS: Mapping[type[nn.Module], Callable[..., Any]] = {
    nn.TransformerEncoder: encoder_forward,
    nn.TransformerDecoder: decoder_forward,
    nn.Transformer: transformer_forward,
}
