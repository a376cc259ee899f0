"""Connects the user's models, optimizers and loaders to the coordinator: `LoopWorker.prepare`."""

import contextlib
import dataclasses
import functools
import itertools
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands._internal.graph_switch import turn_graphs_on
from manyhands._internal.patching import patch_attribute, wrap_method, wrap_module_call
from manyhands._internal.torch_compat.modules import CALL_OVERRIDE, BatchNormBase, call_override, plain_call
from manyhands._internal.torch_compat.optimizers import STEP_UNSCALES
from manyhands.communication.communicator import Communicator
from manyhands.engine.acceleration import yield_to_worker
from manyhands.engine.compiled import compile_call
from manyhands.engine.kernels.bindings import library
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.patches.optimizer_step import use_native_update
from manyhands.engine.tape import support
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Partners, from_wire, to_wire
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.scripts.user_loop.loading.batch_tracker import (
    ACCELERATE_ADVICE,
    DividedLoader,
    LoaderPasses,
    is_divided,
    make_divided_loader,
)
from manyhands.scripts.user_loop.loading.prepared_loader import get_passes
from manyhands.scripts.user_loop.step import optimizer_step, partitioned_model, whole_batch
from manyhands.scripts.user_loop.step.learner import OptimizerDriver
from manyhands.scripts.user_loop.step.native_steps import NativeSteps
from manyhands.scripts.user_loop.step.unprepared import UnpreparedOptimizers
from manyhands.tasks.optim import optimizers
from manyhands.tasks.optim.update_rules import is_supported_by_server
from manyhands.training.plan import PlanEnvironment, resolve
from manyhands.training.plan.engines import FOLLOWING_ENGINES
from manyhands.training.plan.validation import WORKER_STATISTICS
from manyhands.training.rank_checks.settings import (
    RankSettings,
    check_same_samples,
    check_same_settings,
    describe_loader,
    describe_model,
    describe_optimizer,
)

log = logging.getLogger(__name__)

#: After this many further trainings, as in cross-validation, a warning explains how to free the earlier ones.
MAX_TRAININGS = 2
KEPT_MODELS_WARNING = (
    "every prepared model stays in memory and is part of each checkpoint. To free the earlier ones, call "
    "worker.reset() before preparing the next training"
)
_SAME_OBJECTS_RULE = "All workers have to prepare the same."
_FIRST_PREPARE_HINT = (
    "Start them with the same arguments, code and files, and draw random data or splits after mh.join()."
)
_LATER_PREPARE_HINT = (
    "Random numbers are a likely cause: once an optimizer is prepared, each worker draws its own. Draw data, splits "
    "and options before that, or with a seeded generator."
)
_LOCAL_SAMPLES_HINT = "A loader that has only this worker's samples needs no prepare()."


class _PreparedObject(NamedTuple):
    """An argument of `prepare` and the object returned for it. The original is kept so that its id stays unique."""

    original: Any
    result: Any


class PreparedObjects:
    """The objects that a worker has prepared. Closing ``hooks`` restores them."""

    def __init__(self, coordinator: Coordinator, facts: PlanEnvironment, hooks: contextlib.ExitStack) -> None:
        self._coordinator = coordinator
        self._facts = facts
        self._hooks = hooks
        self._plan = coordinator.plan
        self._comm = coordinator.comm
        self._divider = coordinator.divider
        self._results: dict[int, _PreparedObject] = {}  # by the id of the original
        self._plain_mean = coordinator.exchanges_at_once
        self._trainings = 0  # calls with a model and an optimizer after the first update
        self._whole_batch = hooks.enter_context(whole_batch.provide_whole_batch(coordinator))
        #: Watches optimizers that step without being prepared.
        self.unprepared = UnpreparedOptimizers(coordinator, hooks)
        #: Schedulers, scalers and whatever else is only saved and loaded.
        self.others: list[Any] = []
        #: Loaders before this one belong to an earlier training, such as another fold.
        self.first_loader = 0
        #: Records and replays the steps, unless the plan has another engine or splits the model.
        self.native = self._start_native_steps()

    def add(self, objects: Sequence[Any], example: Any) -> list[Any]:
        """Prepare those of ``objects`` that are new; return what the loop uses in their place. Collective."""
        unwrapped = map(self._unwrap_accelerate, objects)
        unique = {id(x): x for x in unwrapped if x is not None and not isinstance(x, DividedLoader)}
        new = [x for key, x in unique.items() if key not in self._results]
        if new:
            self._add_new(new, example)
        return [self._results[id(x)].result if id(x) in self._results else x for x in objects]

    def _unwrap_accelerate(self, x: Any) -> Any:
        """Return the optimizer or prepared loader inside a wrapper of Accelerate, and other objects as they are.

        Its optimizer skips steps while it accumulates, so only those of the inner one are updates.
        """
        if not any(kind.__module__.startswith("accelerate.") for kind in type(x).__mro__):
            return x
        if isinstance(x, Optimizer):
            if vars(x)["scaler"] is None or id(vars(x)["optimizer"]) in self._results:
                return self._unwrap_accelerate(vars(x)["optimizer"])
            rule = "with a gradient scaler, it bypasses the step that workers share"
        elif isinstance(x, torch.utils.data.DataLoader):
            if isinstance(inner := getattr(x, "base_dataloader", None), DividedLoader):
                return inner
            rule = "Accelerate would take each worker for the only one, and gather no metrics"
        else:
            return x
        raise BadInput(f"worker.prepare() of Accelerate's {type(x).__name__}: {rule}. Instead, {ACCELERATE_ADVICE}.")

    def _add_new(self, objects: Sequence[Any], example: Any) -> None:
        kinds = [_classify_object(x) for x in objects]
        self._coordinator.announce(Event.PREPARE)
        if "optimizer" in kinds:
            self.unprepared.release_models()
        check_same_objects(objects, kinds, self._comm, is_later=bool(self._coordinator.learners))
        if "loader" in kinds and "optimizer" in kinds:
            self.first_loader = len(self._coordinator.loaders)
        if "model" in kinds and "optimizer" in kinds and self._comm.step:
            self._trainings += 1
            if self._trainings == MAX_TRAININGS:
                self._coordinator.warn_main("trainings", KEPT_MODELS_WARNING)
        adders: dict[str, Callable[[Any], Any]] = {
            "model": self._add_model,
            "loader": self._add_loader,
            "optimizer": functools.partial(self._add_optimizer, example=example),
            "object": self.others.append,
        }
        for kind, add in adders.items():
            for x in itertools.compress(objects, [k == kind for k in kinds]):
                result = add(x)
                self._results[id(x)] = _PreparedObject(x, x if result is None else result)
        if "optimizer" in kinds:
            self._coordinator.random.separate(0)

    # -- models ----------------------------------------------------------------------------------------------------

    def _add_model(self, model: nn.Module) -> None:
        self._hooks.enter_context(yield_to_worker(model))
        for name, module in model.named_modules():
            where = f"{type(module).__name__} ({name or 'the model itself'})"
            if isinstance(module, nn.parallel.DistributedDataParallel) and self._comm.size > 1:
                raise BadInput(
                    f"worker.prepare() of a model with {where}, which communicates by itself. Prepare the plain model."
                )
            if isinstance(module, nn.SyncBatchNorm) and self._comm.size > 1:
                if self._whole_batch is None:
                    raise BadInput(f"worker.prepare() of a model with {where}, but {whole_batch.UNAVAILABLE_REASON}")
                self._hooks.enter_context(self._coordinator.statistics.share(module))
            elif isinstance(module, BatchNormBase):
                self._divider.min_samples = 2  # one sample has no variance
                if self._plan.batch_norm != WORKER_STATISTICS and self._comm.size > 1:
                    self._hooks.enter_context(self._coordinator.statistics.share(module))
        with self._comm.count_as("control"):
            for name, tensor in itertools.chain(model.named_parameters(), model.named_buffers()):
                if self._comm.size > 1 and tensor.layout is torch.strided:
                    self._comm.broadcast(first := to_wire(tensor, name)).wait()
                    if not torch.equal(value := from_wire(first, tensor), tensor):
                        tensor.data.copy_(value)
        self._coordinator.models.append(model)
        self.unprepared.note_model()
        self._start_engine(model)

    def _start_engine(self, model: nn.Module) -> None:
        engine, enter = self._plan.engine, self._hooks.enter_context
        if engine == "compiled":
            enter(patch_attribute(model, CALL_OVERRIDE, compile_call(plain_call(model))))
        elif engine != "eager" and call_override(model) is None:
            if self.native is None:
                enter(use_native_layers(model))
            else:
                self.native.adopter.add_model(model)

    def _start_native_steps(self) -> NativeSteps | None:
        if self._plan.engine not in FOLLOWING_ENGINES or self._coordinator.split:
            return None
        if obstacle := support.find_obstacle():
            is_asked_for = self._plan.engine != "auto" or library.load() is not None
            level = logging.WARNING if is_asked_for and self._comm.rank == 0 else logging.DEBUG
            log.log(level, "engine=%s: torch computes the steps, since %s", self._plan.engine, obstacle)
            return None
        if self._plan.engine == "graph":
            self._hooks.enter_context(turn_graphs_on())
        native = NativeSteps(self._coordinator)
        self._hooks.callback(native.adopter.close)
        return native

    # -- loaders ---------------------------------------------------------------------------------------------------

    def _add_loader(self, loader: Any) -> DividedLoader:
        loaders = self._coordinator.loaders
        if self._coordinator.shares is not None:
            self._coordinator.shares.check_loader(loader)
        with contextlib.suppress(TypeError, AttributeError):
            self._coordinator.losses.lengths.append(len(loader.dataset))
        passes = LoaderPasses(loader, self._divider, loaders, looks_ahead=self._plan.micro_batches > 1)
        self._coordinator.broadcast_order(passes)
        loaders.append(passes)
        return make_divided_loader(passes)

    def forget(self, loader: DividedLoader) -> None:
        """Stop tracking a prepared loader, and release it."""
        passes = get_passes(loader)
        del self._results[id(passes.loader)]
        self._coordinator.loaders.forget(passes)

    def _get_example_input(self) -> Any:
        """Return the model's arguments from the first batch of the first loader."""
        if not self._coordinator.loaders:
            raise BadInput(
                "A plan that splits the model calls it once to see its layers, so it needs a batch. Prepare the loader "
                "together with the model, or give the model's arguments: worker.prepare(…, example=x)."
            )
        batch = self._coordinator.loaders[0].first_batch()
        return batch[0] if isinstance(batch, list | tuple) else batch

    # -- optimizers ------------------------------------------------------------------------------------------------

    def _add_optimizer(self, optimizer: Optimizer, example: Any) -> None:
        coordinator, enter = self._coordinator, self._hooks.enter_context
        enter(yield_to_worker(optimizer))
        self.unprepared.note_prepared()
        parameters = {p for group in optimizer.param_groups for p in group["params"]}
        models = [model for model in coordinator.models if not parameters.isdisjoint(model.parameters())]
        self._check_optimizer(optimizer, parameters, models)
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        names = list(model.state_dict())
        if coordinator.split and example is None:
            example = self._get_example_input()
        connect = functools.partial(self._connect_optimizer, model, optimizer, example)
        if self.native is not None:
            self.native.adopter.add_optimizer(optimizer, connect, self.unprepared.idle_hooks)
        else:
            if self._plan.engine in FOLLOWING_ENGINES:
                enter(use_native_update(optimizer))
            enter(connect())
        learner = coordinator.learners[-1]
        enter(wrap_method(optimizer, "add_param_group", functools.partial(self._add_param_group, learner)))
        # A scaler would leave it to a fused optimizer to unscale and skip, which strategies and idle workers cannot.
        if self._comm.size > 1 or not self._plain_mean:
            enter(patch_attribute(optimizer, STEP_UNSCALES, False))
        if coordinator.split:
            enter(partitioned_model.expose_whole_model(learner, coordinator, names))
        if coordinator.split or learner.replica.sliced:
            enter(partitioned_model.expose_whole_optimizer(learner, coordinator))
        if not self._plan.strategy.aggregates_gradients:
            for module in model.modules():  # the loop may call any part of the model
                if not parameters.isdisjoint(module.parameters()):
                    enter(wrap_module_call(module, functools.partial(self._forward, learner, module)))

    def _connect_optimizer(self, model: nn.Module, optimizer: Optimizer, example: Any) -> contextlib.ExitStack:
        """Add an optimizer's driver to the coordinator, and pass its steps through that until the result is closed."""
        learner = partitioned_model.build_driver(model, optimizer, example, self._coordinator)
        self._coordinator.add(learner)
        return wrap_method(optimizer, "step", functools.partial(optimizer_step.run_step, self._coordinator, learner))

    def _check_optimizer(self, optimizer: Optimizer, parameters: set[Tensor], models: Sequence[nn.Module]) -> None:
        coordinator, plan, name = self._coordinator, self._plan, type(optimizer).__name__
        searches = isinstance(optimizer, torch.optim.LBFGS) and (
            self._plain_mean or not plan.strategy.aggregates_gradients
        )
        facts = dataclasses.replace(
            self._facts,
            elementwise=optimizers.is_elementwise(optimizer),
            stateless=optimizers.is_stateless(optimizer),
            served=is_supported_by_server(optimizer),
            optimizer_problem=None if searches else optimizers.find_gradient_problem(optimizer),
        )
        resolve(plan, facts)
        if coordinator.split and (len(models) != 1 or coordinator.learners):
            raise BadInput(
                f"worker.prepare() of {name} with a plan that splits the model: that works for one model with one "
                "optimizer. Prepare these two together, or use a mesh with only a data axis and shard=0 or 1."
            )
        if not coordinator.learners:
            return
        if plan.micro_batches > 1:
            raise BadInput(
                f"micro_batches={plan.micro_batches} with a second optimizer: it accumulates for a single one. Use "
                "`with worker.accumulate():`."
            )
        if self._comm.servers is not None or plan.strategy.exchange.partners is Partners.ROUND:
            raise BadInput(
                f"A second optimizer under {plan.strategy} on {plan.transport}: its servers hold the parameters of a "
                "single one. Use another strategy, such as synchronous or local."
            )
        if not self._plain_mean and any(
            not parameters.isdisjoint(x.gradients.parameters) for x in coordinator.learners
        ):
            raise BadInput(
                f"worker.prepare() of {name}, whose parameters another optimizer has, too: {plan.strategy} keeps state "
                "for each parameter once. To change the optimizer, call worker.reset() and prepare again."
            )

    def _forward(
        self, learner: OptimizerDriver, module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        if module.training and torch.is_grad_enabled():
            self._coordinator.before_forward(learner)
        return call(*args, **kwargs)

    def _add_param_group(
        self, learner: OptimizerDriver, add: Callable[..., None], /, *args: Any, **kwargs: Any
    ) -> None:
        add(*args, **kwargs)
        self._coordinator.lay_out(learner)


def _classify_object(x: Any) -> str:
    if isinstance(x, nn.Module):
        if any(map(nn.parameter.is_lazy, x.parameters())):
            raise BadInput(
                f"worker.prepare() of {type(x).__name__}, whose lazy layers have no parameters yet. Call the model on "
                "a batch first."
            )
        return "model"
    if isinstance(x, Optimizer):
        return "optimizer"
    if isinstance(x, list | tuple) and any(isinstance(item, nn.Module | Optimizer) for item in x[:1]):
        raise BadInput(
            "worker.prepare() of a list of models or optimizers: give each by itself, e.g. prepare(*models)."
        )
    is_data_set = isinstance(x, torch.utils.data.Dataset)
    if isinstance(x, Iterable) and not is_data_set and not isinstance(x, str | bytes | dict | Tensor):
        return "loader"
    if hasattr(x, "state_dict") and hasattr(x, "load_state_dict"):
        return "object"
    raise BadInput(
        f"worker.prepare() of a {type(x).__name__}: it takes models, optimizers, loaders, and objects with a "
        f"state_dict() such as schedulers. {'Put it into a DataLoader' if is_data_set else 'Leave it out'}."
    )


def check_same_objects(objects: Sequence[Any], kinds: Sequence[str], comm: Communicator, *, is_later: bool) -> None:
    """Raise `BadInput` on all workers unless they pass matching ``objects`` to ``prepare``. Collective.

    ``is_later``: an earlier call has prepared an optimizer. The options of further optimizers are not compared.
    """
    if comm.size == 1:
        return
    settings: RankSettings = {"arguments of prepare()": f"({', '.join(type(x).__name__ for x in objects)})"}
    datasets: dict[str, Any] = {}
    counts = Counter[str]()
    for kind, x in zip(kinds, objects, strict=True):
        counts[kind] += 1
        name = f"{kind} {counts[kind]}" if kinds.count(kind) > 1 else kind
        if kind == "model":
            settings |= describe_model(name, x)
        elif kind == "optimizer":
            settings |= describe_optimizer(name, x, with_options=not is_later)
        elif kind == "loader" and is_divided(x):  # each worker has its own samples by design
            settings[f"{name}, sampler"] = "DistributedSampler"
        elif kind == "loader":
            settings |= describe_loader(name, x)
            datasets[name] = getattr(x, "dataset", x)
    advice = " ".join(
        [
            _SAME_OBJECTS_RULE,
            _LATER_PREPARE_HINT if is_later else _FIRST_PREPARE_HINT,
            *([_LOCAL_SAMPLES_HINT] if datasets else []),
        ]
    )
    check_same_settings(settings, comm, advice=advice)
    for name, dataset in datasets.items():
        check_same_samples(name, dataset, comm, advice=advice)
