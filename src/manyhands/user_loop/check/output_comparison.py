"""Finds a printed, logged or saved number that differs between one process and worker 0, though the training is equal.

Lines are paired by their step and their words. These numbers may differ:

- times, rates, memory and the setup of the workers, known by their unit or label
- those that change when one process runs again with a faster clock and other random numbers
- the training loss and whatever else describes single training batches, of which a worker has only its part
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal

from manyhands.errors import shorten
from manyhands.user_loop.check import comparison
from manyhands.user_loop.check.trace import END, ScriptOutput, Trace
from manyhands.user_loop.check.verdict import CheckFinding, format_error

#: Both runs evaluate the same weights, so this only covers rounding, and the rare sample whose class it decides.
TOLERANCE = 1e-3
#: A number that varies in one process differs only by more than so many times that variation, and this part of itself.
VARIATION_FACTOR, MIN_VARYING_ERROR = 10.0, 0.25
#: A script may weight its batches' losses by their sizes, or not.
LOSS_TOLERANCE = 0.1

_NUMBER = re.compile(r"(?<![\w.])[-+]?(?:(?:\d+\.\d*|\.?\d+)(?:e[-+]?\d{1,3})?|(?:nan|inf)\b)", re.IGNORECASE)
_CLOCK_OR_ADDRESS = re.compile(
    r"\d+(?::\d\d)+(?![.\d])(?:,\d{3})?|\d+:\d\d:\d\d\.\d+|\d{4}-\d\d-\d\d[-_T\d]*|0x[\da-f]+"
)
_UNIT = re.compile(
    r" ?(?:[mµun]?s|secs?|seconds?|minutes?|hours?|[kmg]i?b|\w*/s(?:ec)?|threads?|workers?)\b(?![=:])", re.IGNORECASE
)
_LABEL = re.compile(
    r"(?<![a-z])(?:(?:run)?time|elapsed|eta|took|duration|seconds?|ms|speed|throughput|[fs]ps|mfu|t?flop?s|mem|memory|rss"
    r"|pid|workers|threads|processes|world.size|batch.size)(?![a-z])[\w/]*\W*$",
    re.IGNORECASE,
)
_LOSS = r"loss\w*(?:\.\d+)?\W*$"

_OutputKey = tuple[int, str, str, int]  # the updates before it, its line, its words, and how often they came before


@dataclass(frozen=True)
class OutputDifference:
    """An output of one process and of worker 0. ``numbers`` are the two that differ, unless it is a tensor."""

    expected: ScriptOutput
    actual: ScriptOutput
    error: float
    numbers: tuple[str, str] | None = None


@dataclass
class OutputComparison:
    """The outputs that differ, and the lines of the script whose outputs could not be compared."""

    differences: list[OutputDifference] = field(default_factory=list)
    own_part: list[str] = field(default_factory=list)  # they describe worker 0's part of the training batches
    unpaired: list[str] = field(default_factory=list)
    varying: list[str] = field(default_factory=list)


def compare_outputs(reference: Trace, workers: Sequence[Trace], varied: Trace | None = None) -> OutputComparison:
    """Compare the outputs of two runs. ``varied`` is that of one process with another clock and random numbers."""
    result = OutputComparison()
    tolerance = comparison.LOW_PRECISION_TOLERANCE if "low_precision" in reference["features"] else TOLERANCE
    shown, again = _index_outputs(workers[0]), _index_outputs(varied or reference)
    own_files = _list_lines_with_own_files(workers)
    for key, expected in _index_outputs(reference).items():
        line = expected["line"]
        if (actual := shown.get(key)) is None or line in own_files:
            result.unpaired += [line] * (expected["tensor"] is not None or bool(_NUMBER.search(expected["text"])))
            continue
        for position, difference in _find_differences(expected, actual, tolerance).items():
            if difference.numbers == ("1", str(len(workers))):
                continue
            if actual["is_about_batch"] or _follows_loss(difference, reference, workers[0]):
                result.own_part.append(line)
            elif key not in again or (
                (variation := _find_differences(expected, again[key], 0.0).get(position))
                and difference.error <= max(VARIATION_FACTOR * variation.error, MIN_VARYING_ERROR)
            ):
                result.varying.append(line)
            else:
                result.differences.append(difference)
    return result


def _index_outputs(trace: Trace) -> dict[_OutputKey, ScriptOutput]:
    index = {}
    counts: Counter[tuple[int, str, str]] = Counter()
    for output in trace["outputs"]:
        words = "".join(_NUMBER.sub("#", _CLOCK_OR_ADDRESS.sub("", output["text"])).split())
        counts[key := (output["updates"], output["line"], words)] += 1
        index[*key, counts[key]] = output
    return index


def _list_lines_with_own_files(workers: Sequence[Trace]) -> set[str]:
    """Return the lines at which each worker saves into a file of its own."""
    first, last = (
        {(x["line"], x["text"].rpartition(" in ")[2]) for x in trace["outputs"] if x["verb"] == "saves"}
        for trace in (workers[0], workers[-1])
    )
    return {line for line, _ in last - first}


def _find_differences(expected: ScriptOutput, actual: ScriptOutput, tolerance: float) -> dict[int, OutputDifference]:
    """Return the differences between two outputs with the same words, by the position of the number."""
    if expected["tensor"] is not None and actual["tensor"] is not None:
        pair = expected["tensor"], actual["tensor"]
        error = comparison.measure_joint_error({"": pair}) if expected["shape"] == actual["shape"] else math.inf
        return {0: OutputDifference(expected, actual, error)} if error > tolerance else {}
    found = {}
    for position, (x, y) in enumerate(zip(_read_numbers(expected), _read_numbers(actual), strict=False)):
        if x and y and x != y:
            size, distance = max(abs(float(x)), abs(float(y))), abs(float(x) - float(y))
            if not math.isfinite(distance):
                found[position] = OutputDifference(expected, actual, math.inf, (x, y))
            elif distance > (tolerance and tolerance * size + min(_get_last_digit(x), _get_last_digit(y))):
                found[position] = OutputDifference(expected, actual, distance / size, (x, y))
    return found


def _read_numbers(output: ScriptOutput) -> Iterator[str]:
    """Yield the numbers in an output as they are written; an empty text for one whose unit or label excuses it."""
    text = _CLOCK_OR_ADDRESS.sub("", output["text"])
    start = 0
    for match in _NUMBER.finditer(text):
        unit = _UNIT.match(text, match.end())
        yield "" if unit or _LABEL.search(text[start : match.start()]) else match[0]
        start = (unit or match).end()


def _get_last_digit(number: str) -> float:
    """Return by how much the rounding for print may have changed a number. Whole numbers count as exact.

    >>> _get_last_digit("0.25"), _get_last_digit("25"), _get_last_digit("2.5e3")
    (0.01, 0.0, 100.0)
    """
    exponent = Decimal(number).as_tuple().exponent
    return float(f"1e{exponent}") if isinstance(exponent, int) and not number.lstrip("+-").isdecimal() else 0.0


def _follows_loss(difference: OutputDifference, reference: Trace, first: Trace) -> bool:
    """Return whether two numbers are the training losses of the two runs: of one step, or of the latest steps."""
    if difference.numbers is None:
        return False
    end = difference.expected["updates"]
    paired = list(zip(reference["updates"][:end], first["updates"][:end], strict=False))
    shown, own = map(float, difference.numbers)
    slack = sum(map(_get_last_digit, difference.numbers)) + TOLERANCE * abs(shown)
    label = difference.expected["text"].partition(difference.numbers[0])[0].lower()
    tolerance = (
        LOSS_TOLERANCE if re.search(_LOSS, label) and not re.search(rf"(?:val|test|dev)\D*{_LOSS}", label) else 0
    )
    for name in {update["optimizer"] for update, _ in paired}:
        steps = [(x["losses"], y["losses"]) for x, y in paired if x["optimizer"] == name]
        passes = [(a, b) for x, y in steps for a, b in zip(x, y, strict=False) if a is not None and b is not None]
        if any(abs(shown - a) <= slack and abs(own - b) <= slack for a, b in passes):
            return True
        whole = part = 0.0
        for count, (a, b) in enumerate(reversed(passes), 1):
            whole, part = whole + a, part + b
            for scale in (1, count, count * len(steps) / len(passes)):  # a sum, or a mean over passes or steps
                pairs = (shown, whole / scale), (own, part / scale)
                if all(abs(x - y) <= slack + tolerance * abs(y) for x, y in pairs):
                    return True
    return False


def explain(difference: OutputDifference, reference: Trace) -> CheckFinding:
    """Describe an output that differs, with its likely cause and the fix."""
    expected, actual = difference.expected, difference.actual
    step = max((x["step"] for x in reference["updates"][: expected["updates"]] if x["optimizer"] != END), default=0)
    if difference.numbers is not None:
        how = f"with {difference.numbers[1]} where one process has {difference.numbers[0]}"
        fix = "Add up counts and totals with worker.sum(), as in `worker.sum(correct) / len(loader.dataset)`"
    else:
        has_shape = expected["shape"] == actual["shape"]
        how = f"of shape {actual['shape']} where one process has {expected['shape']}"
        how = f"which differs by {format_error(difference.error)}" if has_shape else how
        fix = "Join the workers' rows with worker.gather(), and add up their counts with worker.sum()"
    return CheckFinding(
        code="output",
        summary=f"The training is equal, but after step {step}, {expected['line']} {expected['verb']} "
        f"`{shorten(actual['text'])}`, {how}.",
        cause="a prepared loader gives each worker a part of every batch, so what the script collects from it covers "
        "only that worker's samples.",
        fix=f"{fix}, on all workers. Or leave the loader for evaluation unprepared, which is also right if a batch "
        "has fewer samples than there are workers.",
        step=step,
        error=difference.error if math.isfinite(difference.error) else None,
    )
