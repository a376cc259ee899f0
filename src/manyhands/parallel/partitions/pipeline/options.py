"""Parses a plan's ``pipeline`` option: the schedule, and where the model is split into stages.

Examples:

    one_f_one_b                     split so that the stages' measured costs are balanced
    gpipe(cut="block2, head")       a new stage begins with each module named
    gpipe(replay=True)              stages run the model's own forward, even if it is an nn.Sequential
    interleaved(chunks=2)           with an option of the schedule
    written(file="schedule.txt")    a schedule written by hand; also written(rows="F0 F1 B0 B1 / F0 B0 F1 B1")
    my_pkg.module:order             your own: a function (ranks, micro_batches) that returns a `PipelineSchedule`
    pipedream(cut="block2")         only with strategy=pipedream, which brings its own order
"""

import functools
import inspect
from dataclasses import dataclass
from typing import Any

from manyhands._internal.factories import call_factory
from manyhands._internal.grammar import format_call, parse_call
from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.partitions.pipeline import schedules
from manyhands.parallel.partitions.pipeline.asynchronous.strategy import PipeDream
from manyhands.parallel.partitions.pipeline.scheduling.custom_schedule import read_schedule_text
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallel.partitions.pipeline.scheduling.schedule import parse_schedule_text as parse_schedule

DEFAULT_SCHEDULE = "one_f_one_b"
#: Micro-batches for each stage, unless the plan gives their number; the bubble is then at most a fifth.
DEFAULT_MICRO_BATCHES_PER_RANK = 4


@dataclass(frozen=True)
class PipelineOptions:
    """A parsed ``pipeline`` option: the schedule's name and options, and the modules at which the stages after the
    first begin (None if not yet chosen). ``replay``: stages run the model's own forward (`splitting.replay`).
    """

    schedule: str = DEFAULT_SCHEDULE
    options: tuple[tuple[str, Any], ...] = ()
    cut: tuple[str, ...] | None = None
    replay: bool = False

    def __str__(self) -> str:
        options = {} if self.schedule == PipeDream.name else dict(self.options)  # pipedream's belong to the strategy
        options |= {} if self.cut is None else {"cut": ", ".join(self.cut)}
        return format_call(self.schedule, **options, **({"replay": True} if self.replay else {}))

    @property
    def micro_batches(self) -> int | None:
        """The number of micro-batches that a custom schedule fixes; None for schedules that work with any."""
        if self.schedule != "written":
            return None
        return parse_schedule(str(dict(self.options)["rows"]).replace("/", "\n")).micro_batches

    def build_schedule(self, ranks: int, micro_batches: int) -> PipelineSchedule:
        """Build and validate the schedule; a built-in one only once, since a search asks for it many times."""
        if ":" in self.schedule or any(type(value) not in (int, str) for _, value in self.options):
            return self._build_schedule(ranks, micro_batches)
        return _build_cached_schedule(PipelineOptions(self.schedule, self.options), ranks, micro_batches)

    def _build_schedule(self, ranks: int, micro_batches: int) -> PipelineSchedule:
        builder = schedules.load(self.schedule)
        known = [*list(inspect.signature(builder).parameters)[2:], "cut", "replay"]
        for name, _ in self.options:
            if name not in known:
                raise UnknownName(f"option of pipeline schedule {self.schedule}", name, known)
        schedule = call_factory("pipeline schedule", self.schedule, builder, (ranks, micro_batches), dict(self.options))
        if not isinstance(schedule, PipelineSchedule):
            raise BadInput(
                f"pipeline={self.schedule} returned a {type(schedule).__name__}: it must be a function of ranks and "
                "micro_batches that returns a manyhands.parallel.partitions.pipeline.scheduling.schedule.Schedule."
            )
        if schedule.ranks != ranks or schedule.micro_batches != micro_batches:
            raise BadInput(
                f"pipeline={self.schedule} was called for {ranks} ranks and {micro_batches} micro-batches, but "
                f"returned a schedule for {schedule.ranks} and {schedule.micro_batches}."
            )
        return schedule.validate()


_build_cached_schedule = functools.lru_cache(maxsize=64, typed=True)(PipelineOptions._build_schedule)


def choose_host_schedule(ranks: int) -> str:
    """Return the default schedule between hosts, which gives messages time for at most twice the activations."""
    return format_call(DEFAULT_SCHEDULE, ahead=2 if ranks == 2 else 1)


def parse_pipeline_options(text: str | None, strategy: PipeDream | None = None) -> PipelineOptions:
    """Parse a plan's ``pipeline``; None selects the default. Raises `BadInput`.

    ``strategy``: the plan's strategy, if it has a schedule of its own.
    """
    own_schedule = None if strategy is None else strategy.name
    if text is None:
        text = own_schedule or DEFAULT_SCHEDULE
    spec = parse_call(text, kind="pipeline")
    schedules.load(spec.name)
    if strategy is None and spec.name == PipeDream.name:
        others = ", ".join(name for name in schedules if name != PipeDream.name)
        raise BadInput(
            f"pipeline={text!r}: PipeDream updates after every micro-batch, so it is a strategy with its own "
            f"schedule. Use strategy=pipedream (--strategy pipedream), or one of these schedules: {others}."
        )
    if strategy is not None and spec.name != own_schedule:
        raise BadInput(
            f"pipeline={text!r} with strategy={strategy}: this strategy has its own schedule. Leave pipeline out, or "
            "name the modules to split before, e.g. pipeline=\"pipedream(cut='block2')\" (--pipeline)."
        )
    if spec.args:
        raise BadInput(f"pipeline={text!r}: options are given by name, e.g. {spec.name}(cut='block2').")
    options = dict(spec.kwargs)
    cut = options.pop("cut", None)
    if cut is not None and not isinstance(cut, str):
        raise BadInput(
            f"pipeline={text!r}: cut is one string with the names of modules, e.g. {spec.name}(cut='block2, head')."
        )
    replay = options.pop("replay", False)
    if not isinstance(replay, bool):
        raise BadInput(f"pipeline={text!r}: replay is True or False.")
    if strategy is not None:
        if options:
            raise BadInput(
                f"pipeline={text!r}: give {', '.join(options)} to the strategy, e.g. "
                "strategy='pipedream(in_flight=2)' (--strategy); pipeline only takes cut=, the modules to split before."
            )
        options = {} if strategy.in_flight is None else {"in_flight": strategy.in_flight}
    if spec.name == "written":  # kept as text: the file may change, and is not on every host
        text = read_schedule_text(options.pop("rows", None), options.pop("file", None))
        rows = [" ".join(row.split()) for row in text.replace("/", "\n").splitlines() if row.strip()]
        options = {"rows": " / ".join(rows), **options}
    names = None if cut is None else tuple(n for n in (name.strip() for name in cut.split(",")) if n)
    return PipelineOptions(spec.name, tuple(options.items()), names, replay)
