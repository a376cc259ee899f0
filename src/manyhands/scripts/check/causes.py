"""Diagnoses why a script's single-process and multi-worker runs differ, and suggests a fix.

Each rule returns a `DifferenceCause` if it finds its evidence. Specific rules come before general ones.
"""

import dataclasses
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import torch

from manyhands.scripts.check import comparison
from manyhands.scripts.check.comparison import Difference
from manyhands.scripts.check.trace import BY_HAND, END, Trace, UpdateRecord
from manyhands.scripts.check.verdict import CheckFinding, format_error

#: Two numbers are taken for the same within this relative distance.
RELATIVE_TOLERANCE = 1e-3
_PREPARE_LOADER_HINT = "Read batches from a DataLoader, and give it to worker.prepare(), which divides each batch."
_GATHER_HINT = "compute the loss from mh.gather(outputs) and mh.gather(targets), which have the rows of all workers"

#: The codes of causes for which there is no specific evidence.
GENERAL_CODES = "weights", "buffer", "gradient", "whole_batch", "update"

BatchRelation = Literal["unknown", "divided", "same", "own", "different"]
#: Replicas that differ by less than this have only rounded differently.
MAX_ROUNDING_ERROR = 1e-6


class DifferenceCause(NamedTuple):
    """Why the single-process and multi-worker runs differ, and how to fix it."""

    code: str
    text: str
    fix: str


@dataclass(frozen=True)
class DifferenceEvidence:
    """A difference between the single-process and multi-worker runs, with the traces of both."""

    difference: Difference
    reference: Trace
    workers: Sequence[Trace]

    @property
    def is_in_gradient(self) -> bool:
        """Whether the gradient differs, or the update where gradients were not recorded."""
        difference = self.difference
        if difference.kind != "update":
            return difference.kind == "gradient"
        return not (difference.actual[0]["gradients"] or difference.expected["has_closure"])

    @property
    def loss(self) -> str:
        """The phrase by which messages refer to the loss."""
        line = self.difference.expected["line"]
        return f"the loss (backward at {line})" if line else "the loss"


def explain(evidence: DifferenceEvidence) -> CheckFinding:
    """Return a finding that describes a difference between the two runs, its likely cause and the fix."""
    difference = evidence.difference
    rules = *_RULES, *(_GRADIENT_RULES if evidence.is_in_gradient else [_explain_update])
    cause = next(cause for rule in rules if (cause := rule(evidence)) is not None)
    is_end = difference.expected["optimizer"] == END
    return CheckFinding(
        code=cause.code,
        summary=_summarize(evidence),
        cause=cause.text,
        fix=cause.fix,
        step=comparison.count_steps(evidence.reference) if is_end else difference.expected["step"],
        tensor=next(iter(difference.tensors), None),
        error=difference.error if math.isfinite(difference.error) else None,
    )


def compare_batches(expected: UpdateRecord, actual: Sequence[UpdateRecord]) -> BatchRelation:
    """Return how the inputs of the workers' models relate to those in one process.

    ``divided``: together they have the same rows; ``same``: each has all of them; ``own``: each has as many others
    """
    if not expected["inputs"] or not all(update["inputs"] for update in actual):
        return "unknown"
    whole = torch.cat(expected["inputs"])
    parts = [torch.cat(update["inputs"]) for update in actual]
    if all(len(part) == len(whole) for part in parts):
        if any(update["input_elements"] != expected["input_elements"] for update in actual):  # samples are another dim
            return "divided" if torch.allclose(torch.stack(parts).sum(0), whole, rtol=RELATIVE_TOLERANCE) else "unknown"
        return "same" if all(torch.allclose(part, whole, rtol=RELATIVE_TOLERANCE) for part in parts) else "own"
    # Rows may repeat, as fillers and as inputs that are not samples, such as a mask.
    joined = torch.cat(parts)
    return "divided" if _contains(joined, whole) and _contains(whole, joined) else "different"


def list_sites(sites: Iterable[str]) -> str:
    """Join the first three distinct call sites for a message, and count the rest."""
    names = list(dict.fromkeys(site.removesuffix(" without gradients") for site in sites))
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _contains(rows: torch.Tensor, wanted: torch.Tensor) -> bool:
    rows = rows.sort().values
    places = torch.searchsorted(rows, wanted)
    neighbors = rows[(places - 1).clamp(min=0)], rows[places.clamp(max=len(rows) - 1)]
    return bool(torch.stack([torch.isclose(x, wanted, rtol=1e-5) for x in neighbors]).any(0).all())


def _summarize(evidence: DifferenceEvidence) -> str:
    difference = evidence.difference
    optimizer, step = difference.expected["optimizer"], difference.expected["step"]
    if difference.kind == "steps":
        made = [
            sum(update["optimizer"] == optimizer for update in trace["updates"])
            for trace in (evidence.reference, evidence.workers[0])
        ]
        return f"The steps of {optimizer} differ in number: {made[0]} in one process, {made[1]} on worker 0."
    is_only = {update["optimizer"] for update in evidence.reference["updates"]} <= {optimizer, END}
    when = f"At {END}" if optimizer == END else f"At step {step}" + ("" if is_only else f" of {optimizer}")
    tensor, *others = difference.tensors
    subject = {"gradient": f"the gradient of {tensor}", "update": f"the update of {tensor}"}.get(
        difference.kind, tensor
    )
    between = " between the workers" if difference.kind in ("replicas", "statistics") else ""
    size = f" by {format_error(difference.error)}" if 0 < difference.error < math.inf else ""
    is_before = optimizer != END and (difference.is_before_step or difference.kind == "weights")
    moment = " before the update" if is_before else ""
    more = f"; {len(others)} more tensor{'s differ' if len(others) > 1 else ' differs'}" if others else ""
    return f"{when}, {subject} differs{between}{size}{moment}{more}."


# -- steps, weights and buffers ----------------------------------------------------------------------------------------


def _explain_steps(evidence: DifferenceEvidence) -> DifferenceCause | None:
    if evidence.difference.kind != "steps":
        return None
    return DifferenceCause(
        "steps",
        "the loop stops, skips or steps by something that depends on the worker: its loss, its number of samples, or "
        "worker.size.",
        "Decide by values of the whole batch: worker.mean(loss), worker.sum(len(x)) or worker.any(flag).",
    )


def _explain_options(evidence: DifferenceEvidence) -> DifferenceCause | None:
    difference = evidence.difference
    if difference.kind not in ("update", "replicas") or difference.is_before_step:
        return None
    for name, value in difference.expected["options"].items():
        for rank, update in enumerate(difference.actual):
            if not math.isclose(own := update["options"].get(name, value), value, rel_tol=1e-6):
                return DifferenceCause(
                    "options",
                    f"the optimizer's {name} is {own:.6g} on worker {rank}, but {value:.6g} in one process.",
                    "Do not scale options by worker.size, since the batch stays the same. Give a scheduler "
                    "worker.mean(loss), and draw random options before the first worker.prepare().",
                )
    return None


def _explain_unprepared(evidence: DifferenceEvidence) -> DifferenceCause | None:
    expected, actual = evidence.difference.expected, evidence.difference.actual
    is_apart = any(
        update["after"].get(name, x)["checksum"] != x["checksum"]
        for name, x in actual[0]["after"].items()
        for update in actual[1:]
    )
    if expected["is_prepared"] or not is_apart or evidence.difference.is_before_step:
        return None
    if expected["optimizer"] == BY_HAND:
        return DifferenceCause(
            "by_hand",
            "the loop changes the weights itself, and each worker does so by its own gradient.",
            "Make the update with a torch.optim.Optimizer, and give that to worker.prepare().",
        )
    return DifferenceCause(
        "unprepared",
        "that optimizer was not prepared, so each worker steps by its own gradient.",
        "Give every model and optimizer to worker.prepare(), also one that is created later.",
    )


def _explain_replicas(evidence: DifferenceEvidence) -> DifferenceCause | None:
    difference, reference = evidence.difference, evidence.reference
    if difference.kind != "replicas":
        return None
    layer = reference["features"].get("max_norm")
    if layer is not None and any(name.endswith(f"{layer}.weight") for name in difference.tensors):
        return DifferenceCause(
            "max_norm",
            f"the layer {layer} has max_norm, so each worker rescales only the rows that its own samples use.",
            "Remove max_norm, and call weight.data.renorm_(2, 0, limit) after optimizer.step().",
        )
    if not difference.is_before_step:
        return DifferenceCause(
            "replicas",
            "the workers have equal weights before optimizer.step(), but not after it. The optimizer uses something "
            "that each has for itself: random numbers, its own loss, or state that was loaded on one worker.",
            "Use a torch.Generator with a fixed seed and worker.mean(loss), and load state on all workers.",
        )
    if reference["draws"]:
        return DifferenceCause(
            "random_weights",
            "it is changed outside the optimizer, probably with random numbers, which differ between workers after "
            f"worker.prepare(). The script draws at {list_sites(reference['draws'])}.",
            "Initialize and prune before worker.prepare(), or call torch.manual_seed(n) on all workers right before.",
        )
    return DifferenceCause(
        "replicas",
        "it is changed outside the optimizer, on one worker only or from each worker's own samples; or its model was "
        "not prepared.",
        "Prepare every model, and change weights equally on all workers: outside `if worker.is_main:`, and from "
        "worker.mean(…) or worker.gather(…) of what depends on samples.",
    )


def _explain_state(evidence: DifferenceEvidence) -> DifferenceCause | None:
    difference = evidence.difference
    if difference.kind == "statistics":
        return DifferenceCause(
            "statistics",
            "each worker has collected these statistics from its own samples, and they were not averaged afterwards.",
            "Call worker.synchronize() after training, or use nn.SyncBatchNorm.",
        )
    if difference.kind == "buffer":
        return DifferenceCause(
            "buffer",
            "the model computes this buffer from the samples that it sees, and it is no mean over them.",
            "Compute it from mh.gather(x), which has the rows of all workers.",
        )
    if difference.kind != "weights":
        return None
    if difference.expected is evidence.reference["updates"][0]:
        return DifferenceCause(
            "initial_weights",
            "the runs start from different weights: they depend on worker.size, on a worker's share of a batch, or on "
            "a seed that does.",
            "Initialize the model before worker.prepare(), from whole batches and without worker.size.",
        )
    return DifferenceCause(
        "weights",
        "the script changes weights between two steps, by something that depends on the worker.",
        "Compute such changes from worker.mean(…) or worker.gather(…).",
    )


# -- gradients ---------------------------------------------------------------------------------------------------------


def _explain_batches(evidence: DifferenceEvidence) -> DifferenceCause | None:
    difference, features = evidence.difference, evidence.reference["features"]
    batches = compare_batches(difference.expected, difference.actual)
    if batches == "own" or (batches == "unknown" and "loader" not in features):
        return DifferenceCause(
            "own_batches",
            f"no prepared loader divides these batches. Each worker trains on a batch of its own, so a step has "
            f"{len(evidence.workers)} times the samples. That is a valid training, but not the same one.",
            _PREPARE_LOADER_HINT,
        )
    if evidence.reference["unaligned"]:
        return DifferenceCause(
            "random_numbers",
            f"the random numbers at {list_sites(evidence.reference['unaligned'])} have a shape that could not be "
            "matched to samples. They differ between workers by design, so this may be no fault.",
            "Turn that randomness off for the check.",
        )
    if "time_first" in features and "ready_batches" in features:
        return DifferenceCause(
            "time_first",
            f"the layer {features['time_first']} has batch_first=False, but ready-made batches are divided along "
            "their first dim. If that is time, each worker gets a part of every sequence.",
            "Yield batches with samples first and transpose them in the loop, or use batch_first=True.",
        )
    if batches == "different":
        return DifferenceCause(
            "batches",
            "together, the workers' models get other inputs than in one process. The data or its order depends on the "
            "worker, or the inputs are computed from the whole batch, such as its mean or its longest sample.",
            "Split and shuffle data with a fixed seed, and leave dividing it to worker.prepare(). Take statistics of a "
            "batch from worker.gather(x).",
        )
    return None


def _explain_workers(evidence: DifferenceEvidence) -> DifferenceCause | None:
    """Detect workers that disagree: unequal numbers of backward passes, a zero loss, or unaveraged gradients."""
    actual = evidence.difference.actual
    passes = [len(update["losses"]) for update in actual]
    if len(set(passes)) > 1 and len(evidence.difference.expected["losses"]) in passes:
        return DifferenceCause(
            "uneven_passes",
            f"the workers make {', '.join(map(str, passes))} backward passes before this step, so a pass of one is "
            "averaged with another pass of the others.",
            "Make every backward pass on all workers. For one that does not train, such as a saliency map, use "
            "torch.autograd.grad.",
        )
    losses = [update["losses"][-1] for update in actual if update["losses"]]
    if 0.0 in losses and any(losses):
        return DifferenceCause(
            "empty_share",
            f"{evidence.loss} is exactly 0 on worker {losses.index(0.0)}, probably because its samples have no labels. "
            "It still counts in the average.",
            "Call worker.backward(loss, count=n), where n is the number of labels on this worker, also if that is 0.",
        )
    if comparison.list_unequal([{k: x["checksum"] for k, x in update["gradients"].items()} for update in actual]):
        return DifferenceCause(
            "not_averaged",
            "the workers have different gradients at the step. They were not averaged, or the loop has changed them "
            "afterwards by something that each worker has for itself.",
            "Change .grad in place and by the same values on all workers. After model.to(…), create and prepare a new "
            "optimizer.",
        )
    return None


def _explain_factor(evidence: DifferenceEvidence) -> DifferenceCause | None:
    difference, workers = evidence.difference, len(evidence.workers)
    pair = comparison.pair_gradients if difference.kind == "gradient" else comparison.pair_updates
    pairs = {
        name: (x, y) for name, (x, y) in pair(difference.expected, difference.actual[0]).items() if x.shape == y.shape
    }
    factor = sum(float(x @ y) for x, y in pairs.values()) / (sum(float(x @ x) for x, _ in pairs.values()) or math.nan)
    rest = comparison.measure_joint_error({name: (factor * x, y) for name, (x, y) in pairs.items()})
    is_coarse = "low_precision" in evidence.reference["features"]
    close = comparison.LOW_PRECISION_TOLERANCE if is_coarse else RELATIVE_TOLERANCE
    # With uneven shares the workers' weights differ as well, so the multiple is only approximate.
    is_known = any(math.isclose(factor, known, rel_tol=0.1) for known in (workers, 1 / workers))
    if not (abs(factor - 1) > 10 * close and rest < (0.5 if is_known else close)):
        return None
    multiple = {"0.5": "half", "2": "twice"}.get(f"{factor:.3g}", f"{factor:.3g} times")
    size = f"the {difference.kind} is {'exactly' if rest < close else 'about'} {multiple} that of one process"
    if is_known and factor < 1:
        return DifferenceCause(
            "sum_as_mean",
            f"{size}: {evidence.loss} is a sum over samples, but the workers' gradients are averaged.",
            'Call worker.backward(loss, reduction="sum") instead of loss.backward(), and remove any reduction="mean" '
            "and any division by worker.size.",
        )
    if is_known:
        return DifferenceCause(
            "mean_as_sum",
            f"{size}: {evidence.loss} is a mean over samples, but the workers' gradients are added.",
            'Call worker.backward(loss, reduction="mean") instead of loss.backward(), and remove any reduction="sum" '
            "and any factor of worker.size.",
        )
    return DifferenceCause(
        "factor",
        f"{size}: {evidence.loss} or its gradient is scaled by something that depends on the worker, such as len(x).",
        "Make the loss a plain mean or sum, and call worker.backward(loss, count=n) for a mean of n values.",
    )


def _explain_loop(evidence: DifferenceEvidence) -> DifferenceCause | None:
    difference, features = evidence.difference, evidence.reference["features"]
    passes = len(difference.expected["losses"]), len(difference.actual[0]["losses"])
    if passes[0] != passes[1] and not difference.expected["has_closure"]:
        return DifferenceCause(
            "per_sample",
            f"a step has {passes[0]} backward passes in one process and {passes[1]} on worker 0, as in a loop over "
            "samples. Workers average after each pass, so the loop does not see one sample's gradient.",
            "Take per-sample gradients with torch.func.vmap(torch.func.grad(…)), and assign their mean to .grad. "
            "Otherwise add up the losses, and call backward once.",
        )
    if "gradient_hook" in features:
        return DifferenceCause(
            "gradient_hook",
            f"the hook at {features['gradient_hook']} sees one worker's gradient, before it is averaged.",
            "Change .grad after backward instead, for instance with nn.utils.clip_grad_value_.",
        )
    if "batch_sampler" in features:
        return DifferenceCause(
            "row_roles",
            f"the batches of {features['batch_sampler']} are divided into consecutive parts. If a row's place has a "
            "meaning, such as labeled samples first, a worker's part does not have that layout.",
            "Select rows by a mask that is part of the sample and call worker.backward(loss, count=n), or prepare one "
            f"loader for each role. If rows are compared with each other, {_GATHER_HINT}.",
        )
    return None


def _explain_loss(evidence: DifferenceEvidence) -> DifferenceCause:
    difference = evidence.difference
    updates = difference.expected, *difference.actual
    whole, *parts = [update["losses"][-1] if update["losses"] else None for update in updates]
    losses = [part for part in parts if part is not None]
    if whole is not None and len(losses) == len(parts):
        rows = [len(update["inputs"][0]) if update["inputs"] else 1 for update in difference.actual]
        mean = sum(n * loss for n, loss in zip(rows, losses, strict=True)) / sum(rows)
        if any(math.isclose(whole, combined, rel_tol=2e-6) for combined in (mean, sum(losses))):
            return DifferenceCause(
                "gradient",
                "the workers' losses combine to that of one process, but their gradients do not. Either "
                f"{evidence.loss} has terms that are weighted differently, such as a penalty, or the loop changes "
                "gradients before they are averaged.",
                "Call worker.backward(term, count=n) or worker.backward(term, reduction=…) for each term, and change "
                f".grad only after backward. If the loss relates samples to each other, {_GATHER_HINT}.",
            )
        values = f" It is {whole:.6g} in one process, and {', '.join(f'{x:.6g}' for x in losses[:4])} on the workers."
    else:
        values = ""
    return DifferenceCause(
        "whole_batch",
        f"{evidence.loss} is no plain mean or sum over samples.{values}",
        f"If it relates samples to each other (Dice, contrastive, statistics of the batch), {_GATHER_HINT}. If it is a "
        "mean of n values on this worker, such as unmasked tokens, call worker.backward(loss, count=n), once for each "
        "term that has its own n.",
    )


def _explain_update(_: DifferenceEvidence) -> DifferenceCause:
    return DifferenceCause(
        "update",
        "the optimizer's options are equal, and no gradient was seen to differ. So its step uses something else that "
        "does: a closure's loss, the number of samples, or its state.",
        "Give it values of the whole batch: worker.mean(loss) and worker.sum(len(x)).",
    )


_RULES = _explain_steps, _explain_options, _explain_unprepared, _explain_replicas, _explain_state
#: These follow if the difference `is_in_gradient`.
_GRADIENT_RULES = _explain_batches, _explain_workers, _explain_factor, _explain_loop, _explain_loss


def name_hosts_of_ranks(text: str, hosts: Sequence[str]) -> str:
    """Add the host to each mention of a rank or worker in a message.

    >>> name_hosts_of_ranks("12 on rank 0, 10 on worker 1; 2 workers", ["a", "b"])
    '12 on rank 0 (host a), 10 on worker 1 (host b); 2 workers'
    """

    def add_host(match: re.Match[str]) -> str:
        rank = int(match[1])
        return f"{match[0]} (host {hosts[rank]})" if rank < len(hosts) else match[0]

    return re.sub(r"\b(?:[Rr]ank|[Ww]orker) (\d+)\b(?!'s|\.\d)", add_host, text)


def blame_host(finding: CheckFinding, reference: Trace, of_hosts: Mapping[str, Trace]) -> CheckFinding | None:
    """Return the finding with a host as its cause, if one process computes something else there than on the first.

    Each step starts from the reference's weights, so rounding cannot explain another input or loss.
    """
    first, *_ = of_hosts
    differences = {host: _find_host_difference(reference, trace) for host, trace in of_hosts.items()}
    odd = {host: difference for host, difference in differences.items() if difference is not None}
    if not odd or first in odd:  # a script that does not repeat itself says nothing about hosts
        return None
    code, text = next(iter(odd.values()))
    names = [host for host, (own_code, _) in odd.items() if own_code == code]
    where = f"host{'s' * (len(names) > 1)} {', '.join(names)}"
    fix = (
        f"Copy the data files of {first} to {where}. List files in sorted order, and shuffle with a fixed seed."
        if code == "host_data"
        else f"Compare labels, other files that the script reads, environment variables and packages with {first}'s."
    )
    cause = f"even as one process, the script {text} on {where} than on {first}."
    return dataclasses.replace(finding, code=code, cause=cause, fix=fix)


def _find_host_difference(reference: Trace, trace: Trace) -> tuple[str, str] | None:
    """Return the code and the description of the first difference between two runs as one process."""
    is_coarse = "low_precision" in reference["features"]
    tolerance = comparison.LOW_PRECISION_TOLERANCE if is_coarse else comparison.TOLERANCE
    for expected, actual in comparison.match_updates(reference, [trace]):
        if not actual:
            return "host_results", "makes another number of steps"
        if compare_batches(expected, actual) not in ("same", "unknown"):
            return "host_data", f"gives its model other inputs at step {expected['step']}"
        errors = comparison.measure_errors(expected, actual)
        if any(kind == "weights" and error > tolerance for (kind, _), error in errors.items()):
            continue  # initial weights may differ, since workers take those of worker 0
        if not _have_close_losses(expected, actual[0], tolerance):
            return "host_results", f"computes another loss from the same inputs at step {expected['step']}"
        if comparison.measure_joint_error(comparison.pair_updates(expected, actual[0])) > 0.1 and not is_coarse:
            return "host_results", f"makes another update at step {expected['step']}"
    return None


def _have_close_losses(expected: UpdateRecord, actual: UpdateRecord, tolerance: float) -> bool:
    """Compare the first loss of a step; later ones may follow a line search."""
    pairs = zip(expected["losses"][:1], actual["losses"][:1], strict=False)
    return all(a is None or b is None or math.isnan(a) or math.isclose(a, b, rel_tol=tolerance) for a, b in pairs)


def blame_rounding(finding: CheckFinding, workers: Sequence[Trace], hosts: Sequence[str]) -> CheckFinding | None:
    """Return the finding with a host's rounding as its cause, if replicas differ in their last bits between hosts."""
    if finding.code != "replicas" or finding.error is None or finding.error > MAX_ROUNDING_ERROR:
        return None
    checksums = [
        [x["after"][finding.tensor]["checksum"] for x in trace["updates"] if finding.tensor in x["after"]]
        for trace in workers
        if finding.tensor is not None
    ]
    odd = dict.fromkeys(host for host, own in zip(hosts, checksums, strict=False) if own != checksums[0])
    if not odd or hosts[0] in odd:
        return None
    return dataclasses.replace(
        finding,
        code="host_rounding",
        cause=f"the update is rounded differently on {', '.join(odd)} than on {hosts[0]}, probably by another "
        "processor or build of torch. Training notices that and copies worker 0's weights, which takes time.",
        fix="Install the same torch on all hosts. With different x86 processors, set ATEN_CPU_CAPABILITY=avx2 on all.",
    )
