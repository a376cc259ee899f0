"""A small GPT: a causal transformer over characters, in the pre-norm form of GPT-2.

    embedding   e_t = token[c_t] + position[t]                               V·w + L·w parameters
    block       x ← x + attention(norm(x)),  x ← x + mlp(norm(x))            12w² + 13w each
    head        logits = norm(x) · Wᵀ                                        2w + V·w

V is the number of characters, L the length of windows, and w the width. The head does not share weights with the
embedding, so the two may lie on different pipeline stages.
"""

from collections import OrderedDict

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.tasks.models.architectures.input_shape import check_sample_shape

_INIT_STD = 0.02  # standard deviation of the initial weights, as in GPT-2's published code


class Embedding(nn.Module):
    """Maps ``(n, length)`` characters to ``(n, length, width)``, the sum of a token's and a position's vector."""

    def __init__(self, classes: int, length: int, width: int, dropout: float) -> None:
        super().__init__()
        self.token = nn.Embedding(classes, width)
        self.position = nn.Embedding(length, width)
        self.dropout = nn.Dropout(dropout)

    def forward(self, characters: Tensor) -> Tensor:
        """Return the sum of token and position embeddings, for sequences up to the model's context length."""
        embedded: Tensor = self.dropout(self.token(characters) + self.position.weight[: characters.shape[1]])
        return embedded


class Attention(nn.Module):
    """Causal self-attention on ``(n, length, width)``.

    A head is ``head_width`` adjacent outputs of ``query``, ``key`` and ``value``, and their size determines the
    number of heads. So with layers that have only some of the heads, and those columns of ``out``, this computes their
    share of the sum.
    """

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.head_width = width // heads
        self.dropout = dropout
        self.query = nn.Linear(width, width)
        self.key = nn.Linear(width, width)
        self.value = nn.Linear(width, width)
        self.out = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        """Apply attention, in which position t attends to positions 0 … t."""
        query, key, value = (
            layer(x).unflatten(-1, (-1, self.head_width)).transpose(1, 2)  # (n, heads, length, head_width)
            for layer in (self.query, self.key, self.value)
        )
        dropout = self.dropout if self.training else 0.0
        attended = F.scaled_dot_product_attention(query, key, value, dropout_p=dropout, is_causal=True)
        output: Tensor = self.out(attended.transpose(1, 2).flatten(2))
        return output


class TransformerBlock(nn.Module):
    """Attention, then a perceptron with one hidden layer, four times as wide; each is added to its input."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.attention = Attention(width, heads, dropout)
        self.mlp_norm = nn.LayerNorm(width)
        self.mlp = nn.Sequential(
            OrderedDict(
                up=nn.Linear(width, 4 * width), activation=nn.GELU(approximate="tanh"), down=nn.Linear(4 * width, width)
            )
        )
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor) -> Tensor:
        """Apply the block; the shape ``(n, length, width)`` is unchanged."""
        x = x + self.dropout(self.attention(self.attention_norm(x)))
        output: Tensor = x + self.dropout(self.mlp(self.mlp_norm(x)))
        return output


class ClassesFirst(nn.Module):
    """Transposes logits for losses, ``(n, length, classes)`` to ``(n, classes, length)``, as a view."""

    def forward(self, logits: Tensor) -> Tensor:
        """Swap the last two dims."""
        return logits.transpose(1, 2)


def gpt(
    inputs: tuple[int, ...],
    classes: int,
    *,
    layers: int = 4,
    width: int = 128,
    heads: int = 4,
    dropout: float = 0.0,
) -> nn.Sequential:
    """Build a small GPT, ``(n, length) → (n, classes, length)``, that predicts the next character at each position.

    It has 818,176 parameters for windows of 64 out of 65 characters (Tiny Shakespeare); ``gpt(width=256)`` has
    3,209,216. ``dropout`` applies, as in GPT-2, to the embedding, to attention weights and to each block's additions.

    Returns a plain `nn.Sequential` of ``embedding``, ``block1`` …, ``norm``, ``head`` and ``classes_first``. They pass
    on one tensor, so it can be split between any two of them. The linear layers of a block are ``attention.query``,
    ``key``, ``value``, ``out`` and ``mlp.up``, ``down``.
    """
    shape = check_sample_shape("gpt", inputs)
    if len(shape) != 1:
        raise BadInput(
            f"model gpt: inputs={shape} does not fit; it takes windows of characters, such as data=tinyshakespeare or "
            "data=markov, which needs no file."
        )
    check_integer("model gpt: classes", classes)
    check_integer("model gpt: layers", layers)
    if check_integer("model gpt: width", width) % check_integer("model gpt: heads", heads):
        raise BadInput(
            f"model gpt: width={width}, heads={heads}; width must be a multiple of heads, e.g. width={heads * 32}."
        )
    if type(dropout) not in (int, float) or not 0 <= dropout < 1:
        raise BadInput(f"model gpt: dropout={dropout!r}; it must be a number from 0 to below 1.")
    chain: dict[str, nn.Module] = {"embedding": Embedding(classes, shape[0], width, dropout)}
    chain |= {f"block{i}": TransformerBlock(width, heads, dropout) for i in range(1, layers + 1)}
    chain |= {"norm": nn.LayerNorm(width), "head": nn.Linear(width, classes, bias=False)}
    chain["classes_first"] = ClassesFirst()
    model = nn.Sequential(OrderedDict(chain))
    _init_weights_(model, layers)
    return model


vars(gpt)["data"] = "markov"  # a data set that suits it
vars(gpt)["paper"] = Reference(
    "A. Radford, J. Wu, R. Child, D. Luan, D. Amodei, I. Sutskever",
    "Language models are unsupervised multitask learners",
    2019,
    "OpenAI",
)


@torch.no_grad()
def _init_weights_(model: nn.Module, layers: int) -> None:
    """Initialize as GPT-2 does: zero biases and normal weights, smaller in layers that add to the residual stream."""
    for name, module in model.named_modules():
        if isinstance(module, nn.Linear | nn.Embedding):
            adds_to_residual = name.endswith(("attention.out", "mlp.down"))
            module.weight.normal_(std=_INIT_STD / (2 * layers) ** 0.5 if adds_to_residual else _INIT_STD)
        if isinstance(module, nn.Linear) and module.bias is not None:
            module.bias.zero_()
