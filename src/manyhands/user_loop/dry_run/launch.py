"""Runs a script on workers whose writes are discarded, and kills them when the caller has what it needs.

They are killed rather than interrupted, because scripts save their model in ``finally`` and at ``KeyboardInterrupt``.
So nothing that a job changes in its process has to be undone.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import re
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands._internal import torch_patches
from manyhands._internal.registry import import_object
from manyhands.errors import BadInput, FactoryFailed, WorkerFailed
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.plan import PlanEnvironment
from manyhands.user_loop.dry_run import protection
from manyhands.user_loop.plan import resolve_loop_plan

#: How much of a failed script's output is shown.
LAST_LINES, LAST_B = 10, 2000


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
    with tempfile.TemporaryDirectory(prefix="dry-run-", ignore_cleanup_errors=True) as name:
        yield Path(name).resolve()


class ScriptDryRun:
    """One run of a script whose file writes are redirected to ``folder``, which is ``scratch`` or lies below it.

    ``first_rank`` is the number of its first worker, if other processes start the rest.
    """

    def __init__(
        self,
        script: str,
        facts: PlanEnvironment,
        *,
        scratch: Path,
        folder: Path,
        unprotected: bool,
        first_rank: int = 0,
    ) -> None:
        self._first_rank = first_rank
        self._script = script
        self._facts = facts
        self._scratch = scratch
        self._folder = folder
        self._unprotected = unprotected

    def run(
        self,
        job: Callable[..., None],
        arguments: Sequence[Any],
        *,
        options: Mapping[str, Any],
        on_report: Callable[[int, Any], bool],
        deadline_s: float,
        shares_files: bool = True,
    ) -> None:
        """Start workers from the plan ``options`` and run ``job(member, *arguments)`` on each, until ``on_report``
        returns True for one of their reports.

        Without ``shares_files``, each worker sees only its own writes.
        """

        def receive(rank: int, report: Any) -> None:
            if on_report(rank, report):
                raise _DryRunComplete

        plan = resolve_loop_plan(options, self._facts)
        # A single worker needs a process of its own, too.
        transport = plan.transport if plan.workers > 1 else "shared" if self._facts.shared_memory else "gloo"
        with start_worker_group(
            transport, plan.workers, threads=plan.threads, timeout_s=plan.timeout_s, allocator="plain"
        ) as group:
            pids = group.pids
            setup = {
                "scratch": str(self._scratch),
                "folder": str(self._folder),
                "team_folders": protection.list_rendezvous_folders(),
                "shares_files": shares_files,
                "first_rank": self._first_rank,
                "unprotected": self._unprotected,
            }
            call = setup, f"{job.__module__}:{job.__name__}", list(arguments)
            try:
                with contextlib.suppress(_DryRunComplete):
                    group.run(f"{__name__}:run_protected", *call, report=receive, deadline_s=deadline_s)
            finally:
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError, PermissionError):
                        os.killpg(pid, signal.SIGKILL)

    def list_written_files(self) -> set[str]:
        """Return the real paths that the script has meant to write."""
        files = self._folder / "files-0"
        return {f"/{path.relative_to(files)}" for path in files.rglob("*") if path.is_file()}

    def format_output(self, rank: int) -> str:
        """Return the last lines of a worker's output, formatted to be appended to an error message."""
        lines: list[str] = []
        with contextlib.suppress(OSError), (self._folder / f"output-{rank}").open("rb") as file:
            file.seek(max(file.seek(0, os.SEEK_END) - LAST_B, 0))
            lines = file.read().decode(errors="replace").strip().splitlines()[-LAST_LINES:]
        return "\n  ".join(["\nIts last output:", *lines]) if lines else ""

    def is_denied_write(self, error: WorkerFailed) -> bool:
        """Return whether the script has probably failed because the kernel rejected a write."""
        return "Permission denied" in error.reason + self.format_output(error.rank)

    def explain(self, error: WorkerFailed, subject: str = "") -> FactoryFailed:
        """Convert a worker's failure into a script error that includes its output and omits manyhands' hook frames."""
        text = error.reason + self.format_output(error.rank)
        hint = ""
        if self.is_denied_write(error):
            hint = "\nIn this run, compiled code and other programs can write only to $TMPDIR."
        elif "No such file" in text and any(Path(path).name in text for path in self.list_written_files()):
            hint = (
                "\nIn this run, compiled code and other programs do not see the files that the script writes. If it "
                "downloads or prepares data, run it once by itself first."
            )
        hooks = re.escape(str(Path(__file__).parent.parent))
        traceback = re.sub(rf'  File "{hooks}.(accelerate|advise|check|dry_run).*\n(    .*\n)*', "", error.traceback)
        traceback = re.sub(rf'  File "{re.escape(torch_patches.__file__)}.*\n(    .*\n)*', "", traceback)
        start = max(traceback.find(f'  File "{os.path.abspath(self._script)}"'), 0)
        return FactoryFailed(
            subject or self._script, error.reason + hint + self.format_output(error.rank), traceback[start:]
        )


def run_protected(member: WorkerContext, setup: dict[str, Any], job: str, arguments: list[Any]) -> None:
    """Protect the user's files from this worker, then call ``job``."""
    function = import_object(job, kind="job")
    folder = setup["folder"]
    _detach(Path(folder, f"output-{setup['first_rank'] + member.comm.rank}"))
    is_enforced = protection.protect_files(
        scratch=setup["scratch"],
        files=os.path.join(folder, f"files-{0 if setup['shares_files'] else member.comm.rank}"),
        temporary=folder,
        team_folders=setup["team_folders"],
    )
    if not (is_enforced or setup["unprotected"]):
        raise BadInput(
            "The kernel did not accept the rules that protect existing files, so the script was not started. To run "
            "it without them, add --unprotected before its name."
        )
    function(member, *arguments)


def _detach(output: Path) -> None:
    """Start a new process group, so that the script's children are killed with it, and redirect output to a file."""
    os.setpgid(0, 0)
    multiprocessing.current_process().daemon = False
    multiprocessing.set_start_method(None, force=True)
    with output.open("a") as file, open(os.devnull) as nothing:
        for source, target in ((nothing, 0), (file, 1), (file, 2)):
            os.dup2(source.fileno(), target)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
