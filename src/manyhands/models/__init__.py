"""Models, losses and metrics by name.

The models are those of the survey's source systems and a transformer, small enough to study parallel training on one
machine. Each table below maps a name to ``module:attribute``; a new entry is one file and one line here. A plan names
an entry as text, ``cnn`` or ``perceptron(hidden=100)``, and your own as ``my_pkg.module:factory``. Importing this
package does not import torch.
"""

from functools import partial
from typing import TYPE_CHECKING, Any

from manyhands._internal.registry import Registry

if TYPE_CHECKING:
    from manyhands.models.factory import build as build

models = Registry(
    "model",
    {
        "logistic": "manyhands.models.architectures.logistic:logistic",
        "sparse_logistic": "manyhands.models.architectures.sparse_logistic:sparse_logistic",
        "factorisation": "manyhands.models.architectures.factorisation:factorisation",
        "perceptron": "manyhands.models.architectures.perceptron:perceptron",
        "backpropagation": "manyhands.operators.backpropagation:Backpropagation",
        "rbm": "manyhands.operators.boltzmann:RBM",
        "cnn": "manyhands.models.architectures.cnn:cnn",
        "alexnet": "manyhands.models.architectures.alexnet:alexnet",
        "gpt": "manyhands.models.architectures.gpt:gpt",
        "list_rnn": "manyhands.literature.ampnet.list_rnn:list_rnn",
        "tree_rnn": "manyhands.literature.ampnet.tree:tree_rnn",
    },
)
#: The models that declare ``returns_loss``. They are named here because a `Task` is made without importing torch.
MODELS_RETURNING_LOSS = ("rbm",)

loss_functions = Registry(
    "loss",
    {
        "cross_entropy": "manyhands.models.losses:CrossEntropy",
        "squared_error": "manyhands.models.losses:SquaredError",
    },
)

metric_functions = Registry(
    "metric",
    {
        "accuracy": "manyhands.models.metrics:accuracy",
        "top5": "manyhands.models.metrics:top5",
        "f1": "manyhands.models.metrics:f1",
        "rmse": "manyhands.models.metrics:rmse",
        "mae": "manyhands.models.metrics:mae",
        "r2": "manyhands.models.metrics:r2",
        "perplexity": "manyhands.models.metrics:perplexity",
    },
)

__all__ = [
    "build",
    "loss_functions",
    "metric_functions",
    "models",
    "returns_loss",
]


def returns_loss(spec: object) -> bool:
    """Return whether a model, given as text, class or module, is known to return its own loss."""
    if isinstance(spec, str):
        return any(spec.partition("(")[0].strip() in (name, models[name]) for name in MODELS_RETURNING_LOSS)
    return getattr(spec.func if isinstance(spec, partial) else spec, "returns_loss", False) is True


def __getattr__(name: str) -> Any:
    if name == "build":
        from manyhands.models.factory import build

        return build
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
