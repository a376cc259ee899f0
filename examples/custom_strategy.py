"""A strategy in one file: average the gradients, but zero the elements on whose sign the workers disagree.

    g ← mean_p(g_p) · [ |Σ_p sign(g_p)| ≥ threshold · P ]

g_p is the gradient of worker p among P. This is the AND-mask of Parascandolo et al. (arXiv:2009.00329), with each
worker's samples as one environment. `python custom_strategy.py` checks it and trains with it. In this folder it also
works wherever a strategy's name does:

    manyhands train --data digits --epochs 20 --lr 0.5 --workers 2 --strategy "custom_strategy:AndMask(threshold=1.0)"
"""

import math
from dataclasses import dataclass

import manyhands as mh
from manyhands.extend import Problem, Strategy, Traffic, Worker


@dataclass(frozen=True)
class AndMask(Strategy):
    """The description: its fields are the strategy's options."""

    name = "and_mask"
    identical = True  # all workers hold the same parameters after every step

    threshold: float = 0.5

    def start(self, replica, comm):
        return AndMaskWorker(replica, comm, self.threshold)

    def exact(self, setting):
        """Return whether N workers learn what one does: only if nothing is masked."""
        return self.threshold == 0

    def traffic(self, numel, size, itemsize=4):
        """Declare what a worker sends in a step: two ring all-reduces."""
        all_reduce = Traffic(sent_B=2 * (size - 1) * numel * itemsize // size, messages=2 * (size - 1))
        return all_reduce + all_reduce

    def problems(self, setting):
        """Reject, before any process starts, what the worker does not implement."""
        return [Problem("and_mask with clip", "it does not clip gradients.", "Remove clip.")] if setting.clip else []


class AndMaskWorker(Worker):
    """What runs on each rank."""

    def __init__(self, replica, comm, threshold):
        super().__init__(replica, comm)
        self.min_votes = threshold * comm.size

    def step(self, batch):
        loss, count = self.replica.gradients(batch)
        weight = count if loss.isfinite() else math.inf  # an infinite weight cancels the mean on all workers
        for piece in self.replica.pieces:  # flat buffers of parameters and their gradients
            votes = piece.grad.sign()
            self.comm.all_reduce(votes).wait()  # a sum
            try:
                self.comm.all_reduce(piece.grad, weight=weight).wait()  # a mean, weighted by each worker's samples
            except mh.errors.Vetoed:
                raise mh.errors.NonFiniteLoss(self.comm.step) from None
            piece.grad.mul_(votes.abs() >= self.min_votes)
            self.replica.apply(piece, 0, piece.flat.numel())  # the optimizer's step
        return loss


def main():
    # Raises AssertionError if `identical`, `exact` or `traffic` is untrue, or if one worker differs from plain PyTorch.
    for strategy in (AndMask(threshold=0.0), AndMask()):
        row = mh.testing.check_strategy(strategy, workers=2)
        print(f"threshold {strategy.threshold}: {row.counted_B:.0f} bytes sent, {row.declared_B:.0f} declared")

    task = mh.Task(model="perceptron", data="digits", optimizer="sgd(lr=0.5)", batch_size=64, epochs=15)
    result = mh.train(task, mh.Plan(strategy=AndMask(), workers=2), progress=False)
    print(f"test accuracy {result.summary.test_accuracy:.3f}")


if __name__ == "__main__":
    main()
