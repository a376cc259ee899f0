"""The numbers that the user names: where a trial has them, their last value, and their course over its epochs."""

import dataclasses
import glob
import importlib.util
import itertools
import os
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

from manyhands.errors import BadInput
from manyhands.scripts.sweep.curves import MetricCourse, count_readings, trace_course
from manyhands.scripts.sweep.folder import BEFORE, OUTPUT_FILE, PARTS, RUNNING
from manyhands.scripts.sweep.readings import (
    NUMBER,
    MetricReading,
    iter_file_readings,
    iter_output_readings,
    list_headings,
)
from manyhands.scripts.sweep.settings import Settings, fill_words
from manyhands.scripts.workspace.written import FILES, ROOT

#: What scripts print between a name and its value, also in tables and dictionaries.
_SEPARATOR = r"""(?:[\s"':=|│]|is\b)+(?:[\w.]+\()?\[*"""
#: What takes the place of a number: a word for none, or any word after a colon or an equals sign.
_NO_NUMBER = r"""(?:none|null|n/a)\b|(?:(?<=[:=])|(?<=[:=] ))(?:[^\W\d][\w/]*(?![\w/(]|\.\w)|-+(?![\w.-]))"""
_IN_FILE = re.compile(r"(?:([^=]+)=)?(.+?\.(?:jsonl?|[ct]sv)|.*?tfevents[^:]*|tensorboard(?=:))(?::(.*))?")
#: A name and a regular expression. A column may have parentheses too, as in ``mAP50(B)``.
_HAS_GROUP = re.compile(r"[^=]+=.*\([^)]*[\\\[+*.]")
_ALL_EVENTS = "**/*tfevents*"


@dataclasses.dataclass(frozen=True)
class TrialMetric:
    """The matches of a ``pattern`` in the output, or else the ``key`` in the last of the files that match ``file``.

    The event files of one folder count as one, as in TensorBoard.
    """

    name: str
    pattern: re.Pattern[str] | None = None
    file: str = ""
    key: str = ""

    @classmethod
    def parse(cls, text: str) -> TrialMetric:
        """Parse ``NAME``, ``NAME=REGEX``, ``FILE:KEY`` or ``NAME=FILE:KEY``. Raises `BadInput`."""
        if (stored := _IN_FILE.fullmatch(text)) and not _HAS_GROUP.match(text):
            name, file, key = stored.groups()
            if not key or os.path.isabs(file) or re.search(r"\.\./|[^/]\*\*|\*\*[^/]", file):
                raise BadInput(f"--metric {text}: name a file in the current folder and a key, as in scores.json:f1.")
            file = _ALL_EVENTS if file == "tensorboard" else file
            if "tfevents" in file and not importlib.util.find_spec("tensorboard"):
                raise BadInput(f"--metric {text} needs TensorBoard. Install it with: pip install tensorboard")
            return cls(name or key, file=file, key=key)
        name, _, expression = text.partition("=")
        if not (name := name.strip(" :")):
            raise BadInput(f"--metric {text!r} has no name. Give the word that the script prints before the number.")
        if not expression:
            words = r"\s+".join(map(re.escape, name.split()))
            return cls(name, re.compile(rf"(?i)(?<![\w/])(?<!\w[-.]){words}{_SEPARATOR}({NUMBER}|{_NO_NUMBER})"))
        try:
            pattern = re.compile(expression)
        except (re.error, OverflowError) as e:
            raise BadInput(f"--metric {text}: the regular expression is not valid ({e}).") from None
        if pattern.groups != 1:
            raise BadInput(rf"--metric {text}: put one pair of parentheses around the number, as in '{name}=(\S+)%'.")
        return cls(name, pattern)

    def read(self, trial: Path, settings: Settings | None = None) -> MetricReading | None:
        """Return the last value in a trial's folder; None if it has none."""
        parts = trial, *_list_parts(trial)[::-1]
        return next((x for part in parts for x in self._iter_readings(trial, part, settings or {})), None)

    def read_course(self, trial: Path, settings: Settings) -> MetricCourse:
        """Return all values in a trial's folder, and the last of each epoch or step."""
        closed: list[MetricReading] = []  # of logs that a later attempt has replaced
        last: list[MetricReading] = []
        for attempt, part in enumerate([*_list_parts(trial), trial]):
            own = list(self._iter_readings(trial, part, settings))[::-1]
            if list(map(_identify, own[: len(last)])) != list(map(_identify, last)):
                closed += (x._replace(file=f"{PARTS}/{x.attempt + 1}/{x.file}") for x in last)
                last = []
            last = [x._replace(attempt=last[n].attempt if n < len(last) else attempt) for n, x in enumerate(own)]
        return trace_course(closed + last, lambda: list_headings(trial / OUTPUT_FILE) if self.pattern else ())

    def read_curve(self, trial: Path, settings: Settings) -> list[MetricReading]:
        """Return the values for a chart. They are counted if their epochs do not rise."""
        points = self.read_course(trial, settings).points
        return count_readings(points) if points and points[-1].stage else points

    def _iter_readings(self, trial: Path, part: Path, settings: Settings) -> Iterator[MetricReading]:
        """Yield the values in a trial's own folder or in one of its parts, from the last."""
        if self.pattern is not None:
            yield from iter_output_readings(part / OUTPUT_FILE, self.pattern)
            return
        # An attempt's view has the user's files until it is collected, and its name a suffix until it is settled.
        view = os.readlink(trial / FILES) if os.path.islink(trial / FILES) else ""
        originals = Path(view.removeprefix(ROOT)) if view else trial / BEFORE
        named = self.file.replace("{trial}", trial.stem if trial.parent.name == RUNNING else trial.name)
        [pattern] = fill_words([named], {n: glob.escape(x) for n, x in settings.items()})
        fixed = Path(*itertools.takewhile(lambda x: not re.search(r"[*?\[]", x), Path(pattern).parts[:-1]))
        # What lies behind one of the project's links has the target's place in the view.
        top = Path(f"{trial / ROOT}{(originals / fixed).resolve()}") if view and part == trial else part / FILES / fixed
        found = glob.glob(os.path.relpath(pattern, fixed), root_dir=top, recursive=True, include_hidden=True)
        names = {str(fixed / name): top / name for name in found}
        last = ""
        for name in sorted(names, key=_split_numbers, reverse=True):
            if last and ("tfevents" not in os.path.basename(name) or os.path.dirname(name) != os.path.dirname(last)):
                continue
            readings = iter_file_readings(names[name], self.key, name)
            if (original := originals / name).exists():
                readings = _leave_out(
                    list(readings), Counter(map(_identify, iter_file_readings(original, self.key, name)))
                )
            for reading in readings:
                last = name
                yield reading


#: For a script that names the epoch in a line without a metric.
EPOCH = TrialMetric("epoch", re.compile(r"""(?i)(?<!best )(?<!per )\bepoch[\s"':=\[#]*(\d+)"""))


def parse_metrics(texts: Sequence[str]) -> list[TrialMetric]:
    """Parse the values of ``--metric``. The same key of several files is named by the whole text."""
    metrics = list(map(TrialMetric.parse, texts))
    names = [metric.name for metric in metrics]
    return [
        dataclasses.replace(metric, name=text) if metric.key == metric.name and names.count(metric.name) > 1 else metric
        for metric, text in zip(metrics, texts, strict=True)
    ]


def _list_parts(trial: Path) -> list[Path]:
    """Return the folders of the attempts from which a trial has resumed, from the first."""
    return list(itertools.takewhile(os.path.isdir, (trial / PARTS / str(n) for n in itertools.count(1))))


def _leave_out(readings: list[MetricReading], earlier: Counter[str]) -> Iterator[MetricReading]:
    """Return a file's readings without the user's ``earlier`` ones, if it still has all of those."""
    if not earlier <= Counter(map(_identify, readings)):
        return iter(readings)
    own = []
    for reading in reversed(readings):
        earlier[_identify(reading)] -= 1
        own += [reading] * (earlier[_identify(reading)] < 0)
    return reversed(own)


def _identify(reading: MetricReading) -> str:
    return f"{reading.value} {reading.axis} {reading.position}"


def _split_numbers(name: str) -> list[str | int]:
    """Return a key by which ``checkpoint-1000`` follows ``checkpoint-500``."""
    return [int(part) if index % 2 else part for index, part in enumerate(re.split(r"(\d+)", name))]
