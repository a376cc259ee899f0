"""Build the model and inputs of ``manyhands operators`` from its options, and choose the layers' algorithms."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import nn

from manyhands import models
from manyhands._internal import timing
from manyhands._internal.host import process_memory
from manyhands._internal.limits import MAX_THREADS
from manyhands._internal.number_checks import whole
from manyhands.api.common.user_objects import build_within_limits, built, the_users
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.data import Splits
from manyhands.errors import BadInput, DamagedFile
from manyhands.interfaces import rows_of
from manyhands.models import losses
from manyhands.models.factory import settle
from manyhands.operators.tuning.deadline import Inference, check_request, meet_deadline
from manyhands.operators.tuning.selection import Tuning, limit_of, tune
from manyhands.task import Task
from manyhands.training.checkpoints import checkpoint
from manyhands.training.evaluation.evaluator import evaluate

#: The batch size that is measured.
BATCH_SIZE = 32
#: The largest batch size that is tried for a deadline.
LARGEST_BATCH = 256


def measure(args: argparse.Namespace, progress: Callable[[str], None] | None) -> Tuning | Inference:
    """Choose the algorithms; with a deadline, also precision and batch size."""
    options = vars(args)
    batch_size = whole("--batch-size", options.get("batch_size", LARGEST_BATCH if "deadline" in args else BATCH_SIZE))
    threads = whole("--threads", options.get("threads", 1), at_most=MAX_THREADS)
    settings: dict[str, Any] = {"workspace": limit_of(options.get("workspace")), "fresh": "fresh" in args}
    _check(args)
    process_memory.tune()  # as in a worker
    with the_users("model", args.model), timing.threads(threads):
        model, inputs, splits = _build(args, batch_size)
        if "weights" in args:
            _load_weights(model, args.weights)
        if "deadline" not in args:
            return tune(model.train("inference" not in args), inputs, progress=progress, **settings)
        if splits is not None and "accuracy_loss" in args:
            settings |= {"accuracy_loss": args.accuracy_loss, "accuracy": lambda model: _accuracy(model, splits)}
        return meet_deadline(model, inputs, deadline=args.deadline, progress=progress, **settings)


def _check(args: argparse.Namespace) -> None:
    if "deadline" in args:
        check_request(args.deadline, vars(args).get("accuracy_loss"))
    elif "accuracy_loss" in args:
        raise BadInput("--accuracy-loss without --deadline: precision is given up only for one, e.g. --deadline 5ms.")
    if "accuracy_loss" in args and "shape" in args:
        raise BadInput("--accuracy-loss with --shape: random inputs have no accuracy. Give --data instead.")


def _build(args: argparse.Namespace, batch_size: int) -> tuple[nn.Module, Any, Splits | None]:
    """Build the model, a batch of inputs for it, and the data set if there is one."""
    torch.manual_seed(0)
    inputs: Any
    if "shape" in args:
        shape = tuple(whole("--shape", size) for size in args.shape)
        model, splits = build_within_limits(args.model, inputs=shape), None
        inputs, source = torch.randn(batch_size, *shape), f"of shape {shape}"
        settle(model, lambda: (inputs[:1], None), name=args.model)
    else:
        model, splits = built(Task(model=args.model, data=vars(args).get("data", "auto")), vars(args).get("data_dir"))
        inputs, source = splits.train.rows(torch.arange(batch_size) % len(splits.train))[0], f"of {splits.name}"
    try:
        with torch.no_grad():
            model.eval()(rows_of(inputs, 0, 2))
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
            safetensors.torch.load_model(model, path / checkpoint.MODEL if path.is_dir() else path)
    except (OSError, RuntimeError, DamagedFile, safetensors.SafetensorError) as e:
        raise BadInput(
            f"--weights {path} cannot be loaded ({' '.join(str(e).split())}). Give the folder of a run of this model, "
            "or a .safetensors file of its state_dict."
        ) from e


def _accuracy(model: nn.Module, splits: Splits) -> float:
    accuracy = None
    if splits.test is not None and splits.classes is not None and not models.returns_loss(model):
        accuracy, _ = evaluate(model, losses.build("cross_entropy"), splits.test, SingleCommunicator())
    if accuracy is None:
        raise BadInput(
            f"--accuracy-loss with data {splits.name}: it needs a classifier, and a test set with classes. Leave it "
            "out, or give your own measure to mh.operators.meet_deadline."
        )
    return accuracy
