"""Logistic regression on sparse samples: one weight for each feature, and a step changes only those of its samples.

    z = Σ_k w[index_k] · value_k,   outputs (0, z): softmax gives class 1 the probability 1 / (1 + exp(−z))

With cross entropy the loss is log(1 + exp(−y·z)) for labels y = ±1. It is convex, and one of the problems of HOGWILD!.
There is no bias, because every sample would use it, and all workers would conflict there.
"""

from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.tasks.models.architectures.input_shape import check_sample_shape


class SparseLogistic(nn.Module):
    """Maps ``(indices, values)``, each ``(n, support)``, to ``(n, 2)``; the weights ``(features, 1)`` start at 0.

    Their gradient is sparse: if the strategy supports that, only weights in use are updated.
    """

    def __init__(self, features: int) -> None:
        super().__init__()
        self.weights = nn.EmbeddingBag(features, 1, mode="sum", sparse=True)
        nn.init.zeros_(self.weights.weight)

    def forward(self, inputs: tuple[Tensor, Tensor]) -> Tensor:
        """Return the logits of the classes 0 and 1; that of class 0 is always 0."""
        indices, values = inputs
        z: Tensor = self.weights(indices, per_sample_weights=values.to(self.weights.weight.dtype))
        return F.pad(z, (1, 0))


def sparse_logistic(inputs: tuple[int, ...], classes: int = 2) -> SparseLogistic:
    """Build a sparse logistic regression, ``((n, support), (n, support)) → (n, 2)``; one parameter for each feature."""
    shape = check_sample_shape("sparse_logistic", inputs)
    if len(shape) != 1 or classes != 2:
        raise BadInput(
            f"model sparse_logistic: inputs={shape} in {classes} classes does not fit; it takes sparse samples of two "
            "classes, such as data=sparse_logistic. Images suit logistic."
        )
    return SparseLogistic(shape[0])


vars(sparse_logistic)["data"] = "sparse_logistic"  # a data set that suits it
vars(sparse_logistic)["paper"] = Reference(
    "F. Niu, B. Recht, C. Ré, S. J. Wright",
    "HOGWILD!: a lock-free approach to parallelizing stochastic gradient descent",
    2011,
    "NeurIPS 24, arXiv:1106.5730",
)
