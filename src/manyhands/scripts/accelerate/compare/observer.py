"""The job of a dry run of ``--compare``: runs the whole script, and samples what it learns and predicts.

Tensors are only read between steps, so the engine works as it does unobserved. The time of reading is not counted.
"""

import contextlib
import dataclasses
import itertools
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Literal, TypedDict

import torch
from torch import Tensor, nn
from torch.nn.modules import module as module_hooks
from torch.nn.utils import clip_grad
from torch.optim import Optimizer

from manyhands._internal.torch_compat.autograd import TOTAL_NORM
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engine.acceleration import accelerate
from manyhands.engine.tape import Reason, interception, iter_parameters, support, wrappers
from manyhands.launch.worker_process import WorkerContext
from manyhands.scripts.accelerate.compare.evaluations import EvaluationObserver, wait_for_gpu
from manyhands.scripts.accelerate.compare.start import start_times_s
from manyhands.scripts.check.comparison import PERTURBATION
from manyhands.scripts.check.patching import Call
from manyhands.scripts.check.trace import sample_elements
from manyhands.scripts.dry_run.job import reject_exit
from manyhands.scripts.dry_run.step_events import StepEvents, StepListener

#: The number of elements that a snapshot takes from each tensor.
SNAPSHOT_ELEMENTS = 512
#: After step n, the next snapshot follows n // this steps later: at each of the first 16 steps, and 70 in 10,000.
SNAPSHOT_DENSITY = 8

#: The last two also perturb each evaluated model, in opposite directions: one of them tips a choice that is a near tie.
RunMode = Literal["plain", "accelerated", "perturbed", "raised", "lowered"]
_PERTURBATIONS = {"perturbed": PERTURBATION, "raised": PERTURBATION, "lowered": -PERTURBATION}


class TrainingSnapshot(TypedDict):
    """Samples of the tensors of a training after a backward pass, or at its end."""

    step: int
    has_replayed: bool  # this step or an earlier one
    tensors: dict[str, dict[str, Tensor]]  # by quantity, then by the order of appearance


@dataclasses.dataclass
class _ObservedTensor:
    """A tensor is kept beyond its modules and optimizers, until its last value has been read."""

    key: str
    tensor: Tensor
    quantity: str = ""  # none until it is trained: frozen weights would dilute the differences
    is_perturbed: bool = False
    owners: weakref.WeakValueDictionary[int, Any] = dataclasses.field(default_factory=weakref.WeakValueDictionary)


class TrainingObserver(StepListener):
    """Takes snapshots of a training. A step is a ``backward()``, or an optimizer's step in a script without any."""

    def __init__(self, has_replayed: Callable[[], bool], mode: RunMode) -> None:
        prepare = self._perturb_model if mode in ("raised", "lowered") else lambda _: None
        self.evaluations = EvaluationObserver(lambda: self.steps, prepare)
        self.snapshots: list[TrainingSnapshot] = []
        self.steps = 0
        self.training_s = 0.0
        self._has_replayed = has_replayed
        self._perturbation = _PERTURBATIONS.get(mode, 0.0)
        self._perturbed_models: weakref.WeakValueDictionary[int, nn.Module] = weakref.WeakValueDictionary()
        self._generator = torch.Generator().manual_seed(0)
        self._keys = map(str, itertools.count())
        self._observed: dict[int, _ObservedTensor] = {}
        self._optimizers: weakref.WeakValueDictionary[int, Optimizer] = weakref.WeakValueDictionary()
        self._final: dict[str, dict[str, Tensor]] = {"weights": {}, "statistics": {}}
        self._events = StepEvents(self)
        self._next_snapshot = 1
        self._has_new_tensors = self._has_backward = False
        self._own_s = self._first_step_s = 0.0

    def install(self) -> None:
        """Hook torch for the rest of this process."""
        module_hooks.register_module_parameter_registration_hook(lambda module, _, x: self._add(module, x))
        module_hooks.register_module_buffer_registration_hook(self._add_buffer)
        self._events.install([(Tensor, "backward")])  # a native pass calls nothing below it
        self.evaluations.install()

    def read_clock(self) -> float:
        """Return the time in seconds, without that of observing."""
        return time.perf_counter() - self._own_s - self.evaluations.own_s

    def finish(self) -> None:
        """Take the last snapshot, which includes the models that are gone."""
        with without_function_modes():
            self._read_tensors()
        self.snapshots.append(TrainingSnapshot(step=self.steps, has_replayed=self._has_replayed(), tensors=self._final))

    def _add(self, owner: object, tensor: Tensor, quantity: str = "") -> None:
        if id(tensor) not in self._observed:
            self._observed[id(tensor)] = _ObservedTensor(next(self._keys), tensor, quantity)
            self._has_new_tensors = True
        self._observed[id(tensor)].owners[id(owner)] = owner

    def _add_buffer(self, module: nn.Module, name: str, tensor: Tensor | None) -> None:
        if tensor is not None and name.startswith("running_") and not hasattr(module, name):
            self._add(module, tensor, "statistics")

    def after_update(self, optimizer: Optimizer) -> None:
        if id(optimizer) not in self._optimizers:  # the parameters of a copied or loaded model were never registered
            self._optimizers[id(optimizer)] = optimizer
            self._has_new_tensors = True
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    self._add(optimizer, parameter)
        if not self._has_backward:
            self._count_step(None)

    def before_backward(self, loss: Any) -> None:
        self._has_backward = True

    def after_backward(self, loss: Any) -> None:
        # The engine's step may go on after such a pass. Reading its loss would end that, so its gradients have to do.
        self._count_step(None if self._events.retains_graph else loss)

    def _count_step(self, loss: Tensor | None) -> None:
        now_s = self.read_clock()
        self._first_step_s = self._first_step_s or now_s
        self.training_s = now_s - self._first_step_s
        self.steps += 1
        if self.steps < self._next_snapshot and not self._has_new_tensors:
            return
        self._has_new_tensors = False
        wait_for_gpu()
        now_s = self.read_clock()
        with without_function_modes():
            tensors = self._read_tensors()
        if self.steps == self._next_snapshot:
            self._next_snapshot += max(self.steps // SNAPSHOT_DENSITY, 1)
            self._perturbed_models.clear()  # a training that converges forgets a perturbation
            tensors["loss"] = {} if loss is None else {"": _sample(loss)}
            self.snapshots.append(TrainingSnapshot(step=self.steps, has_replayed=self._has_replayed(), tensors=tensors))
        self._own_s += self.read_clock() - now_s

    def _read_tensors(self) -> dict[str, dict[str, Tensor]]:
        """Sample all tensors, perturb each weight once it is not all zeros, and release those without an owner."""
        tensors: dict[str, dict[str, Tensor]] = {"gradients": {}, "weights": {}, "statistics": {}}
        for address, x in list(self._observed.items()):
            if not x.owners:
                del self._observed[address]
            if nn.parameter.is_lazy(x.tensor) or x.tensor.is_meta:
                continue
            if x.tensor.is_leaf and x.tensor.grad is not None:
                x.quantity = "weights"
                tensors["gradients"][x.key] = _sample(x.tensor.grad)
            if x.quantity:
                tensors[x.quantity][x.key] = self._final[x.quantity][x.key] = _sample(x.tensor)
            if self._perturbation and x.quantity == "weights" and not x.is_perturbed and x.tensor.data.any():
                x.is_perturbed = True
                self._perturb(x.tensor)
        return tensors

    def _perturb_model(self, model: nn.Module) -> None:
        if id(model) not in self._perturbed_models:
            self._perturbed_models[id(model)] = model
            for parameter in iter_parameters(model):
                if not nn.parameter.is_lazy(parameter) and parameter.is_floating_point():
                    self._perturb(parameter)

    def _perturb(self, tensor: Tensor) -> None:
        noise = torch.randn(tensor.shape, generator=self._generator, device="cpu")
        tensor.data.mul_(1 + self._perturbation * noise.to(tensor.device))


def _sample(tensor: Tensor) -> Tensor:
    values = tensor.detach()  # the loss of a replayed step may be a placeholder
    with without_function_modes():
        return sample_elements(values, SNAPSHOT_ELEMENTS)


@contextlib.contextmanager
def observe_script(member: WorkerContext, mode: RunMode) -> Iterator[None]:
    """Enclose the script. Report each snapshot and evaluation, and then the other fields of an `ObservedRun`."""
    if mode == "accelerated":
        wrappers.install()  # first, since a native backward pass does not call what it has wrapped
    else:
        support.forbid_recording("this is the plain run of --compare")
    handle = accelerate() if mode == "accelerated" else None

    def has_replayed() -> bool:
        return handle is not None and (report := handle.report()).native_steps > report.recorded_steps

    if mode in _PERTURBATIONS:
        intercept_torch(clip_grad, TOTAL_NORM, _compute_precise_norm)
    observer = TrainingObserver(has_replayed, mode)
    observer.install()
    torch.manual_seed(0)
    began_s = observer.read_clock() - sum(start_times_s)
    try:
        with reject_exit(0):
            yield
    finally:
        wait_for_gpu()
        times = {"total_s": observer.read_clock() - began_s, "training_s": observer.training_s}
        times["gpu_peak_B"] = torch.cuda.max_memory_reserved() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]
        if handle is not None:
            report = handle.report()
            member.report({"summary": report.summarize(estimates=False), "report": dataclasses.asdict(report)})
        interception.settle(Reason("the script has ended"))
        observer.finish()
        for snapshot in observer.snapshots:
            member.report({"snapshot": snapshot})
        for sample in observer.evaluations.list_samples():
            member.report({"sample": sample})
        member.report({"evaluations": observer.evaluations.count})
        member.report({**times, "steps": observer.steps, "threads": torch.get_num_threads()})
    member.report({"is_complete": True})


def _compute_precise_norm(compute: Call, /, tensors: Any, *args: Any, **kwargs: Any) -> Any:
    """Clip without torch's rounding error, as the engine does. For millions of values it exceeds any perturbation."""
    tensors = [tensors] if isinstance(tensors, Tensor) else list(tensors)
    if not tensors or any(x.dtype is not torch.float32 for x in tensors):
        return compute(tensors, *args, **kwargs)
    return compute([x.double() for x in tensors], *args, **kwargs).float()
