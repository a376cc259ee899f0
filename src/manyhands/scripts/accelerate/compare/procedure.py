"""``manyhands accelerate --compare``: runs a whole script with and without acceleration, and discards its files."""

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands.errors import BadInput, WorkerFailed
from manyhands.launch.script.record import StartRecord, format_cpus, format_pages
from manyhands.scripts.accelerate.compare.observer import RunMode
from manyhands.scripts.accelerate.compare.verdict import AccelerationVerdict, ObservedRun, judge_runs
from manyhands.scripts.dry_run.job import DryRunJob
from manyhands.scripts.dry_run.launch import ScriptDryRun, check_system, open_script_group, scratch_folder
from manyhands.training.machine_facts import collect_machine_environment

_RUN_NAMES = {
    "plain": "in plain PyTorch",
    "accelerated": "with acceleration",
    "perturbed": "in plain PyTorch from perturbed weights",
    "raised": "in plain PyTorch with perturbed evaluations",
    "lowered": "in plain PyTorch with the opposite perturbations",
}


@dataclass(frozen=True)
class AccelerationComparison:
    """The two runs of a script, and the verdict on them."""

    command: tuple[str, ...]
    plain: ObservedRun
    accelerated: ObservedRun
    verdict: AccelerationVerdict


def compare(
    command: Sequence[str],
    *,
    is_module: bool = False,
    timeout_s: float = 3600.0,
    unprotected: bool = False,
    progress: Callable[[str], None] = lambda _: None,
) -> AccelerationComparison:
    """Run a script two to six times from the same seeds, for at most ``timeout_s`` each."""
    facts = collect_machine_environment()
    check_system("accelerate --compare", facts, unprotected=unprotected)

    def run(mode: RunMode) -> ObservedRun:
        result = ObservedRun()

        def on_report(_: int, report: dict[str, Any]) -> None:
            if "snapshot" in report:
                result.snapshots.append(report["snapshot"])
            elif "sample" in report:
                result.samples.append(report["sample"])
            else:
                vars(result).update(report)

        def has_result() -> bool:
            return bool(result.steps or result.samples)

        subject = f"{command[0]} {_RUN_NAMES[mode]}"
        progress(f"running {subject}")
        job = DryRunJob(f"{__package__}.observer:observe_script", [mode], is_accelerated=mode == "accelerated")
        with scratch_folder() as folder:
            dry_run = _WholeRun(command, facts, folder, folder, unprotected=unprotected, is_module=is_module)
            ending = dry_run.run(job, on_report, deadline_s=timeout_s, has_result=has_result, subject=subject)
            if ending == "timeout":
                raise BadInput(
                    f"{subject} was stopped after {timeout_s:g} s. Give it arguments for a shorter training, or raise "
                    f"--timeout.{dry_run.format_output(0)}"
                )
        result.is_complete |= ending == "complete"  # also without having imported torch
        return result

    plain = run("plain")
    accelerated = run("accelerated")
    return AccelerationComparison(tuple(command), plain, accelerated, judge_runs(plain, accelerated, run))


class _WholeRun(ScriptDryRun):
    """Runs to its end a single script that imports torch itself, as under the real command."""

    def launch(self, job: DryRunJob, on_report: Callable[[int, Any], object], deadline_s: float) -> None:
        def receive(rank: int, report: Any) -> None:
            on_report(rank, report)

        settings = json.dumps({"output": str(self.folder / "output-0")})
        pages = format_pages() * job.is_accelerated
        record = StartRecord(role=f"{__package__}.start:prepare", settings=settings, cpus=format_cpus(), pages=pages)
        try:
            with open_script_group(self.make_start(job, record), "single", 1, threads=0, timeout_s=deadline_s) as group:
                group.run_script(job.function, *job.arguments, report=receive, deadline_s=deadline_s)
        except WorkerFailed as e:
            if not e.reason.endswith(describe_exit_code(0)):
                raise
