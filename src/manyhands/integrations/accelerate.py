"""Hugging Face's Accelerator on manyhands workers. Change the import, and start the script with ``manyhands run``.

    from manyhands.integrations.accelerate import Accelerator

The workers divide each batch, so synchronous ones learn what the stock Accelerator does in one process. Accordingly
``num_processes`` is 1, while ``process_index`` is the worker's rank, so that only worker 0 is the main process.

The Accelerator's methods combine the workers' values, but the functions of `accelerate.utils`, such as
``gather_object``, see one process. `Accelerator.save_state` writes Accelerate's own files, with the synchronized
weights and worker 0's optimizer; the state of a relaxed strategy or a compressor starts anew when they are loaded.
"""

import contextlib
import socket
from collections.abc import Iterator, Sequence
from typing import Any

import accelerate
import torch
from accelerate.data_loader import DataLoaderShard
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import recursively_apply, send_to_device
from torch import Tensor, nn
from torch.optim import Optimizer

from manyhands._internal.host.variables import set_variables
from manyhands._internal.patching import patch_attribute
from manyhands.errors import BadInput
from manyhands.launch.hosts.files.barrier import has_other_hosts
from manyhands.scripts.user_loop.coordination.messages import Event
from manyhands.scripts.user_loop.join import join
from manyhands.scripts.user_loop.loading.prepared_loader import DividedLoader, get_passes
from manyhands.training.json_collectives import all_gather_values

#: With any of these, Accelerate would start a process group and divide the work a second time.
_LAUNCHER_VARIABLES = ("LOCAL_RANK", "WORLD_SIZE", "PMI_SIZE", "OMPI_COMM_WORLD_SIZE", "MV2_COMM_WORLD_SIZE")


class Accelerator(accelerate.Accelerator):
    """A drop-in `accelerate.Accelerator` whose `prepare` is also `LoopWorker.prepare`, with the same arguments.

    Creating it joins the workers. The strategy is that of ``manyhands run``, or of a call of `mh.join` before.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        #: What `mh.join` has returned.
        self.worker = join()
        with set_variables(dict.fromkeys(_LAUNCHER_VARIABLES)):
            super().__init__(*args, **options)
        self._check_arguments()
        hosts = self._gather_objects(socket.gethostname())
        rank = self.worker.rank
        own = {"process_index": rank, "local_process_index": hosts[:rank].count(hosts[rank])}
        for state in (self.state, accelerate.PartialState()):  # all instances of each class share their attributes
            for name, value in (own | {"device": self.worker.device}).items():
                self.worker.until_close(patch_attribute(state, name, value))
        self._patch_process_control(accelerate.PartialState())

    def _check_arguments(self) -> None:
        if self.distributed_type != accelerate.DistributedType.NO:
            raise BadInput(
                f"Accelerate is set up for {self.distributed_type.value}, but manyhands divides the work itself. "
                "Create this Accelerator before any other Accelerator or PartialState, without DeepSpeed or FSDP; "
                "--shard takes their place."
            )
        if self.worker.size > 1 and self.device.type != self.worker.device.type:
            raise BadInput(
                f"Accelerate has chosen {self.device.type}, but the workers compute on {self.worker.device.type}. To "
                "train on the CPU, set both cpu=True and --device cpu; on GPUs, start one worker for each."
            )
        if self.use_stateful_dataloader:
            raise BadInput(
                "use_stateful_dataloader=True: that state would not follow the divided batches. Leave it out, and "
                "resume with accelerator.skip_first_batches(), or with accelerator.worker.save() and load()."
            )

    def _patch_process_control(self, state: Any) -> None:
        """Replace the methods of Accelerate's global state that do nothing in a single process."""

        def run_if(is_chosen: bool) -> Any:
            return lambda function: function if is_chosen else lambda *args, **kwargs: None

        def wait_for_everyone() -> None:  # scripts call it before they save the model, and before they read the file
            self.worker.synchronize()
            if has_other_hosts() and not self.worker.coordinator.alone:
                self.worker.barrier()

        methods = {
            "wait_for_everyone": wait_for_everyone,
            "on_main_process": run_if(state.is_main_process),
            "on_local_main_process": run_if(state.is_local_main_process),
            "on_last_process": run_if(state.is_last_process),
            "on_process": lambda function, index: run_if(state.process_index == index)(function),
            "on_local_process": lambda function, index: run_if(state.local_process_index == index)(function),
        }
        for name, method in methods.items():
            self.worker.until_close(patch_attribute(state, name, method))

    # -- preparing -------------------------------------------------------------------------------------------------

    def prepare(self, *args: Any, device_placement: Sequence[bool | None] | None = None) -> Any:
        """Prepare as the stock Accelerator does, and connect models, optimizers and loaders to the other workers."""
        placements = [None] * len(args) if device_placement is None else device_placement
        if len(placements) != len(args):
            raise ValueError(f"device_placement has {len(placements)} entries for {len(args)} objects.")
        order = sorted(range(len(args)), key=lambda i: isinstance(args[i], Optimizer))  # these need their models
        results = super().prepare(*(args[i] for i in order), device_placement=[placements[i] for i in order])
        return results if len(args) == 1 else tuple(results[order.index(i)] for i in range(len(args)))

    def prepare_model(self, model: nn.Module, *args: Any, **options: Any) -> Any:
        """Prepare a model as the stock Accelerator does, and give it worker 0's weights. Collective."""
        result = super().prepare_model(model, *args, **options)
        self.worker.prepare(model)
        return result

    def prepare_optimizer(self, optimizer: Optimizer, device_placement: bool | None = None) -> Any:
        """Connect an optimizer to the other workers, and wrap it as the stock Accelerator does. Collective."""
        if not isinstance(optimizer, AcceleratedOptimizer):
            if optimizer.state and self.device_placement:
                optimizer.load_state_dict(optimizer.state_dict())  # which moves the state to the parameters' device
            self.worker.prepare(optimizer)  # first, because the wrapper keeps the method `step` that it finds
        return super().prepare_optimizer(optimizer, device_placement=False)

    def prepare_data_loader(
        self, data_loader: Any, device_placement: bool | None = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        """Return a loader that yields this worker's part of each batch, on its device. Collective."""
        if isinstance(data_loader, _DividedShard):
            return data_loader
        if isinstance(data_loader, DividedLoader):
            divided, data_loader = data_loader, get_passes(data_loader).loader
            self.worker.forget(divided)
        with patch_attribute(self.dataloader_config, "dispatch_batches", False):
            shard = super().prepare_data_loader(data_loader, device_placement)
        self._dataloaders[-1] = self._divide(shard)
        return self._dataloaders[-1]

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return a prepared loader without its first batches, to resume within an epoch. Collective."""
        if not isinstance(dataloader, _DividedShard):
            return super().skip_first_batches(dataloader, num_batches)
        rest = self._divide(super().skip_first_batches(dataloader.whole, num_batches), dataloader.iteration)
        get_passes(rest.base_dataloader).has_checked_roles = True  # its sampler passes on the batches of the user's
        return rest

    def _divide(self, shard: DataLoaderShard, iteration: int = 0) -> _DividedShard:
        return _DividedShard(shard, self.worker.prepare(shard.base_dataloader), iteration)

    # -- a step ----------------------------------------------------------------------------------------------------

    def backward(self, loss: Tensor, **options: Any) -> None:
        """Run the backward pass as the stock Accelerator does."""
        self.worker.coordinator.losses.constants[:] = [self.gradient_accumulation_steps]  # which divides the loss
        super().backward(loss, **options)

    def no_sync(self, model: nn.Module) -> contextlib.AbstractContextManager[None]:
        """Skip the gradient exchange inside the block; see `LoopWorker.accumulate`."""
        return self.worker.accumulate()

    def clip_grad_value_(self, parameters: Any, clip_value: float) -> None:
        """Clip the gradients of the whole batch by value."""
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        self.unscale_gradients()
        self.worker.coordinator.prepare_clipping([p.grad for p in parameters if p.grad is not None])
        nn.utils.clip_grad_value_(parameters, clip_value)

    # -- collectives -----------------------------------------------------------------------------------------------

    def gather(self, tensor: Any) -> Any:
        """Join the workers' tensors, in any nesting, with each sample once; see `LoopWorker.gather`. Collective."""
        return recursively_apply(self.worker.gather, tensor, error_on_other_type=True)

    def gather_for_metrics(self, input_data: Any, use_gather_object: bool = False) -> Any:
        """Join the workers' tensors or lists of other values, with each sample once. Collective."""
        try:
            recursively_apply(lambda x: x, input_data, error_on_other_type=True)
        except TypeError:
            use_gather_object = True
        return self.worker.gather(input_data) if use_gather_object else self.gather(input_data)

    def reduce(self, tensor: Any, reduction: str = "sum", scale: float = 1.0) -> Any:
        """Combine tensors over the workers; see `LoopWorker.sum` and `LoopWorker.mean`. Collective.

        Ask for ``mean`` rather than divide a sum by ``num_processes``. As in Accelerate outside XLA, ``scale`` has no
        effect.
        """

        def combine(x: Tensor) -> Tensor:
            if reduction == "max":
                return torch.stack(self._gather_objects(x.detach())).amax(0).to(x.device)
            return self.worker.mean(x) if reduction == "mean" else self.worker.sum(x)

        return recursively_apply(combine, tensor, error_on_other_type=True)

    def pad_across_processes(self, tensor: Any, dim: int = 0, pad_index: int = 0, pad_first: bool = False) -> Any:
        """Pad tensors to the longest of all workers, except in dim 0, where `gather` needs none. Collective."""

        def pad(x: Tensor) -> Tensor:
            if not -x.ndim <= dim < x.ndim or dim % x.ndim == 0:
                return x
            missing = max(self._gather_objects(x.shape[dim])) - x.shape[dim]
            later_dims = [0, 0] * (x.ndim - 1 - dim % x.ndim)
            return nn.functional.pad(x, [*later_dims, *((missing, 0) if pad_first else (0, missing))], value=pad_index)

        return recursively_apply(pad, tensor, error_on_other_type=True)

    def check_trigger(self) -> bool:
        """Return whether any worker has called ``set_trigger`` since the last check. Collective."""
        is_set = self.flag_tensor is not None and bool(self.flag_tensor)
        self.flag_tensor: Tensor | None = None
        return self.worker.any(is_set)

    def _gather_objects(self, value: Any) -> list[Any]:
        coordinator = self.worker.coordinator
        coordinator.announce(Event.GATHER_OBJECTS)
        return all_gather_values(coordinator.comm, value)

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def load_state(self, *args: Any, **options: Any) -> Any:
        """Load a checkpoint of `save_state`, or of the stock Accelerator. Collective."""
        coordinator = self.worker.coordinator
        self.worker.barrier()  # worker 0 may still be writing it
        with coordinator.replace_weights(coordinator.learners):
            result = super().load_state(*args, **options)
        self.step: int = self._gather_objects(self.step)[0]  # it is in a file that only the earlier workers have
        return result


class _DividedShard(DataLoaderShard):
    """Accelerate's loader ``whole`` over divided batches. The prepared loader reads ahead in its place, so that it
    still knows which batch the loop has.
    """

    def __init__(self, whole: DataLoaderShard, divided: DividedLoader, iteration: int) -> None:
        self.__dict__ = dict(vars(whole), base_dataloader=divided, whole=whole, iteration=iteration)
        get_passes(divided).looks_ahead = True

    def __iter__(self) -> Iterator[Any]:
        passes = get_passes(self.base_dataloader)
        self.begin()
        self.set_epoch(self.iteration)
        try:
            for index, batch in enumerate(self.base_dataloader):
                self.end_of_dataloader = not passes.closed and passes.shares[-1].last
                if index >= self.skip_batches:
                    yield batch if self.device is None else send_to_device(batch, self.device, self._non_blocking)
            self.iteration += 1
        finally:
            self.end()
