"""Gradients that a worker computes without the others: `torch.autograd.grad`, and backward passes that do not train.

A saliency map, an adversarial example or the calibration of a temperature call backward, too, and often on worker 0
alone. Such a pass runs as in a plain loop. If an update follows all the same, the workers exchange the gradients then.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.contexts import transform_depth
from manyhands.engine.tape import iter_nodes
from manyhands.scripts.user_loop.call_sites import is_called_by_manyhands
from manyhands.scripts.user_loop.coordination.replica_checks import ReplicaChecks
from manyhands.scripts.user_loop.losses.reader import SEVERAL_LOSSES_DOUBT, LocalLoss, LossReader, LossSite
from manyhands.scripts.user_loop.losses.terms import LossTerm
from manyhands.scripts.user_loop.losses.weights import WeightDoubt
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall, GradFn

CREATE_GRAPH_DOUBT = WeightDoubt(
    "is differentiated with create_graph=True, which gives the gradient of this worker's samples alone",
    fix="For gradients by the inputs, differentiate the sum over samples instead of their mean",
)

CHANGED_GRADIENTS_DOUBT = WeightDoubt(
    "gives this worker's gradients to torch.autograd.grad, and the loop changes them before workers exchange them",
    fix="Unless that is a constant factor, assign them as they are and clip with torch.nn.utils.clip_grad_norm_, or "
    "use backward(), after which .grad is the whole batch's",
)


@dataclass(eq=False)
class LocalPasses:
    """Tracks the gradients that a worker computes alone, without an immediate exchange with other workers."""

    models: Sequence[nn.Module]
    learners: Sequence[OptimizerDriver]
    reader: LossReader
    checks: ReplicaChecks

    def __post_init__(self) -> None:
        self._losses: list[LocalLoss] = []  # the first and the newest since the last pass together or update
        self._grads = 0  # calls of `torch.autograd.grad` in that time
        self._norms: list[tuple[Tensor, float]] = []  # of the parameters' gradients that such a call has returned
        self._last_site: LossSite | None = None
        self._are_changed = False  # the loop has changed those before it has used them
        self._has_trained = False  # in training mode

    @property
    def has_losses(self) -> bool:
        """Whether the worker has computed gradients of prepared parameters alone since the last pass or update."""
        return bool(self._losses)

    def are_training(self) -> bool:
        """Return whether some prepared model is in training mode."""
        return any(model.training for model in self.models)

    def is_local(self, call: BackwardCall, loss: LocalLoss, *, may_be: bool) -> bool:
        """Decide whether a backward pass runs on this worker alone, without a gradient exchange."""
        site, training = loss.site, self.are_training()
        may_be = may_be and not site.feeds_updates and not self.reader.gathers
        if call.inputs is not None and not self._has_prepared(call.inputs) and may_be:
            return True
        has_inputs = False
        if site.is_due or site.is_aside:
            roots = [root for root in call.roots if isinstance(root, Tensor)]
            leaves = [node.variable for node in iter_nodes(roots) if hasattr(node, "variable")]
            leaves = leaves if call.recorded is None else call.recorded.list_leaves()  # its graph has copies of inputs
            self.checks.watch_leaves(leaves, site.line)
            has_inputs = any(not isinstance(leaf, nn.Parameter) for leaf in leaves)
            site.is_aside = bool(leaves) and not self._has_prepared(leaves)
            if site.is_aside and may_be:
                self._last_site = site
                return True
        self._last_site = site
        if may_be and self.models and not training and (self._has_trained or has_inputs):
            site.is_aside = True  # so that the next pass is searched for inputs, too
            self._losses[1:] = [loss]
            return True
        self._has_trained |= training
        self._losses.clear()
        self._norms.clear()
        self._grads = 0
        return False

    def _has_prepared(self, tensors: Sequence[Any]) -> bool:
        prepared = {id(p) for learner in self.learners for p in learner.gradients.parameters}
        return any(id(tensor) in prepared or not isinstance(tensor, Tensor) for tensor in tensors)

    def run_grad(self, call: BackwardCall, run: GradFn, rows: tuple[int, ...]) -> Sequence[Tensor | None]:
        """Run a call of `torch.autograd.grad` by the loop, or by a transform of `torch.func`."""
        if torch.compiler.is_compiling() or is_called_by_manyhands():
            return run()
        self._note_grad(call, rows)
        gradients = run()
        if len(self._losses) == 1 and self._losses[0].site.is_due and not self._norms and not transform_depth():
            pairs = zip(call.inputs or (), gradients, strict=False)
            self._norms = [(p, _compute_norm(g)) for p, g in pairs if g is not None and isinstance(p, nn.Parameter)]
        return gradients

    def _note_grad(self, call: BackwardCall, rows: tuple[int, ...]) -> None:
        if not self.learners:
            parameters = {id(p) for model in self.models for p in model.parameters()}
            if self.are_training() and any(id(tensor) in parameters for tensor in call.inputs or ()):
                self._grads += 1
                self.checks.check_without_step(self._grads)
            return
        depth = transform_depth()
        by_parameters = depth > 0 or self._has_prepared(call.inputs or ())
        site = self.reader.visit()
        checks_graph = call.create_graph and not depth and site.is_due
        if not (by_parameters or checks_graph):
            return
        loss = self.reader.read(site, call, rows, LossTerm("samples") if depth > 1 else None)
        if by_parameters:
            self._losses[1:] = [loss, loss] if depth > 1 else [loss]  # under vmap it stands for several
            self._grads += 1
            self.checks.check_without_step(self._grads)
        # By the inputs, the gradient of a sum is each sample's own. A mean's is too large by the number of workers.
        dependent = ("mean", "sum") if by_parameters else ("mean",)
        if checks_graph and any(t.reduction in dependent and t.operation and not t.partial for t in loss.reading.terms):
            self.reader.report(site.line, CREATE_GRAPH_DOUBT)

    def take(self) -> list[LocalLoss]:
        """Return and clear the losses that this worker has differentiated alone, before an update or clipping."""
        if self._last_site is not None:
            self._last_site.feeds_updates, self._last_site.is_aside = True, False
        self._grads = 0
        self._are_changed = bool(self._norms) and any(
            p.grad is not None and not math.isclose(_compute_norm(p.grad), norm, rel_tol=1e-5)
            for p, norm in self._norms
        )
        self._norms.clear()
        losses, self._losses = self._losses, []
        return losses

    def summarize(self, losses: Sequence[LocalLoss]) -> LocalLoss:
        """Return the loss to associate with gradients that the loop has assigned itself."""
        if len(losses) == 1:
            if self._are_changed:
                self.reader.report(losses[0].site.line, CHANGED_GRADIENTS_DOUBT)
            return losses[0]
        site = losses[-1].site if losses else self.reader.visit()
        declared = LossTerm("samples") if self.reader.reduction == "auto" else None
        if losses and declared is not None:
            self.reader.report(site.line, SEVERAL_LOSSES_DOUBT)
        return self.reader.read(site, BackwardCall((), ()), (), declared)


def _compute_norm(gradient: Tensor) -> float:
    return float((gradient.to_dense() if gradient.is_sparse else gradient).detach().norm())
