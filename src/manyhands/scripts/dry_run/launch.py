"""Runs a script on workers whose writes are discarded, and kills them when the caller has what it needs.

They are killed rather than interrupted, because scripts save their model in ``finally`` and at ``KeyboardInterrupt``.
So nothing that a job changes in its process has to be undone.
"""

import contextlib
import dataclasses
import glob
import os
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

from manyhands._internal import torch_patches
from manyhands.communication.rendezvous_folder import PREFIX
from manyhands.errors import BadInput, DeadlineExceeded, FactoryFailed, WorkerFailed
from manyhands.launch.groups.process_group import SubprocessGroup
from manyhands.launch.groups.scripts import ScriptStart
from manyhands.launch.script.launcher import list_python_words
from manyhands.launch.script.record import StartRecord, format_cpus, format_path
from manyhands.launch.supervision.processes import signal_workers
from manyhands.launch.worker_group import start_script_group
from manyhands.scripts.dry_run import protection
from manyhands.scripts.dry_run.job import DryRunJob
from manyhands.scripts.run.source import ScriptSource, check_script
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.scripts.workspace import discarding
from manyhands.scripts.workspace.written import DENIED_WRITE, remove_tree
from manyhands.training.plan import PlanEnvironment

#: How much of a failed script's output is shown.
LAST_LINES, LAST_B = 10, 2000

DryRunEnding = Literal["complete", "timeout", "denied write"]


class _DryRunComplete(Exception):
    """Raised in the launcher to stop the workers once the caller has the reports it needs."""


def check_system(command: str, facts: PlanEnvironment, *, unprotected: bool) -> None:
    """Raise `BadInput` if ``manyhands command`` cannot start dry runs here."""
    if not hasattr(os, "fork"):
        raise BadInput(f"manyhands {command} needs Linux, macOS or WSL 2 to keep the script from changing your files.")
    if (facts.launched or 1) > 1:
        raise BadInput(f"manyhands {command} under {facts.launcher}: both start workers. Start {command} by itself.")
    if not unprotected:
        protection.require_protection(command)


@contextlib.contextmanager
def scratch_folder() -> Iterator[Path]:
    """Create a temporary folder, and delete it afterwards."""
    folder = Path(tempfile.mkdtemp(prefix="dry-run-")).resolve()
    try:
        yield folder
    finally:
        remove_tree(str(folder))


@dataclasses.dataclass
class ScriptDryRun:
    """One run of a script whose workspace is in ``folder``, which is ``scratch`` or lies below it.

    ``first_rank`` is the number of its first worker, if other processes start the rest.
    """

    command: Sequence[str]
    facts: PlanEnvironment
    scratch: Path
    folder: Path
    unprotected: bool
    first_rank: int = 0
    is_module: bool = False

    def run(
        self,
        job: DryRunJob,
        on_report: Callable[[int, Any], bool | None],
        *,
        deadline_s: float,
        has_result: Callable[[], bool],
        subject: str = "",
    ) -> DryRunEnding:
        """Run the job until ``on_report`` returns True for a worker's rank and report, and return how it has ended.

        A script that fails raises `FactoryFailed` about ``subject``. Only a rejected write does not, if the caller
        ``has_result`` by then.
        """
        try:
            self.launch(job, on_report, deadline_s)
        except DeadlineExceeded:
            return "timeout"
        except WorkerFailed as e:
            if not (self._is_denied_write(e) and has_result()):
                raise self.explain(e, subject) from None
            return "denied write"
        return "complete"

    def launch(self, job: DryRunJob, on_report: Callable[[int, Any], bool | None], deadline_s: float) -> None:
        """Do as `run`, but raise the workers' errors as they are."""

        def receive(rank: int, report: Any) -> None:
            if on_report(rank, report):
                raise _DryRunComplete

        plan = resolve_loop_plan(job.options, self.facts)
        cpus = "" if ScriptSource(self.command[0]).places_itself else format_cpus()
        start = self.make_start(job, StartRecord(cpus=cpus, threads=str(plan.threads), path=format_path()))
        transport = plan.transport if plan.workers > 1 else "single"
        call = str(self.folder), self.first_rank, job.function, job.arguments
        with (
            open_script_group(start, transport, plan.workers, threads=plan.threads, timeout_s=plan.timeout_s) as group,
            contextlib.suppress(_DryRunComplete),
        ):
            group.run_script(f"{__package__}.job:run_protected", *call, report=receive, deadline_s=deadline_s)

    def make_start(self, job: DryRunJob, record: StartRecord) -> ScriptStart:
        """Return how to start the script in a workspace."""
        if job.is_accelerated:
            record = dataclasses.replace(record, prints="never", folder=tempfile.mkdtemp(dir=self.folder))
        words = discarding.wrap_words(
            list_python_words(self.command, is_module=self.is_module),
            scratch=self.scratch,
            folder=self.folder,
            common=f"{glob.escape(tempfile.gettempdir())}/{PREFIX}{os.getpid()}-*",  # where the workers meet
            shares_files=job.shares_files,
            unprotected=self.unprotected,
        )
        return ScriptStart(words, record)

    def list_written_files(self) -> set[str]:
        """Return the real paths that the script has meant to write."""
        return discarding.list_written_files(self.folder)

    def format_output(self, rank: int) -> str:
        """Return the last lines of a worker's output, formatted to be appended to an error message."""
        lines: list[str] = []
        with contextlib.suppress(OSError), (self.folder / f"output-{rank}").open("rb") as file:
            file.seek(max(file.seek(0, os.SEEK_END) - LAST_B, 0))
            lines = file.read().decode(errors="replace").strip().splitlines()[-LAST_LINES:]
        return "\n  ".join(["\nIts last output:", *lines]) if lines else ""

    def _is_denied_write(self, error: WorkerFailed) -> bool:
        """Return whether the script has probably failed because the kernel rejected a write."""
        return bool(DENIED_WRITE.search(error.reason + self.format_output(error.rank)))

    def explain(self, error: WorkerFailed, subject: str = "") -> FactoryFailed:
        """Convert a worker's failure into a script error that includes its output and omits manyhands' hook frames."""
        script = self.command[0]
        reason = error.reason.replace("its script exited with status", "it exited with")  # as from `reject_exit`
        if script.endswith(".py") and os.path.isfile(script):
            try:
                check_script(Path(script))
            except BadInput as e:  # Python has stopped before a worker could report that
                reason = str(e)
        hint = ""
        if self._is_denied_write(error):
            hint = (
                "\nThis run has no version of its own of that path, and may not change yours. Give the script a "
                "relative path, or pass the path as an argument."
            )
        hooks = re.escape(str(Path(__file__).parent.parent))
        traceback = re.sub(rf'  File "{hooks}.(accelerate|advise|check|dry_run)\W.*\n(    .*\n)*', "", error.traceback)
        traceback = re.sub(rf'  File "{re.escape(torch_patches.__file__)}.*\n(    .*\n)*', "", traceback)
        start = max(traceback.find(f'  File "{os.path.abspath(script)}"'), 0)
        return FactoryFailed(subject or script, reason + hint + self.format_output(error.rank), traceback[start:])


@contextlib.contextmanager
def open_script_group(
    start: ScriptStart, transport: str, size: int, *, threads: int, timeout_s: float
) -> Iterator[SubprocessGroup]:
    """Start workers, and kill them after the block, with all that their scripts have started."""
    with start_script_group(start, transport, size, threads=threads, timeout_s=timeout_s, allocator="plain") as group:
        try:
            yield group
        finally:
            signal_workers(group.pids, "SIGKILL")
