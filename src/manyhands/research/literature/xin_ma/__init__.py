"""A reproduction of the experiments of 2018: parallel parameter update on MNIST (X. Ma, CSE 633, 3 May 2018).

The slides train two networks with one process a node, MPI's Scatter and Allgather, and show four plots: time per
iteration against nodes and against the batch size, accuracy against the batch size and against nodes. They conclude:

    (a) a larger batch helps convergence
    (b) at a large batch more nodes bring little
    (c) at a small batch more nodes help, with more overhead
    (d) more nodes smooth the gradient

The slides leave out, and we inferred: the algorithm (five interpretations, `VARIANTS`), the data (28 × 28 images in
ten classes: MNIST), and that an *iteration* is an epoch (a step of 50 images takes milliseconds, not 9 seconds).

Start with `design`, which defines the runs; `conclusions` tests the four claims against them.
"""

from dataclasses import dataclass

#: Seconds per iteration on the slides, by batch size. Only the shape compares, as the number of nodes is not stated.
PUBLISHED_EPOCH_S = {50: 9.1768, 100: 11.94646, 150: 12.99369, 200: 11.68846}
BATCH_SIZES = tuple(PUBLISHED_EPOCH_S)
#: λ of the slides' loss ½Σ(y − f)² + λ/2·‖w‖².
L2_COEFFICIENT = 5.0


@dataclass(frozen=True)
class UpdateVariant:
    """One interpretation of the parallel parameter update in Xin Ma's slides, as a strategy and a batch layout."""

    name: str
    strategy: str
    own_batch: bool  # one batch per node (weak scaling), else one in all (strong)
    description: str


VARIANTS = (
    UpdateVariant("U1", "replica_average", True, "a batch a node, all-gather of whole gradients, local mean"),
    UpdateVariant("U1s", "replica_average", False, "the same with one batch divided over the nodes"),
    UpdateVariant("U2", "slice_update", False, "the whole batch on every node, a slice of the update each"),
    UpdateVariant("U2b", "slice_own_batch", True, "a batch a node, a slice of the update each, gradients stay at home"),
    UpdateVariant(
        "sharded", "synchronous(update='sharded')", True, "a batch a node, reduce-scatter, update, all-gather"
    ),
)


@dataclass(frozen=True)
class NetworkSetting:
    """A network with a loss, and a learning rate that is stable at all batch sizes."""

    name: str
    model: str
    squared: bool  # the slides' loss, else cross-entropy
    lr: float

    def task(self, nodes: int, *, own_batch: bool) -> dict[str, str | float]:
        """Return the model, loss and optimizer for a run on ``nodes`` nodes.

        The slides' loss is a sum over a node's batch, and U1 takes the mean over nodes. Our loss is added over nodes,
        so that the same update needs lr/P and Pλ.
        """
        factor = nodes if self.squared and own_batch else 1
        loss = f"squared_error(l2={L2_COEFFICIENT * factor})" if self.squared else "cross_entropy"
        return {"model": self.model, "loss": loss, "optimizer": f"sgd(lr={self.lr / factor:g})"}


ANN_10 = NetworkSetting("ANN 10, squared loss", "perceptron(hidden=10)", True, 3e-4)
ANN_50 = NetworkSetting("ANN 50, squared loss", "perceptron(hidden=50)", True, 3e-4)
ANN_50_CE = NetworkSetting("ANN 50, cross-entropy", "perceptron(hidden=50)", False, 0.1)
CNN = NetworkSetting("CNN, cross-entropy", "cnn", False, 0.05)
CNN_SQUARED = NetworkSetting("CNN, squared loss", "cnn", True, 3e-4)
SETTINGS = (ANN_10, ANN_50, ANN_50_CE, CNN, CNN_SQUARED)
