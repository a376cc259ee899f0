"""Runs the script once on some workers, until enough steps are timed."""

import contextlib
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from manyhands.errors import BadInput
from manyhands.scripts.advise.job import work
from manyhands.scripts.advise.stopwatch import MIN_STEPS, ScriptTiming
from manyhands.scripts.dry_run.job import DryRunJob
from manyhands.scripts.dry_run.launch import ScriptDryRun, scratch_folder
from manyhands.scripts.dry_run.ranks import DryRunner


@dataclass(frozen=True)
class TimedRun:
    """The settings of one timed run of a script: ``workers`` processes, each given 1/``shares`` of every batch."""

    workers: int = 1
    shares: int = 1
    threads: int = 0  # 0: as `manyhands run` decides
    device: str = "auto"
    loaders: tuple[str, ...] | None = None  # to divide, if advise joins and prepares for the script
    is_accelerated: bool = False  # as under `manyhands accelerate`
    is_ranked: bool = False  # as under torchrun
    is_on_hosts: bool = False
    counts_passes: bool = True  # the script may have no optimizer

    def __str__(self) -> str:
        if self.is_on_hosts:
            return "the hosts"
        if self.is_accelerated and self.workers == 1:
            return f"accelerate on {self.threads} thread{'s' * (self.threads > 1)}"
        return f"{self.shares} workers" if self.shares > 1 else "one thread" if self.threads else "one process"


@dataclass(kw_only=True)
class AdviseRunner(DryRunner):
    """Starts dry runs of a script and times ``seconds`` of its steps in each; a run may take ``timeout_s`` longer."""

    seconds: float
    #: The files that the script has meant to write.
    discarded: set[str] = field(default_factory=set)
    #: Whether a write that the kernel rejected has ended a run.
    was_write_denied: bool = False

    def run(self, setup: TimedRun) -> ScriptTiming:
        """Run the script once and return its timing; raise `ManyhandsError` if it fails or makes too few steps."""
        script = self.command[0]
        latest: dict[str, Any] = {"steps": 0}

        def on_report(rank: int, report: dict[str, Any]) -> bool:
            latest.update(report if rank == 0 else {})
            return "stopped" in latest or (setup.is_on_hosts and "timing" in latest)

        deadline_s = self.timeout_s + self.seconds
        with self._open_dry_run(setup) as dry_run:
            job = self._describe(setup)
            ending = dry_run.run(job, on_report, deadline_s=deadline_s, has_result=lambda: "timing" in latest)
            if "timing" not in latest and ending == "timeout":
                steps = _describe_too_few_steps(latest["steps"]) if latest["steps"] < MIN_STEPS else "no further steps."
                raise BadInput(
                    f"{script} was stopped after {deadline_s:g} s with {steps} If it needs longer, raise "
                    f"--timeout.{dry_run.format_output(0)}"
                )
            if "timing" not in latest:
                raise BadInput(
                    f"{script} ended with {_describe_too_few_steps(latest['steps'])} Give it arguments that make it "
                    "train longer." + dry_run.format_output(0)
                )
            self.was_write_denied |= ending == "denied write"
            self.discarded |= dry_run.list_written_files()
        return ScriptTiming(**latest["timing"])

    def _describe(self, setup: TimedRun) -> DryRunJob:
        options = {name: x for name in ("threads", "device") if (x := getattr(setup, name)) != getattr(TimedRun, name)}
        loaders = None if setup.loaders is None else list(setup.loaders)
        return DryRunJob(
            f"{work.__module__}:work",
            [self.seconds, options, setup.shares, loaders, setup.is_ranked, setup.counts_passes],
            is_accelerated=setup.is_accelerated,
            options={**options, "workers": setup.workers, "transport": "gloo" if setup.is_ranked else "auto"},
            shares_files=loaders is None,  # a script that does not join expects to be the only writer
            interim=["steps"],
        )

    @contextlib.contextmanager
    def _open_dry_run(self, setup: TimedRun) -> Iterator[ScriptDryRun]:
        if self.ranks is not None and setup.is_on_hosts:
            folder = Path(tempfile.mkdtemp(dir=self.ranks.scratch))
            yield self._create_dry_run(self.ranks.scratch, folder, is_on_ranks=True)
        else:
            with scratch_folder() as folder:
                yield self._create_dry_run(folder, folder)


def _describe_too_few_steps(steps: int) -> str:
    count = f"only {steps} step{'s' * (steps > 1)}" if steps else "no step"
    return f"{count}: advise needs {MIN_STEPS} training steps in the script's own process."
