"""Models, losses and metrics by name.

The models are those of the survey's source systems and a transformer, small enough to study parallel training on one
machine. Each table below maps a name to ``module:attribute``; a new entry is one file and one line here. A plan names
an entry as text, ``cnn`` or ``perceptron(hidden=100)``, and your own as ``my_pkg.module:factory``. Importing this
package does not import torch.
"""

from functools import partial
from typing import TYPE_CHECKING

from manyhands._internal.lazy_exports import export_lazily
from manyhands._internal.registry import Registry

if TYPE_CHECKING:
    from manyhands.tasks.models.factory import build as build

models = Registry(
    "model",
    {
        "logistic": "manyhands.tasks.models.architectures.logistic:logistic",
        "sparse_logistic": "manyhands.tasks.models.architectures.sparse_logistic:sparse_logistic",
        "factorisation": "manyhands.tasks.models.architectures.factorisation:factorisation",
        "perceptron": "manyhands.tasks.models.architectures.perceptron:perceptron",
        "backpropagation": "manyhands.engine.operators.backpropagation:Backpropagation",
        "rbm": "manyhands.engine.operators.boltzmann:RBM",
        "cnn": "manyhands.tasks.models.architectures.cnn:cnn",
        "alexnet": "manyhands.tasks.models.architectures.alexnet:alexnet",
        "gpt": "manyhands.tasks.models.architectures.gpt:gpt",
        "list_rnn": "manyhands.research.literature.ampnet.list_rnn:list_rnn",
        "tree_rnn": "manyhands.research.literature.ampnet.tree:tree_rnn",
    },
)
#: The models that declare ``returns_loss``. They are named here because a `Task` is made without importing torch.
MODELS_RETURNING_LOSS = ("rbm",)

loss_functions = Registry(
    "loss",
    {
        "cross_entropy": "manyhands.tasks.models.losses:CrossEntropy",
        "squared_error": "manyhands.tasks.models.losses:SquaredError",
    },
)

metric_functions = Registry(
    "metric",
    {
        "accuracy": "manyhands.tasks.models.metrics:accuracy",
        "top5": "manyhands.tasks.models.metrics:top5",
        "f1": "manyhands.tasks.models.metrics:f1",
        "rmse": "manyhands.tasks.models.metrics:rmse",
        "mae": "manyhands.tasks.models.metrics:mae",
        "r2": "manyhands.tasks.models.metrics:r2",
        "perplexity": "manyhands.tasks.models.metrics:perplexity",
    },
)

export_lazily(__name__, [f"{__name__}.factory:build"])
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
