"""Choose micro-batches and activation checkpointing for a model of transformers from its predicted memory.

Both leave the gradients as they are, up to rounding and the draws of dropout. On a CPU a pass over a thousand tokens is
as fast as a larger one, so passes are small on every machine. Checkpointing takes a third more time, so it is chosen
only where the memory requires it.
"""

import functools
import math
from dataclasses import dataclass
from typing import Any

from torch import nn

from manyhands._internal import number_checks
from manyhands._internal.host import process_memory
from manyhands._internal.tensor_trees import list_tensors
from manyhands.api.tasks.user_objects import count_parameters_B
from manyhands.communication import get_transport
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.memory.liveness import compute_peak_B
from manyhands.planning.prediction.memory.passes import take_largest, trace_whole_pass
from manyhands.tasks.data import Dataset
from manyhands.tasks.data.loaders.data_loader import LoaderDataset
from manyhands.tasks.data.loaders.random_state import preserve
from manyhands.tasks.data.stream import SampleStream
from manyhands.tasks.models import losses
from manyhands.tasks.models.hooks import has_auxiliary_loss
from manyhands.tasks.models.pretrained import find_recomputation_obstacle, get_report, has_batch_statistics
from manyhands.training.outline import count_optimizer_slots
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.context import get_worker_overhead_B
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import Task, format_spec

#: The maximum bytes of a pass's activations, unless a single sample has more.
MAX_PASS_B = 2**30
#: The ratio of the heap's growth to the bytes that are live, since freed blocks leave holes.
HEAP_FACTOR = 2
#: Recomputed layers leave as many holes for fewer live bytes. Their passes get this share of the room.
RECOMPUTED_SHARE = 0.25
#: The share of the memory that a chosen plan may take.
USABLE_SHARE = 0.9
#: No usual layer keeps more for each token and unit of its width, or for each pair of tokens in a head.
MAX_UNIT_B, MAX_PAIR_B = 256, 16


@dataclass(frozen=True)
class PassChoice:
    """The fields of the plan that were chosen, and a note for the user if there are any."""

    fields: dict[str, Any]
    note: str = ""


def is_sized(plan: ResolvedPlan, model: nn.Module, data: Dataset) -> bool:
    """Return whether `choose_passes` knows this kind of job."""
    is_plain = plan.device == "cpu" and not build_cut(plan).is_partitioned and not is_on_meta(model)
    return is_plain and "head" in get_report(model).options and not isinstance(data, SampleStream | LoaderDataset)


def choose_passes(
    task: Task, plan: ResolvedPlan, model: nn.Module, data: Dataset, *, may_divide: bool, adapts: bool, refuses: bool
) -> PassChoice:
    """Return the micro-batches and the checkpointing with which a job fits. Only if it ``adapts`` do they depend on
    this machine. If it ``refuses``, a job that cannot fit raises `BadInput`.
    """
    with preserve():  # a data set may augment at random
        job = _Job(task, plan, model, data)
        samples, recomputes = math.ceil(job.share / plan.micro_batches), plan.recompute
        if job.bound_B(samples) <= min(MAX_PASS_B, job.usable_B):
            return PassChoice({})
        if may_divide and job.is_divisible:
            samples = job.fit_samples(min(MAX_PASS_B, job.usable_B) if adapts else MAX_PASS_B, recomputes=recomputes)
        if adapts and job.can_recompute and job.predict_B(samples, recomputes=recomputes) > job.usable_B:
            recomputes = True
        if refuses:
            job.require_room(samples, recomputes=recomputes)
        fields: dict[str, Any] = {}
        if may_divide and samples < job.share:
            fields["micro_batches"] = math.ceil(job.share / samples)
        if recomputes != plan.recompute:
            fields["recompute"] = True
        if not fields:
            return PassChoice({})
        settings = ", ".join(f"{name}={value}" for name, value in fields.items())
        whole, own = job.predict_B(job.share, recomputes=False), job.predict_B(samples, recomputes=recomputes)
    note = f"{settings}, so that activations take {own / 1e9:.2g} GB instead of {whole / 1e9:.2g} GB"
    return PassChoice(fields, note)


class _Job:
    """Predicts the activations of one worker's passes, and the memory that is left for them."""

    def __init__(self, task: Task, plan: ResolvedPlan, model: Any, data: Dataset) -> None:
        self._task, self._plan, self._model, self._data = task, plan, model, data
        self.share = build_cut(plan).max_local_batch_size(min(task.batch_size, len(data)))
        # A loss of the user's may compare the samples of a batch.
        is_mean = task.loss is None or str(task.loss).startswith(("cross_entropy", "torch.nn:"))
        self.is_divisible = is_mean and not has_batch_statistics(model) and not has_auxiliary_loss(model)
        self.can_recompute = not find_recomputation_obstacle(model)
        self._trace_B = functools.cache(self._trace)

        launcher = environment.detect_launcher()
        self._workers = plan.workers if launcher is None else launcher.local_size or 1
        self._memory_B = min(environment.get_memory_B() or number_checks.MAX_INTEGER, self._find_limit_B())
        trained_B = sum(p.nbytes for p in model.parameters() if p.requires_grad)
        parameters_B, state_B = count_parameters_B(model), trained_B * count_optimizer_slots(task, model)
        resident_B = max(process_memory.get_resident_B(), parameters_B)
        #: What workers could share or divide is counted once in the first, and for each in the second.
        self._least_B = resident_B + state_B + self._workers * trained_B
        worker_B = get_worker_overhead_B() * (plan.workers > 1) + parameters_B + trained_B + state_B
        likely_B = resident_B - parameters_B + self._workers * worker_B
        self.usable_B = (USABLE_SHARE * self._memory_B - likely_B) / HEAP_FACTOR / self._workers

    def _find_limit_B(self) -> int:
        is_alone = get_transport(self._plan.transport).has_process_per_worker()
        return number_checks.read_process_memory_B() * (self._workers if is_alone else 1)

    def bound_B(self, samples: int) -> float:
        """Return an upper limit of the activations of a text model, which takes no time to compute."""
        config = self._model.config.get_text_config()
        names = "num_hidden_layers", "hidden_size", "num_attention_heads", "vocab_size"
        layers, width, heads, vocabulary = sizes = [getattr(config, name, None) or 0 for name in names]
        tensors = list_tensors(take_largest(self._data, 1))
        if not all(sizes):  # an image model
            return samples * MAX_UNIT_B * 8 * sum(x.numel() for x in tensors)
        tokens = max(x.numel() for x in tensors) * (1 + config.is_encoder_decoder)
        logits_B = 16 * vocabulary * get_report(self._model).options["head"].endswith("_lm")
        return float(samples * tokens * (layers * (MAX_UNIT_B * width + MAX_PAIR_B * heads * tokens) + logits_B))

    def _trace(self, recomputes: bool) -> tuple[int, int]:
        """Return what one sample keeps for the backward pass, and what comes on top of that at the peak."""
        loss, precision = losses.build(self._task.loss), self._plan.precision
        traced = trace_whole_pass(self._model, self._data, loss, 1, recomputes=recomputes, precision=precision)
        return traced.kept_B, compute_peak_B((*traced.forward, *traced.backward)) - traced.kept_B

    def predict_B(self, samples: int, *, recomputes: bool) -> int:
        """Return the peak of a pass over the largest ``samples`` samples."""
        kept_B, further_B = self._trace_B(recomputes)
        # Most of the rest is a layer that is computed again, or else a chunk of logits and a weight's gradient.
        return samples * kept_B + (samples if recomputes else 1) * further_B

    def fit_samples(self, room_B: float, *, recomputes: bool) -> int:
        """Return the most samples of a pass whose activations fit, and at least one."""
        counts = range(self.share, 1, -1)
        room_B *= RECOMPUTED_SHARE if recomputes else 1
        return next((n for n in counts if self.predict_B(n, recomputes=recomputes) <= room_B), 1)

    def require_room(self, samples: int, *, recomputes: bool) -> None:
        """Raise `BadInput`, with a change that would fit, if what has to be live at once exceeds the memory."""
        needed_B = self._least_B + self._workers * self.predict_B(samples, recomputes=recomputes)
        if needed_B > self._memory_B:
            raise BadInput(
                f"model {format_spec(self._task.model)} does not fit into memory: with {samples} of the largest "
                f"samples in a pass it takes {needed_B / 1e9:.3g} GB or more, and there is "
                f"{self._memory_B / 1e9:.3g} GB. {self._suggest()}"
            )

    def _suggest(self) -> str:
        most_B = (self._memory_B - self._least_B) / self._workers
        for recomputes, room_B in (False, self.usable_B), (self.can_recompute, most_B):
            if self.predict_B(1, recomputes=recomputes) <= room_B:
                samples = self.fit_samples(self.usable_B, recomputes=recomputes)
                option = (
                    f"--micro-batches {math.ceil(self.share / samples)}"
                    if self.is_divisible
                    else f"--batch-size {samples * self._plan.mesh['data']}"
                )
                return f"What would fit: {option}{' --recompute' * recomputes}."
        cures = ["fewer workers (--workers)"] * (self._workers > 1)
        cures += ["adapters (--lora 8)"] * (get_report(self._model).adapter is None)
        cures += ["shorter samples, as in --data \"file('a.jsonl', length=256)\"", "or a smaller model"]
        return f"Not even single samples fit. Use {', '.join(cures)}."
