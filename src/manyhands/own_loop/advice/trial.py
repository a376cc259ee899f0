"""Runs the script once on a team of workers, and kills it when enough steps are timed.

It is killed rather than interrupted, because scripts save their model in ``finally`` and at ``KeyboardInterrupt``.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands.errors import BadInput, DeadlineExceeded, FactoryFailed, WorkerFailed
from manyhands.own_loop.advice import trial_worker
from manyhands.own_loop.advice.stopwatch import FEWEST_STEPS, Timing
from manyhands.own_loop.loop_plan import decide
from manyhands.plan import Facts
from manyhands.training.workers.team import team

#: How much of a failed script's output is shown.
LAST_LINES, LAST_B = 10, 2000


@dataclass(frozen=True)
class Trial:
    """``workers`` processes, each with its share of a batch that is divided among ``shares``."""

    workers: int = 1
    shares: int = 1
    threads: int = 0  # 0: as `manyhands run` decides
    device: str = "auto"
    loaders: tuple[str, ...] | None = None  # to divide, if the two lines are added


class _TimeIsUp(Exception):
    """Ends the team's job."""


class Trials:
    """Runs ``command``, a script and its arguments, for ``seconds`` of steps; it may take ``timeout_s`` longer."""

    def __init__(self, command: Sequence[str], facts: Facts, *, seconds: float, timeout_s: float) -> None:
        self._command, self._facts, self._seconds, self._timeout_s = list(command), facts, seconds, timeout_s
        #: The files that the script has meant to write.
        self.discarded: set[str] = set()
        #: Whether the kernel has guarded the real files in all trials, and whether that has made one fail.
        self.locked, self.refused = True, False

    def run(self, trial: Trial) -> Timing:
        """Time one trial; raises a `ManyhandsError` if the script fails or makes too few steps."""
        script = self._command[0]
        news: dict[str, Any] = {"steps": 0, "locked": False}
        with tempfile.TemporaryDirectory(prefix="advise-", ignore_cleanup_errors=True) as name:
            folder = Path(name).resolve()
            try:
                self._run_team(trial, folder, news)
            except DeadlineExceeded:
                if "timing" not in news:
                    steps = _too_few(news["steps"]) if news["steps"] < FEWEST_STEPS else "no further steps."
                    raise BadInput(
                        f"{script} was stopped after {self._timeout_s + self._seconds:g} s with {steps} If it needs "
                        f"longer, raise --timeout.{_last_output(folder, 0)}"
                    ) from None
            except WorkerFailed as e:
                output = _last_output(folder, e.rank)
                refused = news["locked"] and "Permission denied" in e.reason + output
                if not (refused and "timing" in news):
                    hint = "\nadvise refuses writes by compiled code and other programs, except in $TMPDIR." * refused
                    raise FactoryFailed(script, e.reason + hint + output, _from_script(e.traceback, script)) from None
                self.refused = True
            if "timing" not in news:
                raise BadInput(
                    f"{script} ended with {_too_few(news['steps'])} Give it arguments that make it train longer."
                    + _last_output(folder, 0)
                )
            files = folder / "files-0"
            self.discarded |= {f"/{path.relative_to(files)}" for path in files.rglob("*") if path.is_file()}
        self.locked &= news["locked"]
        return Timing(**news["timing"])

    def _run_team(self, trial: Trial, folder: Path, news: dict[str, Any]) -> None:
        def hear(_: int, report: dict[str, Any]) -> None:
            news.update(report)
            if "stopped" in report:
                raise _TimeIsUp

        options = {name: x for name in ("threads", "device") if (x := getattr(trial, name)) != getattr(Trial, name)}
        plan = decide({**options, "workers": trial.workers}, self._facts)
        # A single worker needs a process of its own, too.
        transport = plan.transport if trial.workers > 1 else "shared" if self._facts.shared_memory else "gloo"
        loaders = None if trial.loaders is None else list(trial.loaders)
        arguments = self._command, str(folder), self._seconds, options, trial.shares, loaders
        with team(transport, trial.workers, threads=plan.threads, timeout_s=plan.timeout_s, allocator="plain") as crew:
            groups, deadline_s = crew.pids, self._timeout_s + self._seconds
            try:
                with contextlib.suppress(_TimeIsUp):
                    crew.run(f"{trial_worker.__name__}:work", *arguments, report=hear, deadline_s=deadline_s)
            finally:
                for group in groups:
                    with contextlib.suppress(ProcessLookupError, PermissionError):
                        os.killpg(group, signal.SIGKILL)


def _too_few(steps: int) -> str:
    count = f"only {steps} step{'s' * (steps > 1)}" if steps else "no step"
    return f"{count}: advise needs {FEWEST_STEPS} calls of a torch optimizer's step() in the script's own process."


def _last_output(folder: Path, rank: int) -> str:
    lines: list[str] = []
    with contextlib.suppress(OSError), (folder / f"output-{rank}").open("rb") as file:
        file.seek(max(file.seek(0, os.SEEK_END) - LAST_B, 0))
        lines = file.read().decode(errors="replace").strip().splitlines()[-LAST_LINES:]
    return "\n  ".join(["\nIts last output:", *lines]) if lines else ""


def _from_script(traceback: str, script: str) -> str:
    """The traceback from the script's first frame on, without the frames of our hooks."""
    traceback = re.sub(rf'  File "{re.escape(str(Path(__file__).parent))}.*\n(    .*\n)*', "", traceback)
    return traceback[max(traceback.find(f'  File "{script}"'), 0) :]
