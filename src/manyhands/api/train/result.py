"""What `train` returns, and how the outcome of the workers gets into the caller's model."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from manyhands.api.plans.resolve_plan import log
from manyhands.api.tasks.held_out import (
    LinearBaseline,
    TrivialBaseline,
    compute_baseline,
    compute_r2,
    score_linear_model,
)
from manyhands.api.train.resolve import ResolvedRun
from manyhands.parallel.interfaces import Measurement, load_state
from manyhands.tasks.data.user_files.overlap import TrainingOverlap
from manyhands.tasks.models.hooks import remove_unpack_hook
from manyhands.tasks.models.loss_counts import remove_label_rule
from manyhands.tasks.models.pretrained import is_pretrained, prepare_for_use
from manyhands.training.attribute_changes import load_changes
from manyhands.training.checkpoints.checkpoint import CheckpointNotWritten
from manyhands.training.checkpoints.final_weights import assign_state, map_final_weights
from manyhands.training.evaluation.best import BestEvaluation
from manyhands.training.evaluation.rare_class import RareClass, find_rare_class
from manyhands.training.plan import Plan
from manyhands.training.results import RunOutcome
from manyhands.training.task import Task


@dataclass(frozen=True)
class Result:
    """The result of `train`. Under a launcher, all ranks but 0 get only ``plan``, ``out`` and ``notes``."""

    model: torch.nn.Module | None
    plan: Plan
    summary: Measurement | None
    history: list[dict[str, Any]]
    out: Path | None
    notes: tuple[str, ...] = ()
    state: Mapping[str, Any] = field(default_factory=dict, repr=False)  # the final state_dict
    best: BestEvaluation | None = None  # the best evaluation, if ``keep_best`` or ``patience`` is given
    ema: Mapping[str, Any] | None = field(default=None, repr=False)  # the averaged weights, as a state_dict
    task: Task | None = field(default=None, repr=False)  # as it was trained, with any recipe
    class_names: tuple[str, ...] | None = None  # in the order of the outputs, if the data names them
    baseline: TrivialBaseline | None = None  # for a user's file: the result of a constant answer
    overlap: TrainingOverlap | None = None  # for a user's file: the test samples that the model was trained on
    linear_baseline: LinearBaseline | None = None  # for a user's table or images: the result of a linear model
    r2: float | None = None  # for a user's regression: the share of the test set's variance that is explained
    rare_class: RareClass | None = None  # for a user's file: the class whose recall is the metric ``rare_recall``


class LastCheckpointNotWritten(CheckpointNotWritten):
    """Training is done, but its last checkpoint could not be written: the folder does not hold the final model.

    This is an error because whoever gave ``out`` expects the model there, and a job scheduler would take exit status 0
    for success. A script loses nothing: ``result`` is what `train` would have returned, with model and history.
    ``summary.json`` was written if there was room for it.
    """

    def __init__(self, reason: str, result: Result) -> None:
        self.result = result
        summary = result.summary
        assert summary is not None
        details = [f"{summary.steps} steps"]
        if summary.train_loss is not None:
            details.append(f"training loss {summary.train_loss:.4g}")
        if summary.test_accuracy is not None:
            details.append(f"test accuracy {summary.test_accuracy:.2%}")
        super().__init__(
            f"Training is done ({', '.join(details)}), but {result.out} does not hold the final model. {reason} "
            "In Python, the result is this error's .result"
            + (
                "; on the command line, --resume repeats the steps since the last checkpoint."
                if result.out is not None and result.out.is_dir()
                else "."
            )
        )


def build_result(run: ResolvedRun, outcome: RunOutcome | None) -> Result:
    """Load the trained state into the run's model, and return the result; may raise `LastCheckpointNotWritten`."""
    decision, model, folder = run.decision, run.model, run.request.folder
    plan, notes = decision.plan, decision.notes
    if outcome is None:  # under a launcher, on a rank other than 0
        return Result(model=None, plan=plan, summary=None, history=[], out=folder, notes=notes)
    summary = Measurement.from_dict(outcome.summary)
    state, ema = outcome.model, outcome.ema
    if outcome.files is not None:
        state, ema = map_final_weights(outcome.files, model)
    elif model is not decision.model:  # it has no memory, but the workers have gathered the weights after all
        assign_state(model, {name: value.clone() for name, value in state.items()})
    else:
        load_state(model, state)
    load_changes(model, outcome.attributes)
    remove_unpack_hook(model)
    remove_label_rule(model)
    if not isinstance(decision.task.model, torch.nn.Module):
        prepare_for_use(model)
    baseline = compute_baseline(decision.splits, decision.task.loss)
    if baseline is not None and outcome.history and baseline.is_unbeaten(outcome.history[-1]):
        notes += (f"the model does not beat the baseline ({baseline}). Train it longer, or check the data",)
        log.warning("%s", notes[-1])
    overlap = TrainingOverlap.from_description(decision.splits.description)
    if overlap is not None and overlap.may_flatter and outcome.history:
        log.warning("%s", overlap)
    splits, test_loss = decision.splits, outcome.history[-1].get("test_loss") if outcome.history else None
    result = Result(
        model=model,
        plan=plan,
        summary=summary,
        history=outcome.history,
        out=folder,
        notes=notes,
        state=state,
        best=outcome.best,
        ema=ema,
        task=decision.task,
        class_names=decision.splits.class_names,
        baseline=baseline,
        overlap=overlap,
        linear_baseline=None
        if test_loss is None or is_pretrained(model)
        else score_linear_model(decision.task, splits),
        r2=None if test_loss is None else compute_r2(test_loss, decision.task, splits),
        rare_class=find_rare_class(splits),
    )
    if outcome.was_complete:
        log.warning(
            "the run in %s was already complete (step %d), so nothing was done. To continue it, give more epochs= "
            "(--epochs) or steps= (--steps)%s",
            folder,
            summary.steps,
            "" if result.best is None else " or patience= (--patience)",
        )
    if outcome.trace_error:
        log.warning("the run has no trace: %s", outcome.trace_error)
    if outcome.checkpoint_error:
        raise LastCheckpointNotWritten(outcome.checkpoint_error, result)
    return result
