"""``manyhands accelerate --compare``: runs a whole script with and without acceleration, and discards its files."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from manyhands.api.plans.resolve_plan import collect_machine_environment
from manyhands.errors import BadInput, DeadlineExceeded, WorkerFailed
from manyhands.user_loop.compare.observer import RunMode, observe_script
from manyhands.user_loop.compare.verdict import AccelerationVerdict, ObservedRun, judge_runs
from manyhands.user_loop.dry_run.launch import ScriptDryRun, check_system, scratch_folder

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

        def on_report(_: int, report: dict[str, Any]) -> bool:
            if "snapshot" in report:
                result.snapshots.append(report["snapshot"])
            elif "sample" in report:
                result.samples.append(report["sample"])
            else:
                vars(result).update(report)
            return result.is_complete

        subject = f"{command[0]} {_RUN_NAMES[mode]}"
        progress(f"running {subject}")
        with scratch_folder() as folder:
            dry_run = ScriptDryRun(command[0], facts, scratch=folder, folder=folder, unprotected=unprotected)
            job = [list(command), is_module, mode, torch.get_num_threads()]
            try:
                dry_run.run(observe_script, job, options={"workers": 1}, on_report=on_report, deadline_s=timeout_s)
            except DeadlineExceeded:
                raise BadInput(
                    f"{subject} was stopped after {timeout_s:g} s. Give it arguments for a shorter training, or raise "
                    f"--timeout.{dry_run.format_output(0)}"
                ) from None
            except WorkerFailed as e:
                if not (dry_run.is_denied_write(e) and (result.steps or result.samples)):
                    raise dry_run.explain(e, subject) from None
        return result

    plain = run("plain")
    accelerated = run("accelerated")
    return AccelerationComparison(tuple(command), plain, accelerated, judge_runs(plain, accelerated, run))
