"""Finds a printed, logged or saved number that differs between one process and worker 0, though the training is equal.

Lines are paired by their step, their place in the script and their words. These numbers may differ:

- times, rates, memory and the setup of the workers, known by their unit or label
- those that change when one process runs again with another clock, and to a degree with other random numbers
- the training loss and whatever else describes training batches, of which a worker has only its part
"""

import difflib
import itertools
import math
import re
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from decimal import Decimal

from manyhands._internal.grouping import group_by
from manyhands.errors import shorten
from manyhands.scripts.check import comparison
from manyhands.scripts.check.trace import END, ScriptOutput, Trace
from manyhands.scripts.check.variations import RunVariation
from manyhands.scripts.check.verdict import CheckFinding, format_error

#: Both runs evaluate the same weights, so this only covers rounding, and the rare sample whose class it decides.
TOLERANCE = 1e-3
#: A number that varies in one process differs only beyond this multiple of its variation, and this relative error.
VARIATION_FACTOR, MIN_VARYING_ERROR = 10.0, 0.25
#: A script may weight its batches' losses by their sizes, or not.
LOSS_TOLERANCE = 0.1

_LOSS = r"loss\w*(?:\.\d+)?\W*$"
_NUMBER = re.compile(
    r"(?<![\w.])[-+]?(?:(?<!\d,)[1-9]\d{0,2}(?:,\d{3})+(?:\.\d+)?(?!,?\d)"
    r"|(?:\d+\.\d*|\.?\d+)(?:e[-+]?\d{1,3})?|(?:nan|inf)\b)",
    re.IGNORECASE,
)
_CLOCK_OR_ADDRESS = re.compile(
    r"(?:\d+ days?, )?(?:\d+(?::\d\d)+(?![.\d])(?:,\d{3})?|\d+:\d\d:\d\d\.\d+)|\d{4}-\d\d-\d\d[-_T\d]*|0x[\da-f]+"
)
_UNIT = re.compile(
    r" ?(?:[mµun]?s|secs?|seconds?|minutes?|hours?|[kmg]i?b|\w*/s(?:ec)?|threads?|workers?)\b(?![=:])", re.IGNORECASE
)
_LABEL = re.compile(
    r"(?<![a-z])(?:(?:run)?time|elapsed|eta|took|duration|seconds?|ms|speed|throughput|[fs]ps|mfu|t?flop?s|mem|memory|rss"
    r"|pid|workers|threads|processes|world.size|batch.size)(?![a-z])[\w/]*\W*$",
    re.IGNORECASE,
)
#: Two lines are of one kind if this share of the shorter one's words and signs agree.
MIN_SIMILARITY = 0.6
_PLACE = "\0"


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


def compare_outputs(
    reference: Trace, workers: Sequence[Trace], varied: Mapping[RunVariation, Trace] | None = None
) -> OutputComparison:
    """Compare the outputs of two runs. ``varied`` has those of one process with some `variations`."""
    result = OutputComparison()
    tolerance = comparison.LOW_PRECISION_TOLERANCE if "low_precision" in reference["features"] else TOLERANCE
    shown, *others = (_pair_outputs(reference, trace) for trace in workers)
    again = {variation: _pair_outputs(reference, trace) for variation, trace in (varied or {}).items()}
    timed = _list_changed(reference, [again.get("clock", {})], tolerance)
    trained = _list_changed(reference, [again.get("batches", {}), again.get("batches again", {})], tolerance)
    own_files = _list_lines_with_own_files(workers)
    for index, expected in enumerate(reference["outputs"]):
        line = expected["line"]
        if (actual := shown.get(index)) is None or line in own_files:
            result.unpaired += [line] * (expected["tensor"] is not None or has_numbers(expected["text"]))
            continue
        for position, difference in _find_differences(expected, actual, tolerance).items():
            if difference.numbers == ("1", str(len(workers))):
                continue
            place = _locate(expected, position)
            if actual["is_about_batch"] or _follows_loss(difference, reference, workers[0]):
                result.own_part.append(line)
            elif place in timed or _is_random(difference, position, again.get("draws"), index):
                result.varying.append(line)
            elif place in trained and _is_own_mean(difference, position, [x.get(index) for x in others]):
                result.own_part.append(line)
            else:
                result.differences.append(difference)
    return result


def _pair_outputs(reference: Trace, other: Trace) -> dict[int, ScriptOutput]:
    """Return the counterpart of each of the reference's outputs that has one, by its index."""
    waiting: dict[tuple[object, ...], deque[ScriptOutput]] = defaultdict(deque)
    for x in other["outputs"]:
        waiting[x["updates"], x["line"], *list_words(x["text"])].append(x)
    pairs = {}
    for index, x in enumerate(reference["outputs"]):
        if equal := waiting.get((x["updates"], x["line"], *list_words(x["text"]))):
            pairs[index] = equal.popleft()
    left = group_by(itertools.chain(*waiting.values()), lambda x: (x["updates"], x["line"]))
    for index, x in enumerate(reference["outputs"]):
        candidates = left.get((x["updates"], x["line"]), []) if index not in pairs and x["verb"] != "saves" else []
        if candidates and are_similar(x["text"], candidates[0]["text"]):
            pairs[index] = candidates.pop(0)
    return pairs


def _locate(output: ScriptOutput, position: int) -> tuple[object, ...]:
    """Return what a number has in common with those at its place in other epochs."""
    return output["line"], *list_words(output["text"]), position


def _list_changed(
    reference: Trace, runs: Sequence[Mapping[int, ScriptOutput]], tolerance: float
) -> set[tuple[object, ...]]:
    """Return the places at which any number differs from the reference in one of these runs."""
    pairs = [(reference["outputs"][index], other) for run in runs for index, other in run.items()]
    return {_locate(x, position) for x, other in pairs for position in _find_differences(x, other, tolerance)}


def _is_random(
    difference: OutputDifference, position: int, redrawn: Mapping[int, ScriptOutput] | None, index: int
) -> bool:
    if redrawn is None or index not in redrawn:
        return redrawn is not None
    variation = _find_differences(difference.expected, redrawn[index], 0.0).get(position)
    return variation is not None and difference.error <= max(VARIATION_FACTOR * variation.error, MIN_VARYING_ERROR)


def _is_own_mean(difference: OutputDifference, position: int, others: Sequence[ScriptOutput | None]) -> bool:
    """Return whether a number about the training batches is a mean of worker 0's part, and not a share of a total."""
    if difference.numbers is None:
        return False
    whole, own = map(float, difference.numbers)
    pairs = [pair for x in others if x for pair in pair_numbers(difference.expected["text"], x["text"])]
    values = [own, *(float(y) for at, _, y in pairs if at == position)]
    if len(values) > len(others):
        return min(values) <= whole <= max(values)
    return whole * own > 0 and abs(math.log(own / whole)) < math.log(1 + len(others)) / 2


def _list_lines_with_own_files(workers: Sequence[Trace]) -> set[str]:
    """Return the lines at which each worker saves into a file of its own."""
    first, last = (
        {(x["line"], x["text"].rpartition(" in ")[2]) for x in trace["outputs"] if x["verb"] == "saves"}
        for trace in (workers[0], workers[-1])
    )
    return {line for line, _ in last - first}


def _find_differences(expected: ScriptOutput, actual: ScriptOutput, tolerance: float) -> dict[int, OutputDifference]:
    """Return the differences between two outputs of one kind, by the position of the number."""
    if expected["tensor"] is not None and actual["tensor"] is not None:
        pair = expected["tensor"], actual["tensor"]
        error = comparison.measure_joint_error({"": pair}) if expected["shape"] == actual["shape"] else math.inf
        return {0: OutputDifference(expected, actual, error)} if error > tolerance else {}
    found = {}
    for position, x, y in pair_numbers(expected["text"], actual["text"]):
        if x != y:
            size, distance = max(abs(float(x)), abs(float(y))), abs(float(x) - float(y))
            if not math.isfinite(distance):
                found[position] = OutputDifference(expected, actual, math.inf, (x, y))
            elif distance > (tolerance and tolerance * size + min(get_last_digit(x), get_last_digit(y))):
                found[position] = OutputDifference(expected, actual, distance / size, (x, y))
    return found


def _follows_loss(difference: OutputDifference, reference: Trace, first: Trace) -> bool:
    """Return whether two numbers are the training losses of the two runs: of one step, or of the latest steps."""
    if difference.numbers is None:
        return False
    end = difference.expected["updates"]
    paired = list(zip(reference["updates"][:end], first["updates"][:end], strict=False))
    shown, own = map(float, difference.numbers)
    slack = sum(map(get_last_digit, difference.numbers)) + TOLERANCE * abs(shown)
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


def list_words(text: str) -> list[str]:
    """Return the words and signs of a line, with one sign for any number."""
    return re.findall(r"\w+|\S", _NUMBER.sub(_PLACE, _CLOCK_OR_ADDRESS.sub("", text.replace(_PLACE, ""))))


def has_numbers(text: str) -> bool:
    """Return whether a line has a number, or a time of day."""
    return _NUMBER.search(text) is not None


def are_similar(first: str, second: str) -> bool:
    """Return whether two lines differ only in some words, such as a mark for the best epoch."""
    words = list_words(first), list_words(second)
    common = sum(size for *_, size in difflib.SequenceMatcher(None, *words, False).get_matching_blocks())
    return common >= MIN_SIMILARITY * min(map(len, words))


def pair_numbers(first: str, second: str) -> Iterator[tuple[int, str, str]]:
    """Yield the position of each number in the ``first`` line that has a counterpart, and both.

    >>> list(pair_numbers("epoch 2: 1,838 right", "(best 7) epoch 2: 918 right"))
    [(0, '2', '2'), (1, '1838', '918')]
    """
    words = list_words(first), list_words(second)
    numbers = [
        dict(zip((i for i, word in enumerate(own) if word == _PLACE), enumerate(_read_numbers(text)), strict=False))
        for own, text in zip(words, (first, second), strict=True)
    ]
    is_same = words[0] == words[1]
    blocks = [(0, 0, len(words[0]))] if is_same else difflib.SequenceMatcher(None, *words, False).get_matching_blocks()
    for own, other, size in blocks:
        for offset in range(size):
            if own + offset in numbers[0] and other + offset in numbers[1]:
                (position, x), (_, y) = numbers[0][own + offset], numbers[1][other + offset]
                yield from [(position, x, y)] if x and y else []


def _read_numbers(text: str) -> Iterator[str]:
    """Yield the numbers in a line as they are written; an empty text for one whose unit or label excuses it."""
    text, start = _CLOCK_OR_ADDRESS.sub("", text), 0
    for match in _NUMBER.finditer(text):
        unit = _UNIT.match(text, match.end())
        yield "" if unit or _LABEL.search(text[start : match.start()]) else match[0].replace(",", "")
        start = (unit or match).end()


def get_last_digit(number: str) -> float:
    """Return by how much the rounding for print may have changed a number. Whole numbers count as exact.

    >>> get_last_digit("0.25"), get_last_digit("25"), get_last_digit("2.5e3")
    (0.01, 0.0, 100.0)
    """
    exponent = Decimal(number).as_tuple().exponent
    return float(f"1e{exponent}") if isinstance(exponent, int) and not number.lstrip("+-").isdecimal() else 0.0
