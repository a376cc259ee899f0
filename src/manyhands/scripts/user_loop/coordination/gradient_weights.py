"""Tracks how the gradients that workers hold combine to the whole batch's gradient.

Until gradients are exchanged, the whole gradient is a weighted mean of what the workers hold:

    G = Σ_p a_p G_p,   Σ_p a_p = 1;      a backward pass adds  (c_p / a_p) ∇L_p  to G_p

c_p is the weight of worker p's loss (`losses`), and a_p is its c_p in the first pass, so the factor is usually 1.
After an exchange all G_p equal G, and further passes may follow.
"""

from __future__ import annotations

from collections.abc import Sequence

from manyhands.scripts.user_loop.losses.weights import LossWeights
from manyhands.scripts.user_loop.step.learner import OptimizerDriver


class GradientWeights:
    """The weight of each worker's local gradient in the weighted mean that gives the whole batch's gradient. ``copies``
    ranks form one replica, and have the same loss. The ``lost`` ranks have no weight.
    """

    def __init__(self, rank: int, size: int, *, copies: int, lost: Sequence[int] = ()) -> None:
        #: This worker's a_p, up to a factor that is the same on all workers.
        self.own = 1.0
        #: This worker's c_p in the last pass.
        self.loss_weight = 1.0
        self._rank = rank
        self._copies = copies
        self._lost = lost
        self._equal = [1.0] * size
        self._values = self._equal

    def add_pass(
        self, weights: LossWeights, pending: Sequence[OptimizerDriver], *, gathers: bool, keeps_equal: bool
    ) -> float:
        """Choose the workers' gradient weights a_p for a backward pass with the loss weights c_p in ``weights``. Return
        the factor c_p / a_p by which this worker scales its loss.

        - ``pending``: the learners with gradients that are not exchanged yet; these are rescaled if the a_p change.
        - ``gathers``: the script uses `mh.gather`, so a worker's rows get gradients from the others' losses even if its
          own counts nothing.
        - ``keeps_equal``: the exchange takes no weights.
        """
        equal = self._equal
        if self._lost:
            equal = self._drop_lost(equal)
            weights = weights._replace(values=self._drop_lost(weights.values))
            self._values = left if any(left := self._drop_lost(self._values)) else equal
        if keeps_equal:
            self._values = equal
        elif not pending:
            self._values = equal if gathers or weights.is_sum or not any(weights.values) else weights.values
        elif gathers or any(new and not old for new, old in zip(weights.values, self._values, strict=True)):
            for learner in pending if self._values != equal else ():
                learner.gradients.scale(self.own * sum(equal) / sum(self._values))
            self._values = equal
        self.own = self._values[self._rank]
        self.loss_weight = weights.of(self._rank, self._copies)
        return self.loss_weight and self.loss_weight / (self.own * self._copies / sum(self._values))

    def _drop_lost(self, values: list[float]) -> list[float]:
        return [0.0 if rank in self._lost else value for rank, value in enumerate(values)]
