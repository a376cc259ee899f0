"""Matrix factorization: approximates a matrix by the product L·Rᵀ of two narrow ones, learned from some of its entries.

    output[u, i] = Σ_k L[u, k] · R[i, k]

L lies above R in one table, so a sample (a user's row and an item's row) uses only two rows of it. Train it with
``loss=squared_error``; ``squared_error(l2=…)`` adds the usual λ/2·(‖L‖² + ‖R‖²).
"""

import torch
from torch import Tensor, nn

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.tasks.models.architectures.input_shape import check_sample_shape


class MatrixFactorization(nn.Module):
    """Predicts ``(n, 1)`` matrix entries as dot products of user and item embeddings, given ``(n, 2)`` indices.

    Initial outputs are about a quarter, because at 0 all gradients would be 0.
    """

    def __init__(self, rows: int, rank: int) -> None:
        super().__init__()
        self.table = nn.Embedding(rows, rank, sparse=True)
        nn.init.normal_(self.table.weight, std=0.5 * rank**-0.25)

    def forward(self, inputs: Tensor) -> Tensor:
        """Compute the matrix entries, ``(n, 1)``."""
        users, items = self.table(inputs).unbind(1)
        product: Tensor = torch.sum(users * items, dim=1, keepdim=True)
        return product


def factorisation(inputs: tuple[int, ...], *, rank: int = 4) -> MatrixFactorization:
    """Build a matrix factorization, ``(n, 2) → (n, 1)``; ``rank`` parameters for each user and each item."""
    shape = check_sample_shape("factorisation", inputs)
    if len(shape) != 1:
        raise BadInput(
            f"model factorisation: inputs={shape} does not fit; it takes entries of a matrix, such as data=ratings."
        )
    return MatrixFactorization(shape[0], check_integer("model factorisation: rank", rank))


vars(factorisation)["data"] = "ratings"  # a data set that suits it
vars(factorisation)["paper"] = Reference(
    "Y. Koren, R. Bell, C. Volinsky",
    "Matrix factorization techniques for recommender systems",
    2009,
    "IEEE Computer 42(8), 30-37",
)
