"""A Lightning Trainer strategy that trains on manyhands workers. The Fabric strategy is also exported here.

    trainer = Trainer(strategy=ManyhandsStrategy("local(every=16)"))

The workers divide each training batch, so ``synchronous`` learns what Lightning's single process would. A metric that
is logged in training covers this worker's samples, unless it has ``sync_dist=True`` or is a torchmetrics object.

Every worker validates, tests and predicts on all samples, with the synchronized weights. That is no faster
than one process, but every metric is exact, however it is computed; ``all_gather`` has a single row there. With a
`DistributedSampler`, or ``use_distributed_sampler=False``, the user divides the data and metrics reduce as under DDP.

Where Lightning starts a loader twice (reloaded loaders, a continued ``fit``), it draws one more seed than the workers
do, so later shuffles differ from those of its single process.

The Trainer may be that of ``lightning`` or of ``pytorch_lightning``; import it before creating the strategy.

Checkpoints are Lightning's own, with the synchronized weights and worker 0's optimizer. The state of a relaxed
strategy, its servers or a compressor starts anew when one is resumed.
"""

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import ParallelStrategy
from torch import Tensor, nn
from torch.optim import Optimizer
from torchmetrics import Metric

from manyhands._internal.patching import patch_attribute, wrap_method
from manyhands._internal.torch_compat.trees import tree_leaves, tree_map_only
from manyhands.errors import BadInput
from manyhands.integrations.lightning_fabric import ManyhandsFabricStrategy
from manyhands.integrations.lightning_workers import WorkerStrategyMixin, rebase_class
from manyhands.parallel.interfaces import Strategy
from manyhands.scripts.user_loop.coordination.random_streams import broadcast_random_state
from manyhands.scripts.user_loop.coordination.replica_checks import broadcast_parameters
from manyhands.scripts.user_loop.loading.batch_tracker import DividedLoader, LoaderShare, is_divided
from manyhands.scripts.user_loop.loading.prepared_loader import get_passes
from manyhands.training.plan import Plan

__all__ = ["ManyhandsFabricStrategy", "ManyhandsStrategy"]


class ManyhandsStrategy(WorkerStrategyMixin, ParallelStrategy):
    """A Lightning strategy that runs a Trainer on manyhands workers. The arguments are those of `mh.join`.

    Creating it joins the workers, so do that before the script splits data at random, or seed the script.
    """

    strategy_name = "manyhands"
    is_distributed = True  # or Lightning ignores sync_dist

    def __init__(self, plan: Plan | Strategy | str | None = None, **options: Any) -> None:
        self._trainer: Any = None
        super().__init__(plan, **options)
        self._support_standalone("pytorch_lightning", "Trainer", ParallelStrategy)
        self._hooks = contextlib.ExitStack()  # from `setup_environment` to `teardown`
        self._divides = True  # the user's use_distributed_sampler
        self._loaders: dict[DividedLoader, list[LoaderShare]] = {}  # for training, each with its two newest shares
        self._share: LoaderShare | None = None  # of the batch that is trained on
        self._logged_share: LoaderShare | None = None  # the same, while a metric of that batch is logged
        self._metrics: list[Metric] = []  # of the module
        self._partial: dict[int, bool] = {}  # by a metric's id: whether it has seen only this worker's samples

    # -- the beginning and the end of a call of the Trainer --------------------------------------------------------

    def setup_environment(self) -> None:
        super().setup_environment()
        self._trainer = self.lightning_module.trainer
        self._check_trainer(self._trainer)
        connector = self._trainer._accelerator_connector
        self._divides = connector.use_distributed_sampler
        self._hooks.enter_context(patch_attribute(connector, "use_distributed_sampler", False))
        if self._trainer.state.fn == "fit":
            self._loaders.clear()
            if self.worker.coordinator.models:
                self.worker.reset()

    def _check_trainer(self, trainer: Trainer) -> None:
        plan = self.worker.plan
        several = self.worker.size > 1
        if self.worker.coordinator.split:
            raise BadInput(
                "A Trainer with a plan that splits the model: that needs every pass to be one call of the model, which "
                "training_step is not. Use shard=1, or Fabric with ManyhandsFabricStrategy."
            )
        if plan.micro_batches > 1:
            raise BadInput(
                f"A Trainer with micro_batches={plan.micro_batches}: it counts steps by itself. Use "
                f"Trainer(accumulate_grad_batches={plan.micro_batches})."
            )
        if several and self._layer_sync is not None:
            raise BadInput(
                "Trainer(sync_batchnorm=True): that needs torch.distributed. Leave it out, and give the plan "
                "batch_norm='global' (--batch-norm global)."
            )
        if several and trainer._val_check_time_interval is not None:
            raise BadInput(
                "val_check_interval is a time: workers have to validate at the same step, but each has its own clock. "
                "Give a number of batches."
            )

    def setup(self, trainer: Trainer) -> None:
        callback: type = _SynchronizationCallback
        if not isinstance(trainer, Trainer):
            callback = rebase_class(callback, Callback, sys.modules["pytorch_lightning"].Callback)
        trainer.callbacks = [
            callback(),
            *(x for x in trainer.callbacks if not isinstance(x, _SynchronizationCallback)),
        ]
        self._metrics = [x for x in self.model.modules() if isinstance(x, Metric)]
        self._partial = {}
        self._hooks.enter_context(
            self._patch_metric_sync(lambda x: self._partial.get(id(x), self._has_different_samples()))
        )
        self._hooks.enter_context(wrap_method(trainer.fit_loop.epoch_loop._results, "update_metrics", self._log))
        super().setup(trainer)

    def model_to_device(self) -> None:
        self.model.to(self.root_device)

    def _setup_model(self, model: nn.Module) -> nn.Module:
        return self.worker.prepare(model) if self._trainer.state.fn == "fit" else model

    def on_train_start(self) -> None:
        # Only now: a checkpoint has been loaded, and all workers have made their loaders with the same random numbers.
        for optimizer in self.optimizers:
            if not isinstance(optimizer, Optimizer):
                raise BadInput(
                    f"configure_optimizers() has returned a {type(optimizer).__name__}: workers can only share a "
                    "torch.optim.Optimizer. Derive it from that class."
                )
            if optimizer.param_groups:  # Lightning's mock optimizer has none
                state = optimizer.state_dict()
                self.worker.prepare(optimizer)
                if state["state"] and self.worker.coordinator.learners[-1].replica.sliced:
                    optimizer.load_state_dict(state)

    def on_train_end(self) -> None:
        self.worker.synchronize()
        self.worker.barrier()
        for learner in self.worker.coordinator.learners:  # a callback may have put in its average of own weights
            broadcast_parameters(learner)
        broadcast_random_state(self.worker.coordinator.comm, str(self.root_device))  # the script may split data again

    def teardown(self) -> None:
        self._hooks.close()
        super().teardown()

    def barrier(self, name: str | None = None) -> None:
        super().barrier()
        if name == "pre_setup":  # only worker 0 has run prepare_data(), and setup() may split data at random
            broadcast_random_state(self.worker.coordinator.comm, str(self.root_device))
        elif name == "train_dataloader()":  # new loaders replace the old ones
            while self._loaders:
                self.worker.forget(self._loaders.popitem()[0])

    def _is_alone(self) -> bool:
        # After an exception callbacks may save a checkpoint, but the other workers would not come.
        return super()._is_alone() or (self._trainer is not None and self._trainer.interrupted)

    def lightning_module_state_dict(self) -> Any:
        if not self._trainer.interrupted:
            self.worker.synchronize()
        return super().lightning_module_state_dict()

    # -- training --------------------------------------------------------------------------------------------------

    def process_dataloader(self, dataloader: Any) -> Any:
        if isinstance(dataloader, DividedLoader):  # Lightning has put it into the user's CombinedLoader
            dataloader = get_passes(dataloader).loader
        if not (self._trainer.training and self._divides):
            return dataloader
        divided = self._prepare_loader(dataloader, "pass Trainer(use_distributed_sampler=False)")
        if divided is not dataloader:
            self._loaders[divided] = []
        return divided

    def batch_to_device(self, batch: Any, device: torch.device | None = None, dataloader_idx: int = 0) -> Any:
        if self._trainer is not None and self._trainer.training:
            self._share = self._find_batch_share()
            self.worker.coordinator.loaders.select_training_share(self._share)
        return super().batch_to_device(batch, device, dataloader_idx)

    def _find_batch_share(self) -> LoaderShare | None:
        """Return this worker's share of the current batch. Lightning prefetches one batch from a loader without a
        length.
        """
        ahead = bool(getattr(self._trainer.fit_loop._data_fetcher, "batches", ()))
        for loader, newest in self._loaders.items():
            newest[:] = [*newest, *get_passes(loader).shares][-2:]
            get_passes(loader).shares.clear()  # or an endless stream would fill it
        shares = [newest[0 if ahead else -1] for newest in self._loaders.values() if newest]
        if len({share.own / share.total for share in shares}) > 1:
            self.worker.coordinator.warn_once(
                "loaders",
                "the batches of the training loaders divide differently among the workers, so samples are weighted "
                "only roughly as in one process. Use drop_last=True, and batch sizes that the workers divide evenly",
            )
        return max(shares, key=lambda share: share.total, default=None)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        self._register_new_param_groups()
        is_filler = self._share is not None and not self._share.own
        with self._track_metric_updates(), _preserve_metric_states(self._metrics if is_filler else []):
            return super().training_step(*args, **kwargs)

    def backward(self, closure_loss: Tensor, *args: Any, **kwargs: Any) -> Any:
        if self.lightning_module.automatic_optimization:  # Lightning has divided the loss by this constant
            self.worker.coordinator.losses.constants[:] = [self._trainer.accumulate_grad_batches]
        if self._share is not None:
            self.worker.coordinator.loaders.select_training_share(self._share)
        return super().backward(closure_loss, *args, **kwargs)

    def block_backward_sync(self) -> contextlib.AbstractContextManager[None]:
        return self.worker.accumulate()

    # -- metrics ---------------------------------------------------------------------------------------------------

    def _has_different_samples(self) -> bool:
        """Return whether the workers have different samples in the current stage, so that their metrics must be
        reduced.
        """
        trainer = self._trainer
        if self._is_alone() or self.worker.plan.strategy.uses_whole_batch:
            return False
        if trainer is None or not (trainer.evaluating or trainer.sanity_checking or trainer.predicting):
            return True
        stage = "test" if trainer.testing else "predict" if trainer.predicting else "val"
        loaders = tree_leaves(getattr(trainer, f"{stage}_dataloaders"))
        return not self._divides or any(map(is_divided, loaders))

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        with self._track_metric_updates():
            return super().validation_step(*args, **kwargs)

    @contextlib.contextmanager
    def _track_metric_updates(self) -> Iterator[None]:
        """Record, for each metric updated in the block, whether it has seen only this worker's samples. A hook of
        another Trainer stage may compute the metric later.
        """
        counts = [metric.update_count for metric in self._metrics]
        yield
        for metric, count in zip(self._metrics, counts, strict=True):
            if metric.update_count != count:
                self._partial[id(metric)] = self._has_different_samples()

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        rows = super().all_gather(tensor, group, sync_grads)
        return rows if self._has_different_samples() else rows[:1]

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        if self._logged_share is None or reduce_op != "mean":
            return self.all_reduce(tensor, group, reduce_op)
        own = self._logged_share.own
        total, samples = self.all_reduce(torch.stack([tensor * own, torch.full_like(tensor, own)]), group, "sum")
        return total / samples

    def _log(self, update: Callable[..., None], key: str, value: Any, batch_size: int) -> None:
        """Log a training metric; with ``sync_dist=True`` each worker is weighted by its number of samples."""
        results = self._trainer.fit_loop.epoch_loop._results
        meta = results[key].meta
        share = self._share if results.batch is not None and meta.sync.should and isinstance(value, Tensor) else None
        if share is not None and not share.own:
            value = torch.zeros_like(value) if meta.is_sum_reduction else value
            batch_size = 0
        self._logged_share = share
        try:
            update(key, value, batch_size)
        finally:
            self._logged_share = None


class _SynchronizationCallback(Callback):
    """A callback that synchronizes the workers before the user's hooks run, which a Lightning strategy cannot do.

    It is needed because Lightning does not read a loader to its end.
    """

    def on_validation_start(self, trainer: Trainer, module: LightningModule) -> None:
        if isinstance(trainer.strategy, ManyhandsStrategy):  # a script may hand its callbacks to another trainer
            trainer.strategy.worker.synchronize()

    on_train_epoch_end = on_validation_start

    def on_before_optimizer_step(self, trainer: Trainer, module: LightningModule, optimizer: Optimizer) -> None:
        if isinstance(trainer.strategy, ManyhandsStrategy) and trainer.gradient_clip_algorithm == "value":
            trainer.strategy._exchange_gradients(optimizer)


@contextlib.contextmanager
def _preserve_metric_states(metrics: list[Metric]) -> Iterator[None]:
    """Restore the states of ``metrics`` on exit."""
    states = [tree_map_only(Tensor, torch.clone, metric.metric_state) for metric in metrics]
    yield
    for metric, state in zip(metrics, states, strict=True):
        for name, value in state.items():
            setattr(metric, name, value)
