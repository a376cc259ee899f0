"""Starts the runs of one `manyhands check`, on this machine or on the ranks of a launcher."""

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from manyhands.errors import BadInput, ManyhandsError
from manyhands.scripts.check import comparison
from manyhands.scripts.check.draws import DrawsBySite
from manyhands.scripts.check.job import CheckJob, run_job
from manyhands.scripts.check.recorder import RecorderSettings
from manyhands.scripts.check.trace import Trace
from manyhands.scripts.check.variations import RunVariation
from manyhands.scripts.dry_run.job import DryRunJob
from manyhands.scripts.dry_run.ranks import DryRunner
from manyhands.scripts.user_loop.step.unprepared import PREPARE_EXAMPLE

_SYNCHRONOUS = {"strategy": "synchronous", "compress": None}
_ONE_PROCESS = {**_SYNCHRONOUS, "workers": 1, "engine": "eager", "mesh": None, "tensor": None, "shard": None}


class CheckTimeout(BadInput):
    """A run has exceeded its deadline, which is no evidence of a fault in the script."""


@dataclasses.dataclass(kw_only=True)
class CheckRunner(DryRunner):
    """Starts the runs of one check, and collects what they log."""

    options: dict[str, Any]
    scratch: Path
    steps: int
    seed: int
    progress: Callable[[str], None]
    warnings: list[str] = dataclasses.field(default_factory=list)
    notes: list[str] = dataclasses.field(default_factory=list)
    is_plain: bool = True
    count: int = 0
    may_extend: bool = False  # the first run may raise ``steps``

    def run_reference(self, *, draws: Sequence[DrawsBySite] = (), perturbation: float = 0.0) -> Trace:
        """Run the script as one process and return its trace. If it replays the workers' random ``draws`` or is
        perturbed, it loads an earlier run's weights after each step.
        """
        leads = not (draws or perturbation)
        job = self._build_reference_job(draws, leads=leads, perturbation=perturbation, may_extend=self.may_extend)
        traces, restart = self._run(job)
        if restart is None:
            self.steps, self.may_extend = traces[0]["steps"], False
            return traces[0]
        self.is_plain = False
        self.notes.append(f"The single process was one eager worker instead of plain PyTorch, since {restart}.")
        return self.run_reference(draws=draws, perturbation=perturbation)

    def run_workers(self, *, aligns_draws: bool = False, leads: bool = False) -> list[Trace]:
        """Run the script on the workers and return their traces. After each step they load an earlier run's weights;
        with ``leads`` they save their own instead.
        """
        traces, restart = self._run(self._build_job(self.options, aligns_draws=aligns_draws, leads=leads))
        if restart is None:
            return traces
        self.options |= _SYNCHRONOUS
        self.warnings.clear()
        self.notes.append(
            f"The script asks for {restart}, which is not meant to equal one process. Its loop was checked with "
            "synchronous instead."
        )
        return self.run_workers(aligns_draws=aligns_draws, leads=leads)

    def run_varied(self, variation: RunVariation, draws: Sequence[DrawsBySite]) -> Trace | None:
        """Run one process on the weights of the compared runs, with one thing changed.

        Return None if the script does not bear that.
        """
        job = self._build_reference_job(draws, variation=variation)
        if variation == "draws":
            job["draws"] = []
        try:
            return next(iter(self._run(job)[0]), None)
        except ManyhandsError:
            return None

    def run_on_each_host(self) -> dict[str, Trace]:
        """Run the script as one process on each host, from the weights of the first reference run. Return the traces
        by host; none if a run has failed.
        """
        assert self.ranks is not None
        job = self._build_reference_job(())
        outcomes = self.ranks.run_on_each_host(self.command, _describe(job), self._make_folder())
        traces = {host: outcome.trace for host, outcome in outcomes.items() if outcome.trace is not None}
        return traces if len(traces) == len(outcomes) else {}

    def _build_reference_job(self, draws: Sequence[DrawsBySite], **settings: Any) -> CheckJob:
        options = {name: self.options[name] for name in ("device", "micro_batches") if name in self.options}
        job = self._build_job(options | _ONE_PROCESS, aligns_draws=bool(draws), **settings)
        job["is_plain"] = self.is_plain
        job["draws"] = list(draws)
        return job

    def _build_job(self, options: dict[str, Any], *, aligns_draws: bool, **settings: Any) -> CheckJob:
        weights = self.scratch / ("aligned" if aligns_draws else "weights")
        weights.mkdir(exist_ok=True)
        return CheckJob(
            options=options,
            seed=self.seed,
            is_plain=False,
            aligns_draws=aligns_draws,
            draws=[],
            settings=dataclasses.asdict(RecorderSettings(self.steps, str(weights), **settings)),
        )

    def _make_folder(self) -> Path:
        self.count += 1
        folder = self.scratch / str(self.count)  # short, since sockets are created below it
        folder.mkdir()
        return folder

    def _run(self, job: CheckJob) -> tuple[list[Trace], str | None]:
        """Dry-run the script once; return each worker's trace, and any reason to restart with other settings."""
        script, size = self.command[0], job["options"]["workers"]
        traces: dict[int, Trace] = {}
        partial: dict[int, Trace] = {}
        restarts: list[str] = []

        def on_report(rank: int, report: dict[str, Any]) -> bool:
            ((kind, value),) = report.items()
            if kind == "trace":
                traces.setdefault(rank, value)
            elif kind == "partial_trace":
                partial[rank] = value
            elif kind != "warning":
                restarts.append(value)
            elif size > 1 and value not in self.warnings:
                self.warnings.append(value)
            return bool(restarts) or len(traces) == size

        def has_updates() -> bool:
            known = partial | traces
            return len(known) == size and bool(known[0]["updates"])

        dry_run = self._create_dry_run(self.scratch, self._make_folder(), is_on_ranks=size > 1)
        ending = dry_run.run(_describe(job), on_report, deadline_s=self.timeout_s, has_result=has_updates)
        if ending == "timeout":
            where = f"on {size} workers" if size > 1 else "as one process"
            raise CheckTimeout(
                f"{script} was stopped after {self.timeout_s:g} s {where}, before it had made {self.steps} steps. "
                f"If it needs longer, raise --timeout.{dry_run.format_output(0)}"
            )
        if ending == "denied write":
            traces = partial | traces
            self.notes.append("The script was compared until a write by compiled code or another program was rejected.")
        if not restarts and size == 1 and job["settings"]["leads"]:
            _check_usable(script, traces[0], dry_run.format_output(0))
        return [traces[rank] for rank in sorted(traces)], next(iter(restarts), None)


def _describe(job: CheckJob) -> DryRunJob:
    return DryRunJob(
        f"{run_job.__module__}:run_job",
        [job],
        options=job["options"],
        interim=["warning", "partial_trace"],
        sent=Path(job["settings"]["weights_folder"]).name,
    )


def _check_usable(script: str, trace: Trace, output: str) -> None:
    if not comparison.count_steps(trace):
        raise BadInput(
            f"{script} ended without a step: check needs a call of an optimizer's step(), or weights that change "
            f"after a backward pass. Give the script arguments that make it train.{output}"
        )
    if not trace["has_joined"]:
        raise BadInput(
            f"{script} trains without mh.join(), so there are no workers to compare. Add two lines before the loop: "
            f"`worker = mh.join()` and {PREPARE_EXAMPLE}."
        )
