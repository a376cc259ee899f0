"""A strategy for Lightning's Fabric.

    fabric = Fabric(strategy=ManyhandsFabricStrategy("local(every=16)"))
    fabric.launch()

``fabric.setup`` and ``setup_dataloaders`` are `LoopWorker.prepare`, so all that holds for a user's loop holds here.
``fabric.all_reduce``, ``all_gather`` and torchmetrics work as under DDP: they also count the samples that fill up a
batch with fewer samples than workers. ``fabric.strategy.worker.mean`` and ``gather`` count each sample once.
"""

import contextlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

from lightning.fabric.strategies import ParallelStrategy
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands._internal.patching import patch_attribute
from manyhands.integrations.lightning_workers import WorkerStrategyMixin
from manyhands.parallel.interfaces import Strategy
from manyhands.training.plan import Plan


class ManyhandsFabricStrategy(WorkerStrategyMixin, ParallelStrategy):
    """A Fabric strategy that runs on manyhands workers. It takes the arguments of `mh.join`, and the ``example`` input
    of `LoopWorker.prepare`.
    """

    def __init__(self, plan: Plan | Strategy | str | None = None, *, example: Any = None, **options: Any) -> None:
        super().__init__(plan, **options)
        self._example = example
        self._backward_sync_control = self
        self.worker.until_close(self._patch_metric_sync(lambda _: not self._is_alone()))
        # fabric.rank_zero_first() does not ask its strategy, and without torch.distributed it would not wait.
        for module in filter(None, map(sys.modules.get, ("lightning.fabric.fabric", "lightning_fabric.fabric"))):
            self.worker.until_close(patch_attribute(module, "_InfiniteBarrier", self._barriers))
        self._support_standalone("lightning_fabric", "Fabric", ParallelStrategy)

    @contextlib.contextmanager
    def _barriers(self) -> Iterator[Callable[[], None]]:
        yield self.barrier
        self.barrier()

    def module_to_device(self, module: nn.Module) -> None:
        module.to(self.root_device)

    def setup_module(self, module: nn.Module) -> nn.Module:
        return self.worker.prepare(module)

    def setup_optimizer(self, optimizer: Optimizer) -> Optimizer:
        return self.worker.prepare(optimizer, example=self._example)

    def process_dataloader(self, dataloader: Any) -> Any:
        return self._prepare_loader(dataloader, "do not pass it to fabric.setup_dataloaders()")

    def no_backward_sync(self, module: nn.Module, enabled: bool) -> contextlib.AbstractContextManager[None]:
        return self.worker.accumulate(enabled)

    def backward(self, tensor: Tensor, module: nn.Module | None, *args: Any, **kwargs: Any) -> None:
        self._register_new_param_groups()
        super().backward(tensor, module, *args, **kwargs)

    def clip_gradients_value(self, module: nn.Module, optimizer: Optimizer, clip_val: float) -> None:
        self.precision.unscale_gradients(optimizer)
        self._exchange_gradients(optimizer)
        nn.utils.clip_grad_value_(self.precision.main_params(optimizer), clip_val)

    def save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        self.worker.synchronize()
        super().save_checkpoint(*args, **kwargs)

    def load_module_state_dict(self, module: nn.Module, state_dict: dict[str, Any], strict: bool = True) -> None:
        """Load weights into ``module``, and reset any state that the manyhands strategy derives from the weights."""
        coordinator = self.worker.coordinator
        parameters = set(module.parameters())
        learners = [x for x in coordinator.learners if not parameters.isdisjoint(x.gradients.parameters)]
        with coordinator.replace_weights(learners):
            module.load_state_dict(state_dict, strict=strict)
