"""Records the updates of a script: its inputs and losses, the gradients, and the weights before and after each step.

The first of two runs saves its weights after each step, and the second continues from them. So every step is compared
from equal weights, and rounding errors cannot grow from step to step, as they otherwise would under Adam or ReLU.
"""

import contextlib
import copy
import functools
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import Optimizer
from torch.utils.data import BatchSampler, DataLoader

from manyhands._internal.patching import wrap_method, wrap_module_call
from manyhands._internal.torch_compat.trees import tree_leaves
from manyhands.launch.transfer.messages import decode, encode
from manyhands.scripts.check.determinism import BATCH_NORMS
from manyhands.scripts.check.output_recorder import ScriptPhase
from manyhands.scripts.check.patching import Call, find_line, list_callers, wrap
from manyhands.scripts.check.trace import BY_HAND, END, Excerpts, Trace, UpdateRecord, take_excerpt
from manyhands.scripts.check.variations import RunVariation, vary_result
from manyhands.scripts.dry_run.step_events import StepEvents, StepListener
from manyhands.scripts.user_loop.worker import LoopWorker
from manyhands.training.plan.partitioning import build_cut

#: An optimizer that steps rarely, such as a GAN's generator, is awaited for this many times the steps.
MAX_EXTENSION = 4
_INSTANCE_NORMS = nn.InstanceNorm1d, nn.InstanceNorm2d, nn.InstanceNorm3d
DEFAULT_STEPS = 5
#: Every step is kept in memory, and its weights on disk.
MAX_STEPS, MAX_TRACE_B, MAX_WEIGHTS_B = 10_000, 500 * 10**6, 2 * 10**9
#: How long the rest of the epoch and its evaluation may take in one process. A check has at least two runs.
MAX_EXTENSION_S = 30.0
#: The same for the rest of the script. A longer one loses this time once.
MAX_ENDING_S = 10.0


@dataclass(frozen=True)
class RecorderSettings:
    """The settings of an `UpdateRecorder`: how many steps to record, and how to share and perturb weights."""

    steps: int
    weights_folder: str
    leads: bool = False  # it saves its weights there; otherwise it takes them from there
    perturbation: float = 0.0  # the relative size of noise that is added to the weights
    may_extend: bool = False  # see `RunExtension`
    variation: RunVariation = ""


class UpdateRecorder(StepListener):
    """Records a script's optimizer updates in a `Trace`, and calls ``on_complete`` once it has enough steps."""

    def __init__(
        self, trace: Trace, settings: RecorderSettings, *, rank: int, on_complete: Callable[[Trace], None]
    ) -> None:
        self.is_complete = False
        self.backward_passes = 0
        self.extension = RunExtension(trace, settings.weights_folder, on_complete)
        self._trace = trace
        self._settings = settings
        self._rank = rank
        self._on_complete = on_complete
        self._hooks = contextlib.ExitStack()
        self._worker: LoopWorker | None = None
        self._models: list[nn.Module] = []
        self._names: dict[Optimizer, str] = {}
        self._prepared: list[Optimizer] = []
        self._leaves: dict[str, Tensor] = {}  # of a script that has neither prepared a model nor used an optimizer
        self._steps: Counter[str] = Counter()
        self._update = create_update()
        self._inputs: list[tuple[Tensor, int]] = []  # since the last backward pass: rows and elements
        self._at_backward: Excerpts | None = None  # the weights at the first backward pass since an update
        self._events = StepEvents(self)
        self._has_whole_gradients = True
        self._is_split = False
        self._has_evaluated = False  # since the last backward pass
        self._first_update_at = 0.0
        self._noise = torch.Generator().manual_seed(0)

    def install(self) -> None:
        """Permanently hook torch's optimizer steps, backward passes and gradient hook registration."""
        self._events.install([(torch.autograd, "backward"), (torch.autograd, "grad")])
        wrap(Tensor, "register_hook", self._register_hook)

    def count_steps(self, optimizer: Optimizer) -> int:
        """Return how often ``optimizer`` has stepped."""
        return self._steps[self._names[optimizer]]

    def get_phase(self) -> ScriptPhase:
        """Return what an output of the script would be about now."""
        if self.is_complete or self._worker is None or not (self._trace["updates"] or self._has_evaluated):
            return "idle"
        loaders = self._worker.coordinator.loaders
        is_in_epoch = loaders.current is not None or not any(passes.trained for passes in loaders)
        return "batch" if is_in_epoch and not self._has_evaluated else "summary"

    def add(self, worker: LoopWorker, objects: Iterable[Any]) -> None:
        """Start recording the models, optimizers and loaders that the script has just passed to ``worker.prepare``."""
        self._worker = worker
        self._is_split = build_cut(worker.plan).is_partitioned
        if self._is_split:
            self._trace["features"]["partitioned"] = ""
        self._has_whole_gradients = worker.size == 1 or not (self._is_split or worker.plan.shard)
        self._trace["keeps_own_buffers"] = worker.plan.buffers == "local"
        for x in objects:
            if isinstance(x, nn.Module):
                self._add_model(x)
            elif isinstance(x, Optimizer) and x not in self._prepared:
                self._name(x, "")
                self._prepared.append(x)
                self._hooks.enter_context(wrap_method(x, "step", functools.partial(self._run_step, x)))
            elif isinstance(x, Iterable):
                self._add_loader(x)

    def record_end(self) -> None:
        """Record the weights with which the script has ended."""
        self._detect_update_by_hand()
        if not (self.is_complete or self._is_split):
            self._update["before"] = self._read(self._list_parameters())
            self._append(END)
        self.extension.note_end(max(self._steps.values(), default=0))

    # -- what is observed ------------------------------------------------------------------------------------------

    def _add_model(self, model: nn.Module) -> None:
        if model in self._models:
            return
        self._models.append(model)
        self._hooks.enter_context(wrap_module_call(model, self._run_forward))  # a forward hook would change the engine
        for name, module in model.named_modules():
            if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
                self._trace["features"]["max_norm"] = name or type(module).__name__
            if isinstance(module, nn.RNNBase | nn.MultiheadAttention) and not module.batch_first:
                self._trace["features"]["time_first"] = name or type(module).__name__
        for parameter in model.parameters() if self._settings.perturbation else ():
            parameter.data.copy_(self._perturb(parameter.data))

    def _add_loader(self, loader: Any) -> None:
        features = self._trace["features"]
        features["loader"] = ""
        if not isinstance(loader, DataLoader) or loader.batch_sampler is None:
            features["ready_batches"] = ""
        elif type(loader.batch_sampler) is not BatchSampler:
            features["batch_sampler"] = type(loader.batch_sampler).__name__
        if isinstance(loader, Sized):
            with contextlib.suppress(TypeError, NotImplementedError):  # a stream
                self._trace["batches"] = max(self._trace["batches"], len(loader))

    def _name(self, optimizer: Optimizer, prefix: str) -> str:
        if optimizer not in self._names:
            self._names[optimizer] = _make_unique(prefix + type(optimizer).__name__, self._names.values())
        return self._names[optimizer]

    def _list_models(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield each model with the prefix of its tensors' names."""
        labels: list[str] = []
        for model in self._models:
            labels.append(_make_unique(type(model).__name__, labels))
            yield f"{labels[-1]}'s " if len(labels) > 1 else "", model

    def _list_parameters(self, optimizer: Optimizer | None = None) -> dict[str, Tensor]:
        names: dict[Tensor, str] = {p: name for name, p in self._leaves.items()}
        for prefix, model in self._list_models():
            for name, parameter in model.named_parameters():
                names.setdefault(parameter, prefix + name)
        if optimizer is not None:
            for k, tensor in enumerate(_list_trained(optimizer)):
                names.setdefault(tensor, f"parameter {k} of {self._names[optimizer]}")
        return {name: parameter for parameter, name in names.items()}

    def _list_buffers(self, *, of_norms: bool) -> dict[str, Tensor]:
        return {
            prefix + name: buffer
            for prefix, model in self._list_models()
            for path, module in model.named_modules()
            if isinstance(module, (*BATCH_NORMS, *_INSTANCE_NORMS)) == of_norms
            for name, buffer in module.named_buffers(path, recurse=False)
        }

    def _gather(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """Return the full, unsharded value of each named tensor; collective if the model is partitioned."""
        if not self._is_split:
            return tensors
        whole = {prefix + name: x for prefix, model in self._list_models() for name, x in model.state_dict().items()}
        return {name: whole[name] for name in tensors if name in whole}

    def _read(self, tensors: Mapping[str, Tensor]) -> Excerpts:
        return _take_excerpts(self._gather(tensors))

    # -- forward and backward --------------------------------------------------------------------------------------

    def _run_forward(self, call: Call, /, *args: Any, **kwargs: Any) -> Any:
        self._has_evaluated = not torch.is_grad_enabled() or not any(model.training for model in self._models)
        if torch.is_grad_enabled() and not (self.is_complete or self._events.is_in_backward):
            if not (self._update["start"] or self._is_split):
                state = self._read(self._list_parameters() | self._list_buffers(of_norms=False))
                self._update["start"] = {name: excerpt["checksum"] for name, excerpt in state.items()}
            for x in (*args, *kwargs.values()):
                if type(x) is Tensor and x.layout is torch.strided and x.dim() and x.numel():
                    with contextlib.suppress(RuntimeError):  # under vmap or on the meta device it has no values
                        self._inputs.append((_summarize_rows(x), x.numel()))
            if any(torch.is_autocast_enabled(device) for device in ("cpu", "cuda")):
                self._trace["features"]["low_precision"] = ""
        is_training, result = not self._has_evaluated, call(*args, **kwargs)
        return vary_result(result, self._settings.variation, self._settings.steps) if is_training else result

    def before_backward(self, loss: Any) -> None:
        if self.is_complete:
            return
        if not (self._models or self._names or self._leaves) and isinstance(loss, Tensor):
            self._leaves = {f"parameter {k}": leaf for k, leaf in enumerate(_find_leaves(loss))}
        if not (self._events.is_in_update() or self._is_split):
            self._detect_update_by_hand()
            if self._at_backward is None:
                self._at_backward = self._read(self._list_parameters())
        value = None
        with contextlib.suppress(RuntimeError):  # under torch.func it has no value
            value = float(loss.detach()) if isinstance(loss, Tensor) and loss.numel() == 1 else None
        self._update["losses"].append(value)
        self._update["line"] = find_line()
        self._update["inputs"] += [rows for rows, _ in self._inputs]
        self._update["input_elements"] += sum(elements for _, elements in self._inputs)
        self._inputs = []
        self.backward_passes += 1

    def after_backward(self, loss: Any) -> None:
        self._has_evaluated = False

    def _register_hook(self, register: Call, /, *args: Any, **kwargs: Any) -> Any:
        if not any(list_callers()):
            self._trace["features"]["gradient_hook"] = find_line()
        return register(*args, **kwargs)

    # -- updates ---------------------------------------------------------------------------------------------------

    def _detect_update_by_hand(self) -> None:
        """Record an update if weights have changed since a backward pass, though no optimizer has stepped."""
        if self._at_backward is None or self.is_complete:
            return
        before = self._at_backward
        after = self._read(self._list_parameters())
        if any(name in before and before[name]["checksum"] != after[name]["checksum"] for name in after):
            self._update["before"] = before
            self._update["after"] = after
            self._append(BY_HAND)

    def _run_step(self, optimizer: Optimizer, step: Call, /, *args: Any, **kwargs: Any) -> Any:
        """Run and record a prepared optimizer's step as the script sees it, with exchanges and sharded updates."""
        assert self._worker is not None
        steps_before = self._worker.step
        self._events.begin_update(optimizer, args, kwargs)
        result = step(*args, **kwargs)
        has_only_accumulated = self._worker.plan.micro_batches > 1 and self._worker.step == steps_before
        if not has_only_accumulated:
            self._events.end_update(optimizer)
        return result

    def before_update(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if self.is_complete:
            return
        self._name(optimizer, "unprepared ")
        self._update["is_prepared"] = optimizer in self._prepared
        self._update["has_closure"] = any(map(callable, (*args, *kwargs.values())))
        self._update["options"] = dict(_list_options(optimizer))
        self._update["before"] = self._read(self._list_parameters(optimizer))

    def after_update(self, optimizer: Optimizer) -> None:
        if self.is_complete:
            return
        name = self._names[optimizer]
        parameters = self._list_parameters(optimizer)
        own = set(_list_trained(optimizer))
        trained = {key: p for key, p in parameters.items() if p in own and p.requires_grad}
        if self._has_whole_gradients:
            self._update["gradients"] = _take_excerpts({k: p.grad for k, p in trained.items() if p.grad is not None})
        self._update["after"] = self._read(parameters)
        self._align_weights(trained, f"{zlib.crc32(name.encode())}-{self._steps[name]}")
        self._append(name)

    def _align_weights(self, parameters: Mapping[str, Tensor], key: str) -> None:
        path = Path(self._settings.weights_folder, key)
        if self._settings.leads:
            whole = self._gather(parameters)
            if self._rank == 0:
                # This run may be killed at any moment. `atomic_path` would leave its file in the folder that is sent.
                partial = path.parent.with_suffix(".part")
                partial.write_bytes(encode({name: x.detach() for name, x in whole.items()}))
                partial.replace(path)
        elif path.exists():
            saved = {name: self._perturb(x) for name, x in decode(path.read_bytes()).items() if name in parameters}
            if self._is_split:
                self._models[0].load_state_dict(saved, strict=False)
                return
            for name, values in saved.items():
                if parameters[name].shape == values.shape:
                    parameters[name].data.copy_(values)

    def _perturb(self, x: Tensor) -> Tensor:
        if not (self._settings.perturbation and x.is_floating_point()):
            return x
        noise = torch.randn(x.shape, generator=self._noise, device="cpu").to(x.device)
        return (x * (1 + self._settings.perturbation * noise)).to(x.dtype)

    def _append(self, name: str) -> None:
        update = self._update
        self._steps[name] += 1
        update["optimizer"] = name
        update["step"] = self._steps[name]
        update["buffers"] = self._read(self._list_buffers(of_norms=False))
        update["statistics"] = self._read(self._list_buffers(of_norms=True))
        if any(x["values"].dtype in (torch.float16, torch.bfloat16) for x in update["after"].values()):
            self._trace["features"]["low_precision"] = ""
        self._trace["updates"].append(update)
        self._update = create_update()
        self._at_backward = None
        prepared = [self.count_steps(optimizer) for optimizer in self._prepared]
        most = max(prepared, default=0) or max(self._steps.values())
        self._first_update_at = self._first_update_at or time.monotonic()
        if self._settings.may_extend and name != END and all(prepared) and most == self._trace["steps"]:
            step_s = (time.monotonic() - self._first_update_at) / max(most - 1, 1)
            self.extension.extend(step_s)
        if name != END and most >= self._trace["steps"] * (1 if all(prepared) else MAX_EXTENSION):
            self.is_complete = True
            self._on_complete(self._trace)


def create_update() -> UpdateRecord:
    """Return an empty `UpdateRecord`, to be filled during the next optimizer step."""
    return UpdateRecord(
        optimizer="",
        step=0,
        is_prepared=False,
        has_closure=False,
        options={},
        start={},
        inputs=[],
        input_elements=0,
        losses=[],
        line="",
        before={},
        gradients={},
        after={},
        buffers={},
        statistics={},
    )


def _take_excerpts(tensors: Mapping[str, Tensor]) -> Excerpts:
    return {name: take_excerpt(x) for name, x in tensors.items() if not (nn.parameter.is_lazy(x) or x.is_meta)}


def _summarize_rows(x: Tensor) -> Tensor:
    """Return a fingerprint for each row of a tensor, which zero padding does not change but a sign flip does."""
    rows = x.detach().cpu().reshape(len(x), -1).real.double()
    return torch.tensor((rows.abs() + rows / 2).sum(1).tolist(), dtype=torch.float64, device="cpu")


def _make_unique(name: str, taken: Iterable[str]) -> str:
    count = sum(other.partition(" #")[0] == name for other in taken)
    return f"{name} #{count + 1}" if count else name


def _list_trained(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _list_options(optimizer: Optimizer) -> Iterator[tuple[str, float]]:
    for k, group in enumerate(optimizer.param_groups):
        for name, value in group.items():
            for i, x in enumerate(value if isinstance(value, tuple) else (value,)):
                if isinstance(x, float | int) or (isinstance(x, Tensor) and x.numel() == 1):
                    yield name + f"[{i}]" * isinstance(value, tuple) + f" of group {k}" * (k > 0), float(x)


def _find_leaves(loss: Tensor) -> list[Tensor]:
    """Return the tensors that the backward pass of ``loss`` computes gradients for."""
    nodes: list[Any] = [loss.grad_fn]
    seen = set(nodes)
    for node in nodes:  # grows while it is read
        for child, _ in () if node is None else node.next_functions:
            if child not in seen:
                seen.add(child)
                nodes.append(child)
    return [node.variable for node in nodes if hasattr(node, "variable")]


# -- extension ---------------------------------------------------------------------------------------------------------
# Decides how far a check without ``--steps`` goes: past the first epoch, where scripts evaluate, save and adapt, and
# from there to the end of a short script. If a stage takes too long, the check ends where that stage began.


class RunExtension:
    """Raises the ``steps`` of a trace. Nothing predicts how long an evaluation takes, so ``give_up`` gets the trace of
    the last stage when the time is over.
    """

    def __init__(self, trace: Trace, weights_folder: str, give_up: Callable[[Trace], None]) -> None:
        self._trace = trace
        self._weights_folder = Path(weights_folder)
        self._give_up = give_up
        self._timer: threading.Timer | None = None
        self._before_ending: Trace | None = None

    def extend(self, step_s: float) -> None:
        """Go on from a trace that has reached its ``steps``, if that fits into time, memory and disk."""
        if self.give_up_ending():
            return
        trace = self._trace
        done, wanted = trace["steps"], trace["batches"] + 1
        trace_B = sum(getattr(leaf, "nbytes", 0) for leaf in tree_leaves(trace["updates"]))
        weights_B = sum(file.stat().st_size for file in self._weights_folder.iterdir())
        most = min(MAX_STEPS, int(done / max(trace_B / MAX_TRACE_B, weights_B / MAX_WEIGHTS_B, 1e-9)))
        if done >= wanted and most > done:
            self._before_ending = self._begin_stage(most, MAX_ENDING_S)
        elif done < wanted <= most and (wanted - done) * step_s <= MAX_EXTENSION_S:
            self._begin_stage(wanted, MAX_EXTENSION_S)

    def _begin_stage(self, steps: int, time_s: float) -> Trace:
        if self._timer is not None:
            self._timer.cancel()
        reached = copy.copy(self._trace)
        reached.update(copy.deepcopy({k: x for k, x in reached.items() if k != "updates"}))  # type: ignore[typeddict-item]
        reached["updates"] = list(reached["updates"])
        self._timer = threading.Timer(time_s, self._give_up, [reached])
        self._timer.daemon = True
        self._timer.start()
        self._trace["steps"] = steps
        return reached

    def give_up_ending(self) -> bool:
        """End the check before its last stage, if that has begun; return whether it has."""
        if self._before_ending is not None:
            self._give_up(self._before_ending)
        return self._before_ending is not None

    def note_end(self, steps: int) -> None:
        """Let later runs stop soon after the ``steps`` with which the script has ended."""
        if self._before_ending is not None:
            self._trace["steps"] = min(steps + 1, MAX_STEPS)
