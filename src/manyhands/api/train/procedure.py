"""Train on real workers, either started here or by an external launcher such as torchrun, and return the result."""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from manyhands.api.tasks.device_guard import run_with_modules_on_cpu
from manyhands.api.tasks.metric_checks import add_best_metric
from manyhands.api.train.build import build
from manyhands.api.train.launched_ranks import run_as_rank
from manyhands.api.train.options import EACH_EPOCH, check_options
from manyhands.api.train.own_workers import run_own_workers
from manyhands.api.train.resolve import resolve
from manyhands.api.train.restore import restore
from manyhands.api.train.result import Result
from manyhands.training.logging import trackers
from manyhands.training.plan import Plan
from manyhands.training.run import RunOptions
from manyhands.training.task import Task, check_is_task


@run_with_modules_on_cpu
def train(
    task: Task,
    plan: Plan | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    resume: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
    evaluate: str | int = "epoch",
    checkpoint: str | int = EACH_EPOCH,
    keep: int = 3,
    progress: bool = True,
    trace: str | os.PathLike[str] | None = None,
    keep_best: str | None = None,
    patience: int | None = None,
    callbacks: Sequence[Any] = (),
    log: str | Sequence[str] | None = None,
) -> Result:
    """Train ``task`` by ``plan`` on real workers. Under torchrun or mpirun this joins the ranks they started.

        result = mh.train(mh.Task(model="cnn", data="mnist", epochs=1), mh.Plan(workers=2), out="runs/first")
        result.summary.test_accuracy

    A live model that was passed in holds the final parameters afterwards, on the device where it was. If a
    factory's model has 256 MB or more and the plan partitions its parameters, no process holds all of it; those of
    ``result.model`` are then mapped from a file. Non-persistent buffers and plain attributes come back too, from the
    first replica.

    out         folder for the plan, metrics, summary and checkpoints; `manyhands add-worker` adds workers through it
    resume      continue exactly from the newest good checkpoint in ``out``, also in the middle of an epoch and on
                another number of workers. Under a launcher, each host keeps the checkpoints in its own ``out``, and
                one host that has them is enough
    evaluate    when to evaluate: every ``epoch``, at the ``end``, ``never``, or a number of steps between evaluations
    checkpoint  when to write a checkpoint: every ``epoch``, or the number of steps or the time between them
                (``30s``, ``5m``, ``1h``); there is always one at the ``end``. The default for a file whose epochs
                take under a second is ``1m``
    keep        how many of the newest checkpoints are kept
    keep_best   ``test_loss``, ``test_accuracy`` or a metric: the checkpoint of the best evaluation is kept too, as
                ``best`` in the folder
    patience    the run ends after this many evaluations without a better ``keep_best`` (default: ``test_loss``)
    callbacks   objects with ``on_step``, ``on_evaluate`` or ``on_checkpoint``, called with a
                `training.callbacks.Moment` in worker 0's process; one that returns True ends the run. The record
                has ``step``, ``epoch``, ``loss``, ``lr``, ``metrics``, ``out`` and ``checkpoint``
    log         trackers that record the run: ``tensorboard``, ``wandb``, ``mlflow`` (`training.logging.trackers`)
                or ``none``; by default TensorBoard, if it is installed
    trace       a file for Perfetto that shows what each worker did when (`training.logging.trace_recorder`)

    A run keeps its engine and defaults across upgrades. Its ``plan.toml`` lists them under ``[defaults]``, which
    ``--config RUN/plan.toml`` also uses. A note reports defaults that have since changed; the summary keeps the
    strategy's name. Trackers' own variables apply, such as ``WANDB_NAME``, ``WANDB_RUN_ID`` and ``WANDB_DIR``.
    ``events.jsonl`` records ``restarted``, ``workers_lost``, ``worker_joined`` and ``shares``.

    Hosts that share a folder write it once, and hosts with different runs in it are rejected. Steps that the other
    hosts went on without stay as ``abandoned-step-N`` until you delete them. The plan's timeout applies to each chunk
    of a checkpoint, so a copy of any size succeeds above 0.5 Mbit/s. A host whose disk is full or unwritable warns
    once, and resumes through a temporary folder or ``/dev/shm``. Trackers' files are not copied.

    Under a launcher, ranks compare the following before the first step. Automatic choices (stages, engine,
    compressor, fetchers) are rank 0's.

    - The task, ``evaluate``, ``checkpoint``, ``keep_best``, ``patience``, ``resume`` and the methods of callbacks.
      Paths, ``keep`` and ``log`` may differ. Only rank 0 needs ``out`` and ``trace``; a rank without ``out`` keeps no
      copy.
    - The plan, except ``threads``, ``allocator`` and ``timeout_s``. ``fetchers`` may differ, unless ranks share samples
      (on a pipeline or tensor axis) and only some use them.
    - The model's names, shapes and dtypes, and the options of torch's layers. All take rank 0's initial weights.
    - The optimizer's class, parameter groups and options, except ``foreach``, ``fused`` and ``capturable``.
    - The data's length, batch size and sampler, and checksums that ignore rounding and random augmentation;
      ``num_workers`` may differ. Tensors in memory are compared on about 260,000 elements each. From other data sets, a
      child process reads up to 64 samples for about a second (Linux only). A stream's samples are not compared.

    Raises

    - `BadInput` if the request cannot work. This is found before anything is started, or before the first step for a
      resume and for ranks whose task, plan, options or data differ; no file is changed.
    - `WorkerFailed` with the worker's traceback, or `FactoryFailed` with that of a factory.
    - `NonFiniteLoss`, or a `CommunicationError` such as `DeadlineExceeded`.
    - `LastCheckpointNotWritten`, which carries the result.
    """
    check_is_task(task, "train")
    options = RunOptions(
        out=None if out is None else str(Path(out)),
        resume=resume,
        data_dir=None if data_dir is None else os.fspath(data_dir),
        evaluate=evaluate,
        checkpoint=checkpoint,
        keep=keep,
        keep_best=keep_best,
        patience=patience,
        judge=keep_best or ("test_loss" if patience else None),
        progress=progress,
        log=trackers.parse_trackers(log, kept=out is not None),
        trace=None if trace is None else os.fspath(trace),
    )
    check_options(task, options)
    with contextlib.ExitStack() as stored_files, contextlib.ExitStack() as parsed_files:
        request = restore(add_best_metric(task, keep_best), plan or Plan(), options, callbacks, stored_files)
        built = build(request, parsed_files)
        run = resolve(request, built)
        return run_as_rank(run, parsed_files) if request.is_launched else run_own_workers(run)
