"""Operations, traffic and activations of a transformer under tensor, pipeline and data parallelism, in closed form.

    operations a step    72·B·s·l·h²·(1 + s/(6h) + V/(12·l·h));  96 and V/(16·l·h) if every layer is recomputed
    activations a layer  s·b·h·(10 + 24/t + 5as/(ht)) bytes; sequence parallel (34 + 5as/h)/t; attention recomputed 34/t
    tensor traffic       4 all-reduces of b·s·h per layer and micro-batch (6 if the layer is recomputed)

Operations: D. Narayanan et al. 2021, "Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-
LM", SC, arXiv:2104.04473, section 5.1 and appendix. Activations: V. Korthikanti et al. 2022, "Reducing Activation
Recomputation in Large Transformer Models", arXiv:2205.05198, equations 1 to 6. Numbers take two bytes, dropout masks
one.
"""

from dataclasses import dataclass
from typing import Literal

from manyhands._internal.registry import Reference

#: What is recomputed in backward: nothing, attention's core, or whole layers.
Recompute = Literal["none", "attention", "full"]


@dataclass(frozen=True)
class TransformerShape:
    """The sizes of a transformer: l layers of width h with a heads, sequences of s tokens, a vocabulary of V."""

    layers: int
    width: int
    heads: int
    length: int = 2048
    vocabulary: int = 51200


def flops_per_step(model: TransformerShape, sequences: int, *, recompute: Recompute = "none") -> float:
    """Count the operations of all devices in one step of ``sequences``; a multiplication and an addition count as two.

    A layer's forward takes 24·s·h²·(1 + s/(6h)) per sequence, backward twice that, recomputing it once more; the logits
    take 6·s·h·V. ``attention`` recomputes 4·s²·h of a layer.
    """
    layer = 24 * model.length * model.width**2 * (1 + model.length / (6 * model.width))
    recomputed = {"none": 0.0, "attention": 4.0 * model.length**2 * model.width, "full": layer}[recompute]
    logits = 6 * model.length * model.width * model.vocabulary
    return sequences * (model.layers * (3 * layer + recomputed) + logits)


def activation_B_per_layer(
    model: TransformerShape,
    micro_batch: int,
    tensor: int = 1,
    *,
    recompute: Recompute = "none",
    sequence_parallel: bool = False,
) -> float:
    """Return the activation bytes that one transformer layer saves per tensor-parallel device and micro-batch."""
    sbh = model.length * micro_batch * model.width
    if recompute == "full":
        return 2.0 * sbh / (tensor if sequence_parallel else 1)  # a layer's input
    scores = 0.0 if recompute == "attention" else 5 * model.heads * model.length / model.width
    replicated, divided = (0.0, 34.0) if sequence_parallel else (10.0, 24.0)
    return sbh * (replicated + (divided + scores) / tensor)


def activation_B(
    model: TransformerShape,
    micro_batch: int,
    tensor: int = 1,
    pipeline: int = 1,
    *,
    chunks: int = 1,
    recompute: Recompute = "none",
    sequence_parallel: bool = False,
) -> float:
    """Return the activation bytes on a device of the first of p pipeline stages, which holds p micro-batches for 1/p of
    the layers.

    Interleaving adds (p−1)/(p·v) of that. Embedding and logits, about one percent, are left out.
    """
    layer = activation_B_per_layer(model, micro_batch, tensor, recompute=recompute, sequence_parallel=sequence_parallel)
    interleaving = 1 + (pipeline - 1) / (pipeline * chunks) if chunks > 1 else 1.0
    return layer * model.layers * interleaving


def tensor_traffic_B(model: TransformerShape, micro_batch: int, *, recompute: Recompute = "none") -> float:
    """Return the bytes that one tensor-parallel layer all-reduces per micro-batch. Sequence parallelism sends the same
    amount, as reduce-scatters and all-gathers.
    """
    return (6 if recompute == "full" else 4) * 2.0 * micro_batch * model.length * model.width


vars(flops_per_step)["paper"] = Reference(
    "D. Narayanan et al.",
    "Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM",
    2021,
    "SC, arXiv:2104.04473",
    survey="V",
)
