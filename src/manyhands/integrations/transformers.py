"""Hugging Face's Trainer on manyhands workers. Change the import, and start the script with ``manyhands run``.

    from manyhands.integrations.transformers import Trainer

The workers divide each batch, so ``per_device_train_batch_size`` is the batch of **all** workers together. Synchronous
workers then learn, log and evaluate what the stock Trainer does in one process, up to rounding and random draws.

A checkpoint has the usual model files. The state of optimizer and strategy is in its folder ``manyhands``, which the
stock Trainer does not read. Hosts without a shared disk each get a copy of the checkpoints.
"""

import contextlib
import copy
import json
import re
import shutil
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
import transformers
from accelerate.optimizer import AcceleratedOptimizer
from torch import Tensor, nn

from manyhands._internal.patching import wrap_method
from manyhands.errors import BadInput, InvalidPlan, Problem
from manyhands.integrations.transformers_evaluation import distribute_evaluation, gather_from_workers
from manyhands.parallel.interfaces import Partners
from manyhands.scripts.run.torchrun import withdraw_cpu_request
from manyhands.scripts.user_loop.checkpoints import observe_if_launched
from manyhands.scripts.user_loop.join import get_open_worker, join
from manyhands.scripts.user_loop.loading.batch_tracker import LoaderShare
from manyhands.scripts.user_loop.loading.prepared_loader import get_passes
from manyhands.scripts.user_loop.worker import LoopWorker
from manyhands.training.checkpoints.copies import copy_files
from manyhands.training.checkpoints.host_folders import HostFolders, join_distinct
from manyhands.training.checkpoints.lineage import check_one_run
from manyhands.training.checkpoints.newest import survey_folders
from manyhands.training.json_collectives import broadcast_value

#: The folder within a checkpoint that `LoopWorker.save` writes.
STATE_FOLDER = "manyhands"
#: The file that a Trainer writes last, and that is copied last: it marks a checkpoint as complete.
_LAST_FILE = "trainer_state.json"


withdraw_cpu_request()  # before the script makes its `TrainingArguments`

#: Training arguments that cannot work, each with the rule and what would work.
_UNSUPPORTED_ARGUMENTS = {
    "deepspeed": ("manyhands divides the work itself.", "Leave it out, and use --shard 1, 2 or 3."),
    "fsdp": ("manyhands divides the model itself.", "Leave it out, and use --shard 3."),
    "parallelism_config": ("manyhands divides the model itself.", "Leave it out, and use --mesh."),
    "auto_find_batch_size": ("all workers need the same batches.", "Set per_device_train_batch_size."),
    "enable_jit_checkpoint": ("all workers have to save at the same step.", "Use save_steps."),
    "save_on_each_node": ("worker 0 writes the files, and each node gets a copy.", "Leave it out."),
}

#: Workers that a trainer has opened rather than the script, and that the next training may therefore close.
_opened_by_trainers = weakref.WeakSet[LoopWorker]()


class Trainer(transformers.Trainer):
    """A drop-in `transformers.Trainer` that runs on manyhands workers, with the same arguments. All workers have to
    call `train`, `evaluate` and `predict`.

    The strategy is that of ``manyhands run``, or of a call of `mh.join` before. To use another subclass of the stock
    Trainer, combine the two as `Seq2SeqTrainer` does.
    """

    def __init__(self, model: nn.Module | None = None, args: Any = None, *more: Any, **options: Any) -> None:
        args = transformers.TrainingArguments(output_dir="tmp_trainer") if args is None else args
        if problems := list(_find_argument_problems(args)):
            raise InvalidPlan(problems)
        self._worker = _open_worker()
        _set_rank_and_device(args, self._worker)
        self._shares: deque[LoaderShare] = deque()  # of the batches that were read ahead
        self._filler = False  # whether the current batch has only other workers' samples
        self._tokens = 0  # that this worker has seen since the workers last added theirs
        self._warned_hosts: set[str] = set()  # that could not keep a checkpoint
        super().__init__(model, args, *more, **options)

    @property
    def worker(self) -> LoopWorker:
        """The `LoopWorker` of this process, as returned by `mh.join`."""
        return get_open_worker() or self._worker

    def train(self, resume_from_checkpoint: Any = None, trial: Any = None, *more: Any, **options: Any) -> Any:
        """Train as the stock Trainer does; afterwards the model has the synchronized weights."""
        worker = self._worker = _open_fresh_worker()
        replicas = 1 if worker.plan.strategy.uses_whole_batch else worker.coordinator.replicas.size
        if trial is not None and worker.size > 1:
            raise BadInput(
                "hyperparameter_search() on several workers: each would draw other trials. Start a run for each trial."
            )
        if worker.plan.micro_batches > 1:
            raise BadInput(
                f"micro_batches={worker.plan.micro_batches} with a Trainer, which accumulates by itself. Use "
                "gradient_accumulation_steps."
            )
        if self.args.train_batch_size < replicas:
            raise BadInput(
                f"per_device_train_batch_size={self.args.train_batch_size} on {replicas} workers: they divide each "
                f"batch, so some would never have a sample. Use {replicas} or more, and accumulate fewer batches."
            )
        generates = getattr(self.args, "predict_with_generate", False)
        if generates and worker.coordinator.split and worker.plan.shard == 3 and self.model.config.is_encoder_decoder:
            raise BadInput(
                "predict_with_generate with shard=3: generate() calls the encoder alone, but sharded parameters are "
                "gathered only in a call of the whole model. Use shard=1."
            )
        if resume_from_checkpoint:
            resume_from_checkpoint = fetch_from_hosts(worker, resume_from_checkpoint, Path(self.args.output_dir))
        # Wrapped rather than overridden, because a subclass may replace this method without calling ours.
        with wrap_method(self, "training_step", self._step_on_share):
            return super().train(resume_from_checkpoint, trial, *more, **options)

    def _prepare_for_training(self, max_steps: int, train_dataloader: Any, resume_from_checkpoint: Any) -> Any:
        worker = self.worker
        self.create_optimizer()
        optimizer = self.optimizer
        while isinstance(optimizer, AcceleratedOptimizer):
            optimizer = optimizer.optimizer
        loader = worker.prepare(getattr(train_dataloader, "base_dataloader", train_dataloader))
        if hasattr(train_dataloader, "set_epoch"):
            loader.set_epoch = train_dataloader.set_epoch
        example = self._prepare_inputs(dict(get_passes(loader).first_batch())) if worker.coordinator.split else None
        worker.prepare(self.model, optimizer, example=example)
        prepared = super()._prepare_for_training(max_steps, loader, resume_from_checkpoint)
        worker.prepare(self.lr_scheduler, self.accelerator.scaler)
        return prepared

    # -- a step ----------------------------------------------------------------------------------------------------

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: torch.device) -> Any:
        """Return this worker's shares of the batches of one update, and the number of labels in the whole batches.

        Workers that do not synchronize in every step estimate that number from their own parts.
        """
        shares = self._shares
        loaders = self.worker.coordinator.loaders
        shares.clear()

        def iter_and_record_shares() -> Iterator[Any]:
            for batch in epoch_iterator:
                assert loaders.current is not None
                shares.append(loaders.current)
                yield batch

        batches, labels = super().get_batch_samples(iter_and_record_shares(), num_batches, device)
        if labels is None:
            return batches, None
        own = [batch for batch, share in zip(batches, shares, strict=True) if share.own]
        count = float(self._get_num_items_in_batch(own, device) or 0)
        if self.worker.plan.strategy.aggregates_gradients:
            count = self._sum_over_workers(count, "begins a step")
        else:
            count = max(count, 1) * sum(s.total for s in shares) / max(sum(s.own for s in shares), 1)
        return batches, torch.tensor(count, device=device)

    def _step_on_share(self, step: Callable[..., Tensor], model: nn.Module, inputs: Any, labels: Any = None) -> Any:
        """Run ``training_step`` on this worker's share of a batch. Return the whole batch's loss, or only this worker's
        contribution if the strategy does not average gradients.

        A model that takes the number N of labels divides its sum by it, so the workers' losses add up to the batch's. A
        model that ignores N is weighted by its own mean.
        """
        worker = self.worker
        coordinator = worker.coordinator
        share = self._shares.popleft()
        coordinator.loaders.select_training_share(share)
        self._filler = not share.own
        fraction = (share.hi - share.lo) / share.total
        if labels is not None and coordinator.losses.reduction == "mean":
            labels = labels * fraction
        coordinator.losses.constants[:] = [] if labels is None else [float(labels)]
        if (labels is None or not self.model_accepts_loss_kwargs) and self.compute_loss_func is None:
            coordinator.losses.constants.append(self.current_gradient_accumulation_steps)  # as the Trainer divides
        with worker.accumulate(bool(self._shares)):
            loss = step(model, inputs, labels)
        if worker.plan.strategy.aggregates_gradients:
            return coordinator.reduce_loss(loss)
        return torch.zeros_like(loss) if self._filler else loss if coordinator.has_summed else loss * fraction

    # -- metrics ---------------------------------------------------------------------------------------------------

    def _sum_over_workers(self, value: float, activity: str) -> float:
        """Sum ``value`` over the data-parallel workers that share a batch. Collective."""
        values: list[float] = gather_from_workers(self.worker, value, activity)
        if self.worker.plan.strategy.uses_whole_batch:
            return values[0]
        return sum(values) * self.worker.coordinator.replicas.size / len(values)  # ranks of a replica have one value

    def _reduce_logged_loss(self) -> None:
        if not self.worker.plan.strategy.aggregates_gradients:
            self._tr_loss.fill_(self._sum_over_workers(self._tr_loss.item(), "logs the loss"))

    def _maybe_log_save_evaluate(self, *args: Any, **kwargs: Any) -> None:
        if self.control.should_log and self.state.global_step > self._globalstep_last_logged:
            self._reduce_logged_loss()
        super()._maybe_log_save_evaluate(*args, **kwargs)

    def _track_num_input_tokens(self, inputs: Any) -> None:
        before = self.state.num_input_tokens_seen
        super()._track_num_input_tokens(inputs)
        self._tokens += 0 if self._filler else self.state.num_input_tokens_seen - before
        self.state.num_input_tokens_seen = before

    def floating_point_ops(self, inputs: Any) -> Any:
        """Estimate FLOPs as the stock Trainer does, for this worker's samples and its shard of the model."""
        return 0 if self._filler else super().floating_point_ops(inputs)

    def store_flos(self) -> None:
        """Add all workers' FLOP and token counts to the trainer state, before it is logged or saved. Collective."""
        self.current_flos: float = self._sum_over_workers(self.current_flos, "logs or saves")
        self.state.num_input_tokens_seen += round(self._sum_over_workers(self._tokens, "logs or saves"))
        self._tokens = 0
        super().store_flos()

    def _finalize_training(self, *args: Any, **kwargs: Any) -> Any:
        best = gather_from_workers(self.worker, self.state.best_model_checkpoint, "ends the training")
        if self.args.load_best_model_at_end and len(set(best)) > 1:
            raise BadInput(
                f"load_best_model_at_end, but not all workers see {best[0]}. Use an output_dir that all nodes see."
            )
        self.worker.synchronize()
        self._reduce_logged_loss()
        return super()._finalize_training(*args, **kwargs)

    def evaluation_loop(self, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        """Evaluate the synchronized weights; every worker gets the whole result. Collective."""
        if self.worker.closed:
            return super().evaluation_loop(dataloader, *args, **kwargs)
        with distribute_evaluation(self, dataloader, self.worker) as batches:
            output = super().evaluation_loop(batches, *args, **kwargs)
        self.store_flos()
        # All workers have to choose the same best model and stop together, also if a metric is random.
        numbers = {name: value for name, value in output.metrics.items() if isinstance(value, int | float)}
        output.metrics.update(gather_from_workers(self.worker, numbers, "ends an evaluation")[0])
        return output

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        """Let worker 0 write the synchronized weights."""
        if not self.worker.closed:
            self.worker.synchronize()
        super().save_model(output_dir, _internal_call)

    def _save_checkpoint(self, model: nn.Module, trial: Any) -> None:
        folder = Path(self._get_output_dir(trial), f"checkpoint-{self.state.global_step}")
        with save_on_hosts(self.worker, folder, self._warned_hosts):
            super()._save_checkpoint(model, trial)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        self.worker.save(Path(output_dir, STATE_FOLDER))

    def _save_scaler(self, output_dir: str) -> None:
        """Do nothing: the scaler is saved with the optimizer."""

    def _save_rng_state(self, output_dir: str) -> None:
        """Do nothing: the random state is saved with the optimizer."""

    def _load_optimizer_and_scheduler(self, checkpoint: str) -> None:
        worker = self.worker
        strategy = worker.plan.strategy
        if Path(checkpoint, STATE_FOLDER).is_dir():
            worker.prepare(self.lr_scheduler, self.accelerator.scaler)
            worker.load(Path(checkpoint, STATE_FOLDER))
        elif strategy.exchange.partners in (Partners.SERVERS, Partners.ROUND):
            raise BadInput(
                f"Resuming {checkpoint} under {strategy}: it has no state for parameter servers. Resume it under "
                "another strategy, or start from its weights with from_pretrained()."
            )
        else:  # written by the stock Trainer, or with save_only_model
            super()._load_optimizer_and_scheduler(checkpoint)

    def _load_rng_state(self, checkpoint: str) -> None:
        if not Path(checkpoint, STATE_FOLDER).is_dir():
            super()._load_rng_state(checkpoint)
            self.worker.coordinator.random.separate(self.state.global_step)

    def _run_epoch(self, **kwargs: Any) -> None:
        if kwargs["resume_from_checkpoint"] is not None and kwargs["epoch"] == kwargs["epochs_trained"]:
            # The Trainer's position is used: it stops before a loader has ended, and may be set to skip nothing.
            passes = get_passes(kwargs["train_dataloader"])
            done = kwargs["steps_trained_in_current_epoch"]
            place = {"epoch": kwargs["epoch"] if done else kwargs["epoch"] - 1, "position": done, "ended": not done}
            passes.load_state_dict(passes.state_dict() | place)
        super()._run_epoch(**kwargs)

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        """Return the same loader, which skips the completed batches by itself."""
        return dataloader


class Seq2SeqTrainer(Trainer, transformers.Seq2SeqTrainer):
    """`transformers.Seq2SeqTrainer` on the workers of `mh.join`; see `Trainer`."""


def _find_argument_problems(args: Any) -> Iterator[Problem]:
    hooks = "_prepare_for_training", "_run_epoch", "_finalize_training", "get_resumed_dataloader"
    if not all(hasattr(transformers.Trainer, name) for name in hooks):  # or the workers would train apart, unnoticed
        rule = "its Trainer lacks methods that manyhands overrides."
        yield Problem(f"transformers {transformers.__version__}", rule, "Install transformers 5.27.")
    for name, (rule, remedy) in _UNSUPPORTED_ARGUMENTS.items():
        if getattr(args, name, None):
            yield Problem(f"TrainingArguments with {name}", rule, remedy)
    if (optim := getattr(args.optim, "value", args.optim)).endswith(("lomo", "layerwise")):
        yield Problem(f"optim={optim}", "it updates before gradients are exchanged.", "Use e.g. optim=adamw_torch.")
    if args.world_size > 1:
        yield Problem(
            "A Trainer under a launcher such as torchrun, with GPUs or use_cpu=True",
            "TrainingArguments then connects the ranks for DistributedDataParallel.",
            f"Start it with: manyhands run --workers {args.world_size} SCRIPT. On several hosts, leave out use_cpu.",
        )


def _set_rank_and_device(args: Any, worker: LoopWorker) -> None:
    """Set the worker's rank and device in the `TrainingArguments`, so that only worker 0 writes files and logs.
    Accelerate keeps the original distributed state, and so still sees a single process.
    """
    if worker.size > 1 and args.device.type != worker.device.type:
        raise BadInput(
            f"TrainingArguments has chosen {args.device.type}, but the workers compute on {worker.device.type}. To "
            "train on the CPU, set both use_cpu=True and --device cpu; on GPUs, start one worker for each."
        )
    if args.device.type == worker.device.type == "cuda":  # TrainingArguments takes all GPUs, beginning with the first
        vars(args).update(_setup_devices=worker.device, _n_gpu=1)
        torch.cuda.set_device(worker.device)
    if not worker.is_main:
        state = args.distributed_state = copy.copy(args.distributed_state)
        state.process_index = state.local_process_index = worker.rank


def _open_worker() -> LoopWorker:
    if (worker := get_open_worker()) is None:
        _opened_by_trainers.add(worker := join())
    return worker


def _open_fresh_worker() -> LoopWorker:
    """Return a worker that has no optimizer yet, since strategy state and checkpoints belong to one training run."""
    worker = _open_worker()
    coordinator = worker.coordinator
    if not coordinator.learners:
        return worker
    if coordinator.split or coordinator.comm.servers is not None or coordinator.learners[0].replica.sliced:
        raise BadInput(
            "A second training in one script, with parameter servers or a divided model or optimizer: these are set up "
            "once. Start the script again for it, e.g. with resume_from_checkpoint."
        )
    if worker not in _opened_by_trainers:
        raise BadInput(
            "trainer.train() on a worker that has an optimizer already: a Trainer prepares its own, once for each "
            "worker. Call worker.close() and mh.join() before it."
        )
    worker.close()
    return _open_worker()


# -- transformers checkpoints ------------------------------------------------------------------------------------------
# Keep a Trainer's ``checkpoint-N`` folders on every host, where the hosts have no shared disk.
#
# Worker 0 writes the stock Trainer's files, which are copied to the other hosts here. `LoopWorker.save` and
# `LoopWorker.load` do the same for the folder `STATE_FOLDER`. All functions are collective.


@contextlib.contextmanager
def save_on_hosts(worker: LoopWorker, folder: Path, warned: set[str]) -> Iterator[None]:
    """Prepare a checkpoint's ``folder`` for the block that writes it; then copy it, and rotate as worker 0 did."""
    comm = worker.coordinator.comm
    gather_from_workers(worker, None, "begins a checkpoint")
    with observe_if_launched(comm, folder, warned) as folders:
        if worker.is_main or (folders is not None and comm.rank in folders.writers):
            shutil.rmtree(folder / STATE_FOLDER, ignore_errors=True)  # of an earlier run
            folder.mkdir(parents=True, exist_ok=True)  # every worker looks for it, if it is the best so far
            (folder / _LAST_FILE).unlink(missing_ok=True)
        comm.barrier()
        before = set(folder.parent.glob("checkpoint-*"))
        yield
        gather_from_workers(worker, None, "ends a checkpoint")
        if folders is None or folders.is_shared:
            return
        errors = folders.errors | _copy_stock_files(folders, source=0)
        folders.warn(errors)
        rotated = broadcast_value(comm, [path.name for path in before if not path.exists()])
        has_state = folders.all_gather(any(folder.glob(f"{STATE_FOLDER}/checkpoints/step-*")))
        if comm.rank in folders.writers and comm.rank not in errors and has_state[comm.rank] == any(has_state):
            for name in rotated:
                shutil.rmtree(folder.parent / name, ignore_errors=True)


def fetch_from_hosts(worker: LoopWorker, resumed: bool | str | Path, output_dir: Path) -> bool | str | Path:
    """Give every host the checkpoint that ``resume_from_checkpoint`` names, and the best one; return the former."""
    comm = worker.coordinator.comm
    gather_from_workers(worker, None, "resumes")
    parent = output_dir if isinstance(resumed, bool) else Path(resumed).parent
    numbered = (path for path in parent.glob("checkpoint-*") if re.fullmatch(r"checkpoint-\d+", path.name))
    found = numbered if isinstance(resumed, bool) else [Path(resumed)]
    names = [path.name for path in found if (path / _LAST_FILE).is_file()]
    with observe_if_launched(comm, parent, set()) as folders:
        if folders is None or folders.is_shared:  # a kill may have left the newest one incomplete
            return str(parent / _find_newest(names)) if names and resumed is True else resumed
        names = [name for own in folders.all_gather(names) for name in own]
        if not names:
            raise BadInput(
                f"There is no checkpoint to resume from in {parent if resumed is True else resumed}, on any host "
                f"({join_distinct(folders.hosts)}). Leave out resume_from_checkpoint to start a new run."
            )
        newest = parent / _find_newest(names)
        _fetch_folder(worker, newest)
        best = json.loads((newest / _LAST_FILE).read_bytes()).get("best_global_step")
        if best is not None:
            _fetch_folder(worker, parent / f"checkpoint-{best}")
    return str(newest)


def _find_newest(names: Iterable[str]) -> str:
    return max(names, key=lambda name: (len(name), name))


def _fetch_folder(worker: LoopWorker, folder: Path) -> None:
    """Copy the stock files of a checkpoint from the first host that has them all, if any has."""
    with observe_if_launched(worker.coordinator.comm, folder, set()) as folders:
        assert folders is not None
        surveys = survey_folders(folders.comm, folder / STATE_FOLDER)
        check_one_run([survey.entries for survey in surveys], folders.hosts, folders.paths)
        is_complete = folders.all_gather((folder / _LAST_FILE).is_file())
        if not any(is_complete):
            return
        errors = folders.errors | _copy_stock_files(folders, source=is_complete.index(True))
        for rank in [rank for rank in errors if not is_complete[rank] or rank in folders.writers]:
            raise BadInput(f"{folders.paths[rank]} cannot be written on host {folders.hosts[rank]}: {errors[rank]}.")
        if any(survey.entries or survey.damaged for survey in surveys):
            (folder / STATE_FOLDER).mkdir(exist_ok=True)  # which tells the Trainer to call `LoopWorker.load`


def _copy_stock_files(folders: HostFolders, *, source: int) -> dict[int, str]:
    own = [path.name for path in folders.own.iterdir() if path.is_file()] if folders.comm.rank == source else []
    names = sorted((name for name in own if not name.startswith(".")), key=lambda name: name == _LAST_FILE)
    return copy_files(folders, broadcast_value(folders.comm, names, first=source), source=source)
