"""Handles weight updates that no prepared optimizer makes: manual ones, and those of unprepared optimizers.

Where gradients are exchanged at the end of backward, any update from them is the same on all workers. So the gradients
of prepared models are exchanged even if no optimizer is prepared, as DistributedDataParallel does. Other strategies act
around the optimizer's step, and need it prepared.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer, swa_utils
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from manyhands._internal.patching import disable_compile_tracing
from manyhands._internal.torch_patches import intercept_torch
from manyhands.errors import BadInput
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.scripts.user_loop.loading.prepared_loader import DividedLoader, get_passes
from manyhands.scripts.user_loop.step import partitioned_model
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.optimizer_step import (
    StepArguments,
    find_closure,
    replace_closure,
    synchronize_closure,
)

PREPARE_EXAMPLE = "`model, optimizer, loader = worker.prepare(model, optimizer, loader)`"


class _RunningStep(NamedTuple):
    """The step of an unprepared optimizer, which updates parameters of ``learner``."""

    optimizer: Optimizer
    learner: OptimizerDriver


class UnpreparedOptimizers:
    """Watches the steps of unprepared optimizers, until ``closing`` is closed. It does nothing on a single worker."""

    def __init__(self, coordinator: Coordinator, closing: contextlib.ExitStack) -> None:
        #: The ids of its global hooks that do nothing in the step of a prepared optimizer.
        self.idle_hooks: list[int] = []
        self._coordinator = coordinator
        self._hooks = closing.enter_context(contextlib.ExitStack())
        self._adopted: OptimizerDriver | None = None  # exchanges the models' gradients while no optimizer is prepared
        self._stepping: _RunningStep | None = None
        self._counts_steps = False
        self._checked: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._unsaved: str | None = None  # the class of an unprepared optimizer that trains prepared parameters
        if coordinator.comm.size > 1:
            before_step = disable_compile_tracing(self._before_step)
            hook = register_optimizer_step_pre_hook(lambda *call: None if coordinator.in_step else before_step(*call))
            self.idle_hooks.append(self._hooks.enter_context(hook).id)

    def note_model(self) -> None:
        """Arrange for the gradients of a newly prepared model to be exchanged even without a prepared optimizer."""
        coordinator = self._coordinator
        if coordinator.comm.size > 1:
            coordinator.adopt_models = self._adopt_models
            coordinator.idle_handlers[Event.FIRST_BACKWARD] = lambda *_: self._add_learner()

    def note_prepared(self) -> None:
        """Stop watching optimizer steps once one is prepared, unless gradients are exchanged at the end of backward."""
        if not self._coordinator.exchanges_at_once:  # with a global hook, slices are not updated as flat vectors
            self._hooks.close()

    def release_models(self) -> None:
        """Stop exchanging the gradients of models without an optimizer. Collective."""
        if self._adopted is not None:
            self._coordinator.remove(self._adopted)
            self._adopted = None

    def check_saved(self) -> None:
        """Raise or warn if a checkpoint would lack an optimizer's state."""
        if self._adopted is not None:
            raise BadInput(f"worker.save() without a prepared optimizer. Use {PREPARE_EXAMPLE}, or torch.save().")
        if self._unsaved is not None:
            message = f"the state of {self._unsaved} is not saved, because worker.prepare() has not got that optimizer"
            self._coordinator.warn_main("unsaved", message)

    def _adopt_models(self) -> None:
        coordinator = self._coordinator
        if not coordinator.exchanges_at_once or coordinator.plan.micro_batches > 1:
            self._warn(f"the script calls backward(), but no optimizer is prepared for {coordinator.plan.strategy}")
        elif any(p.requires_grad for model in coordinator.models for p in model.parameters()):
            coordinator.announce(Event.FIRST_BACKWARD)
            self._add_learner()

    def _add_learner(self) -> None:
        coordinator = self._coordinator
        models = nn.ModuleList(coordinator.models)
        placeholder = torch.optim.SGD(models.parameters(), lr=0.0)  # it never steps
        self._adopted = partitioned_model.build_driver(models, placeholder, None, coordinator)
        self._adopted.is_adopted = True
        coordinator.add(self._adopted)

    def _warn(self, what: str) -> None:
        message = f"{what}, so workers exchange no gradients. Before the loop, add {PREPARE_EXAMPLE}"
        self._coordinator.warn_main("unprepared", message)

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StepArguments | None:
        coordinator = self._coordinator
        if coordinator.alone or self._stepping is not None:
            return None
        parameters = {p for group in optimizer.param_groups for p in group["params"] if p.requires_grad}
        closure = find_closure(args, kwargs, in_hook=True)
        if not coordinator.learners and closure is not None and coordinator.adopt_models is not None:
            coordinator.adopt_models()
        if not coordinator.learners:
            what = f"{type(optimizer).__name__}.step() is called, but no optimizer is prepared"
            if coordinator.loaders:
                raise BadInput(
                    f"{what}: each worker would learn from its part of the data alone. Use {PREPARE_EXAMPLE}."
                )
            self._warn(what)
            return None
        learner = next((x for x in coordinator.learners if parameters.issubset(x.gradients.parameters)), None)
        if learner is None or optimizer is learner.optimizer:
            self._check_model_parameters(optimizer, parameters)
            return None
        if optimizer.param_groups[0] is not learner.optimizer.param_groups[0]:  # an inner optimizer shares the groups
            self._unsaved = type(optimizer).__name__
        self._stepping = _RunningStep(optimizer, learner)
        if not self._counts_steps:  # loops with only prepared optimizers need no second hook
            self._counts_steps = True
            self._hooks.enter_context(register_optimizer_step_post_hook(disable_compile_tracing(self._after_step)))
        if closure is None:
            coordinator.complete_gradients(learner)
            return None
        complete_gradients = functools.partial(coordinator.complete_gradients, learner)
        wrapped = synchronize_closure(closure, optimizer, coordinator, after_backward=complete_gradients)
        return replace_closure(args, kwargs, wrapped, in_hook=True)

    def _check_model_parameters(self, optimizer: Optimizer, parameters: set[Tensor]) -> None:
        """Warn at once of new layers in a prepared model; `ReplicaChecks` rejects them when it next compares."""
        if optimizer in self._checked:
            return
        self._checked.add(optimizer)
        coordinator = self._coordinator
        others = parameters.difference(*(learner.gradients.parameters for learner in coordinator.learners))
        names = [name for model in coordinator.models for name, p in model.named_parameters() if p in others]
        if names:
            message = f"{type(optimizer).__name__} updates {names[0]}, whose gradient workers do not exchange"
            coordinator.warn_once("unprepared", f"{message}. Give that optimizer to worker.prepare()")

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        """Count an unprepared optimizer's step as a prepared one, which synchronizes buffers and compares replicas."""
        if self._stepping is not None and self._stepping.optimizer is optimizer:
            learner = self._stepping.learner
            self._stepping = None
            self._coordinator.count_foreign_update(learner)


def patch_update_bn() -> contextlib.ExitStack:
    """Patch `torch.optim.swa_utils.update_bn` to read whole batches: the model that it updates is seldom prepared."""

    def update_bn(original: Callable[..., None], /, loader: Any, *args: Any, **kwargs: Any) -> None:
        original(get_passes(loader).loader if isinstance(loader, DividedLoader) else loader, *args, **kwargs)

    return intercept_torch(swa_utils, "update_bn", update_bn)
