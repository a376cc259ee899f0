"""Warns of backward passes whose result on several workers differs from that in one process."""

from __future__ import annotations

from torch import Tensor

from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.scripts.user_loop.coordination.collective_check import CallArbiter
from manyhands.scripts.user_loop.loading.batch_tracker import BatchTracker, LoaderShare
from manyhands.scripts.user_loop.losses.reader import LocalLoss
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall

PARTIAL_BATCH_WARNING = (
    "backward() at {} runs on several parts of one batch. Workers average their gradients in each such pass, so a sum "
    "over the parts comes out too small, and clipping a part sees other workers' samples. Compute one loss for the "
    "batch, or take the parts' gradients with torch.autograd.grad"
)
ZIPPED_SUM_WARNING = (
    "the loss at {} has a sum over samples, but every worker has all of a zipped batch of {}. A sum over that one "
    "counts once for each worker; take its mean instead"
)
SECOND_ORDER_WARNING = (
    "backward(create_graph=True) at {}: .grad has the whole batch's gradient, but its derivative covers only this "
    "worker's samples. Average what is computed from it with worker.mean(…)"
)
#: Workers without a prepared loader are warned of duplicated work after this many passes with equal losses.
MAX_EQUAL_PASSES = 3
SAME_WORK_WARNING = (
    "all workers compute the same loss and gradient, so further workers add nothing. Give the loader to "
    "worker.prepare() and loop over the result, or divide each batch by worker.rank"
)


class BackwardChecks:
    """Warns of backward passes that differ from a single process's or duplicate work across workers. ``replicas`` is
    the number of data-parallel replicas.
    """

    def __init__(self, arbiter: CallArbiter, loaders: BatchTracker, replicas: int) -> None:
        #: Whether `check_same_work` is still undecided; the same on all workers.
        self.compares_losses = True
        self._arbiter = arbiter
        self._loaders = loaders
        self._replicas = replicas
        self._partial_share: LoaderShare | None = None  # the batch of which the last pass had a part
        self._equal_passes = 0

    def check_loss(self, call: BackwardCall, loss: LocalLoss, share: LoaderShare | None, *, is_first: bool) -> None:
        """Warn of problems with a loss that this worker can detect without communication. ``is_first`` means that no
        other backward pass has run since the last step.
        """
        site, terms = loss.site, loss.reading.terms
        if call.create_graph:
            self._arbiter.warn_main("create_graph", SECOND_ORDER_WARNING.format(site.line))
        if terms and terms[0].partial and terms[0].reduction == "mean" and share is not None:
            is_mean_of_parts = terms[0].factors and not share.total % self._replicas
            if not is_first and share is self._partial_share and not is_mean_of_parts:
                self._arbiter.warn_once("parts", PARTIAL_BATCH_WARNING.format(site.line))
            self._partial_share = share
        if site.is_due and len(shares := self._loaders.get_training_shares()) > 1:
            whole = [share.total for share in shares if share.hi - share.lo == share.total]
            if whole and any(term.reduction == "sum" and not term.factors for term in terms):
                self._arbiter.warn_main(site.line, ZIPPED_SUM_WARNING.format(site.line, whole[0]))

    def check_same_work(self, call: BackwardCall | None, *, has_loader: bool) -> None:
        """Warn if workers without a prepared loader compute identical losses in their first passes. Collective."""
        self.compares_losses = False
        if has_loader or self._replicas == 1:
            return
        comm = self._arbiter.comm
        own = call and [float(root.detach().abs().sum()) for root in call.roots if isinstance(root, Tensor)]
        with comm.count_as("control"):
            if not all(other and other == own for other in all_gather_json(own, comm)):
                return
        self._equal_passes += 1
        self.compares_losses = self._equal_passes < MAX_EQUAL_PASSES
        if not self.compares_losses:
            self._arbiter.warn_main("same work", SAME_WORK_WARNING)
