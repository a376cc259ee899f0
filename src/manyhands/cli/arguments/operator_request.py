"""Build the model and inputs of ``manyhands operators`` from its options, and choose the layers' algorithms."""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn

from manyhands._internal import timing
from manyhands._internal.host import process_memory
from manyhands._internal.number_checks import MAX_THREADS, check_integer
from manyhands._internal.probe import probe
from manyhands.api.tasks.user_objects import build_model_and_data, build_within_limits, wrap_user_errors
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.engine.operators.tuning.deadline import DeadlineResult, check_request, meet_deadline
from manyhands.engine.operators.tuning.selection import TuningResult, parse_workspace_limit, tune
from manyhands.errors import BadInput, DamagedFile
from manyhands.parallel.interfaces import slice_samples
from manyhands.tasks import models
from manyhands.tasks.data import Splits
from manyhands.tasks.models import losses
from manyhands.tasks.models.factory import materialize_and_check
from manyhands.training.checkpoints import checkpoint
from manyhands.training.evaluation.evaluator import evaluate
from manyhands.training.task import Task

#: The batch size that is measured.
DEFAULT_BATCH_SIZE = 32
#: The largest batch size that is tried for a deadline.
DEFAULT_MAX_BATCH_SIZE = 256


def tune_operators(args: argparse.Namespace, progress: Callable[[str], None] | None) -> TuningResult | DeadlineResult:
    """Build the model and benchmark its layers' algorithms; with a deadline, also choose precision and batch size."""
    options = vars(args)
    batch_size = check_integer(
        "--batch-size", options.get("batch_size", DEFAULT_MAX_BATCH_SIZE if "deadline" in args else DEFAULT_BATCH_SIZE)
    )
    threads = check_integer("--threads", options.get("threads", 1), at_most=MAX_THREADS)
    settings: dict[str, Any] = {"workspace": parse_workspace_limit(options.get("workspace")), "fresh": "fresh" in args}
    _validate_options(args)
    with (
        process_memory.use_allocator("tuned"),  # as in a worker
        wrap_user_errors("model", args.model),
        timing.use_torch_threads(threads),
    ):
        model, inputs, splits = _build_model_and_inputs(args, batch_size)
        if "weights" in args:
            _load_weights(model, args.weights)
        if "deadline" not in args:
            return tune(model.train("inference" not in args), inputs, progress=progress, **settings)
        if splits is not None and "accuracy_loss" in args:
            settings |= {
                "accuracy_loss": args.accuracy_loss,
                "accuracy": lambda model: _measure_accuracy(model, splits),
            }
        return meet_deadline(model, inputs, deadline=args.deadline, progress=progress, **settings)


def _validate_options(args: argparse.Namespace) -> None:
    if "deadline" in args:
        check_request(args.deadline, vars(args).get("accuracy_loss"))
    elif "accuracy_loss" in args:
        raise BadInput("--accuracy-loss without --deadline: precision is given up only for one, e.g. --deadline 5ms.")
    if "accuracy_loss" in args and "shape" in args:
        raise BadInput("--accuracy-loss with --shape: random inputs have no accuracy. Give --data instead.")


def _build_model_and_inputs(args: argparse.Namespace, batch_size: int) -> tuple[nn.Module, Any, Splits | None]:
    """Build the model, a batch of inputs for it, and the data set if there is one."""
    torch.manual_seed(0)
    inputs: Any
    if "shape" in args:
        shape = tuple(check_integer("--shape", size) for size in args.shape)
        model, splits = build_within_limits(args.model, inputs=shape), None
        inputs, source = torch.randn(batch_size, *shape), f"of shape {shape}"
        materialize_and_check(model, lambda: (inputs[:1], None), name=args.model)
    else:
        options = vars(args)
        task = Task(model=args.model, data=options.get("data", "auto"), target_column=options.get("target_column"))
        task.check()
        model, splits = build_model_and_data(task, options.get("data_dir"))
        inputs, source = splits.train.rows(torch.arange(batch_size) % len(splits.train))[0], f"of {splits.name}"
    try:
        with probe(model.eval()) as twin, torch.no_grad():
            twin(slice_samples(inputs, 0, 2))
    except Exception as e:
        raise BadInput(
            f"model {args.model} does not take samples {source} ({type(e).__name__}: {e}). Name its data with --data, "
            "or the shape of a sample, e.g. --shape 3,224,224."
        ) from e
    return model, inputs, splits


def _load_weights(model: nn.Module, path: Path) -> None:
    try:
        if (path / "checkpoints").is_dir():
            model.load_state_dict(checkpoint.load_newest(path / "checkpoints").model)
        else:
            safetensors.torch.load_model(model, path / checkpoint.MODEL_FILE if path.is_dir() else path)
    except (OSError, RuntimeError, DamagedFile, safetensors.SafetensorError) as e:
        raise BadInput(
            f"--weights {path} cannot be loaded ({' '.join(str(e).split())}). Give the folder of a run of this model, "
            "or a .safetensors file of its state_dict."
        ) from e


def _measure_accuracy(model: nn.Module, splits: Splits) -> float:
    accuracy = None
    if splits.test is not None and splits.classes is not None and not models.returns_loss(model):
        accuracy, _ = evaluate(model, losses.build("cross_entropy"), splits.test, SingleCommunicator())
    if accuracy is None:
        raise BadInput(
            f"--accuracy-loss with data {splits.name}: it needs a classifier, and a test set with classes. Leave it "
            "out, or give your own measure to mh.operators.meet_deadline."
        )
    return accuracy
