"""Run a sweep here, on hosts or under Slurm; follow or stop a detached one; and write its report."""

import contextlib
import dataclasses
import os
import shlex
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Literal

from manyhands._internal.host import cpus
from manyhands._internal.host.folder_lock import FolderLock, check_free
from manyhands._internal.reports.document import Document
from manyhands._internal.reports.formatting import format_count
from manyhands.cli.hosts.attach import leave_on_signals, take_over
from manyhands.cli.hosts.job import build_sweep_job, read_variables
from manyhands.cli.hosts.launch import warn_of_unsent
from manyhands.cli.output import EXIT_INTERRUPTED, CommandResult, print_error, print_note
from manyhands.errors import BadInput, ManyhandsError, escape_controls
from manyhands.launch.hosts.checks import WorkerRequest
from manyhands.launch.hosts.detached import DetachedRun, RunLeft, claim_folder, read_job
from manyhands.launch.hosts.remote.hand_over import NO_SESSION
from manyhands.launch.hosts.spec import HostSpec, parse_hosts
from manyhands.launch.hosts.supervisor import HostSupervisor
from manyhands.launch.script.launcher import find_program
from manyhands.launch.supervision.signals import catch_stop
from manyhands.scripts.sweep.capacity import choose_threads
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.hosts import TrialDealer
from manyhands.scripts.sweep.inputs import CodeVersion, hash_environment
from manyhands.scripts.sweep.progress import SweepProgress
from manyhands.scripts.sweep.publication import TrialOutputs, iter_published, publish_trials
from manyhands.scripts.sweep.remote_spool import ARRIVING
from manyhands.scripts.sweep.report import SweepReport
from manyhands.scripts.sweep.runner import TrialRunner
from manyhands.scripts.sweep.settings import Settings, format_settings, name_trial, select_trials
from manyhands.scripts.sweep.slurm import JobArray
from manyhands.scripts.sweep.sweep import ScriptSweep

#: How many trials of a search Slurm gets at a time, unless ``--at-once`` says so.
SLURM_ROUND = 8


def run_sweep(sweep: ScriptSweep, folder: SweepFolder, options: Mapping[str, Any]) -> CommandResult:
    """Run the trials that are not done."""
    variables = os.environ | (read_variables(options) if "hosts" in options else {})
    sweep = dataclasses.replace(sweep, environment=hash_environment(variables, sweep.id))
    chosen = select_trials(sweep.grid, options.get("rerun", ()))
    sweep = dataclasses.replace(sweep, reruns={**sweep.reruns, **{x: sweep.reruns.get(x, 0) + 1 for x in chosen}})
    is_kept = _make_filter(sweep, chosen, again="again" in options)
    if "dry_run" in options:
        return _list_commands(sweep, [x for x in sweep.grid if not is_kept(folder.get_record(x))])
    specs = parse_hosts(options["hosts"]) if "hosts" in options else []
    job = build_sweep_job(options, sweep, folder.shown) if specs else None
    with _lock(folder), contextlib.ExitStack() as stack:
        claim_folder(folder.shown)
        is_submitted = folder.has_sweep() and folder.read().is_on_slurm and bool(JobArray(sweep, folder).list_states())
        if is_submitted and ("slurm" not in options or list(folder.read().grid) != list(sweep.grid)):
            raise BadInput(
                f"Slurm still has trials of {folder.shown}. {_explain_detached(folder)}, before you change it."
            )
        detached = DetachedRun(folder.path, "start") if "detach" in options else None
        cores = [1 if "slurm" in options else cpus.count_usable_cores()]
        has_work = (
            is_submitted or bool(sweep.count_planned()) or not all(is_kept(folder.get_record(x)) for x in sweep.grid)
        )
        supervisor = stack.enter_context(HostSupervisor(specs, job, detached)) if job and has_work else None
        if supervisor is not None:
            supervisor.start(WorkerRequest(uses_gpus=False))
            warn_of_unsent(supervisor)
            cores = [host.facts.cores for host in supervisor.hosts]
        threads = sweep.threads or choose_threads(cores, _count_parallel(sweep, specs))
        sweep = dataclasses.replace(sweep, threads=threads, is_on_slurm="slurm" in options and has_work)
        if is_submitted:  # its tasks have yet to read this
            sweep = dataclasses.replace(sweep, masked=folder.read().masked, environment=folder.read().environment)
        if sweep.search and not sweep.grid.size:  # a report needs a trial
            from manyhands.scripts.sweep.search import SweepSearch

            SweepSearch(sweep, folder).extend()
        folder.store(sweep)
        if not is_submitted:
            _prepare(sweep, folder, is_kept)
            folder.store(sweep := dataclasses.replace(sweep, masked=list(iter_published(folder))))
        try:
            with catch_stop() as should_stop, _report_failure(), _make_progress(sweep, folder) as progress:
                if supervisor is not None:
                    size = sum(
                        host.spec.workers or sweep.at_once or host.facts.cores // threads or 1
                        for host in supervisor.hosts
                    )
                    for _ in progress.iter_rounds(size, should_stop):
                        TrialDealer(supervisor, sweep, folder, progress).run(should_stop)
                    _end_hosts(supervisor, should_stop)
                elif sweep.is_on_slurm:
                    for _ in progress.iter_rounds(0 if is_submitted else sweep.at_once or SLURM_ROUND, should_stop):
                        if progress.missing and not is_submitted:
                            JobArray(sweep, folder).submit(progress.missing, options.get("sbatch", ()))
                        if detached is not None:
                            raise RunLeft
                        JobArray(sweep, folder).follow(progress, should_stop)
                        JobArray(sweep, folder).close()
                elif progress.count_waiting() or sweep.search:
                    TrialRunner(sweep, folder, progress).run(should_stop)
        except RunLeft:
            print_note(f"the sweep goes on. {_explain_detached(folder)}")
            return CommandResult(None)
        publish_trials(folder)
        stack.close()
        return _report(folder, EXIT_INTERRUPTED if should_stop() else 1, with_data="json" in options)


def follow_sweep(folder: SweepFolder, purpose: Literal["attach", "stop"]) -> CommandResult:
    """Take over a detached sweep until it has ended, or report on one that has."""
    sweep, run = folder.read(), DetachedRun(folder.path, purpose)
    has_ended = False
    if sweep.is_on_slurm and purpose == "stop":
        JobArray(sweep, folder).cancel()
    try:
        with contextlib.closing(run), leave_on_signals():
            if _is_open(run):
                take_over(run, folder.shown)
            elif not sweep.is_on_slurm:
                check_free(folder.path, "the sweep's")
            with _report_failure(), SweepProgress(sweep, folder) as progress:
                if sweep.is_on_slurm:
                    JobArray(sweep, folder).follow(progress, lambda: purpose == "stop")
                    with contextlib.suppress(BadInput), _lock(folder):  # a command that holds it does this itself
                        JobArray(sweep, folder).close()
                elif _is_open(run):
                    state = run.read()
                    specs = [HostSpec(**host["spec"]) for host in state["hosts"]]
                    with contextlib.chdir(state["folder"]), HostSupervisor(specs, read_job(state["job"]), run) as hosts:
                        hosts.resume(state)
                        TrialDealer(hosts, sweep, folder, progress).run(run.wants_stop)
                        _end_hosts(hosts, run.wants_stop)
                has_ended = True
            with contextlib.suppress(BadInput), _lock(folder):  # a command that holds it does this itself
                publish_trials(folder)
    except RunLeft:
        print_note(f"the sweep goes on. {_explain_detached(folder)}")
        return CommandResult(None, EXIT_INTERRUPTED)
    return _report(folder, int(purpose == "attach" or not has_ended))


def _is_open(run: DetachedRun) -> bool:
    return run.has_record() and "status" not in run.read()


def _explain_detached(folder: SweepFolder) -> str:
    out = shlex.quote(str(folder.shown))
    return f"Follow it with `manyhands attach {out}`, or end it with `manyhands stop {out}`"


@contextlib.contextmanager
def _lock(folder: SweepFolder) -> Iterator[None]:
    """Keep other commands out of the folder, and remove it if nothing comes of the sweep."""
    created = [path for path in (folder.path, *folder.path.parents) if not os.path.exists(path)]
    try:
        folder.path.mkdir(parents=True, exist_ok=True)
        lock = FolderLock(folder.path, "the sweep's")
    except OSError as e:
        raise BadInput(f"{folder.shown} cannot be written ({e.strerror}). Choose another --out.") from None
    try:
        yield
    except OSError as e:
        raise ManyhandsError(f"{folder.shown} cannot be written ({e}). The same command continues the sweep.") from None
    finally:
        lock.release()
        with contextlib.suppress(OSError):
            for path in created:
                path.rmdir()


@contextlib.contextmanager
def _report_failure() -> Iterator[None]:
    """Print an error that ends the trials, since the results so far still get their report."""
    try:
        yield
    except BadInput:
        raise
    except ManyhandsError as e:
        print_error(e)
    except OSError as e:
        print_note(f"the sweep cannot go on: {e}")


def _count_parallel(sweep: ScriptSweep, specs: Sequence[HostSpec]) -> int:
    """Return how many trials would run at once if there were cores for all."""
    limits = [spec.workers or sweep.at_once for spec in specs] or [sweep.at_once]
    size = sweep.grid.size + sweep.count_planned()
    return min(size, sum(limit or size for limit in limits))


def _make_filter(sweep: ScriptSweep, chosen: Collection[str], *, again: bool) -> Callable[[TrialRecord], bool]:
    """Return a function that tells whether a trial's result stays. The ``chosen`` ones run again."""
    version = CodeVersion(sweep)

    def is_kept(record: TrialRecord) -> bool:
        is_replaced = name_trial(record.settings) in chosen or (again and version.find_change(record) is not None)
        return sweep.has_finished(record.status) and not is_replaced

    return is_kept


def _list_commands(sweep: ScriptSweep, trials: Sequence[Settings]) -> CommandResult:
    is_python = sweep.is_module or find_program(sweep.words[0])[1]
    start = ["python", "-m"] if sweep.is_module else ["python"] * (is_python and os.path.exists(sweep.words[0]))
    if planned := sweep.count_planned():
        print_note(f"the search would add about {format_count(planned, 'trial')}, with values like those at the end")
        trials = [*trials, sweep.outline[0], sweep.outline[sweep.outline.size - 1]]
    else:
        print_note(f"{len(trials):,} of {format_count(sweep.grid.size, 'trial')} would run")
    commands = {name_trial(settings): [*start, *sweep.fill(settings)] for settings in trials}
    edits = {name_trial(settings): sweep.list_edits(settings) for settings in trials}
    lines = [
        shlex.join(words)
        + "".join(f"  # {file}: {escape_controls(format_settings(x))}" for file, x in edits[name].items())
        for name, words in commands.items()
    ]
    return CommandResult(Document(lines, {"commands": commands} | ({"files": edits} if sweep.keys else {})))


def _prepare(sweep: ScriptSweep, folder: SweepFolder, is_kept: Callable[[TrialRecord], bool]) -> None:
    """Set aside the attempts that do not count, and say what is left to do."""
    for path in folder.path.glob(f"{ARRIVING}*"):
        shutil.rmtree(path)  # the host still has these
    folder.settle_leftovers()
    done = outdated = 0
    version = CodeVersion(sweep)
    for settings in sweep.grid:
        if is_kept(record := folder.get_record(settings)):
            done += 1
            outdated += version.find_change(record) is not None
        elif (trial := folder.trials / name_trial(settings)).exists():
            TrialOutputs(trial).withdraw()
            folder.set_aside(trial)
    total = format_count(sweep.grid.size + sweep.count_planned(), "trial")
    print_note(f"{total} in {folder.shown}" + f", {done:,} done before" * bool(done))
    if outdated:
        print_note(f"the code or an input has changed since {outdated:,} of them ran. --again runs those anew")


def _make_progress(sweep: ScriptSweep, folder: SweepFolder) -> SweepProgress:
    if sweep.search is None:
        return SweepProgress(sweep, folder, is_owner=True)
    from manyhands.scripts.sweep.search_progress import SearchProgress  # imports Optuna

    return SearchProgress(sweep, folder)


def _end_hosts(supervisor: HostSupervisor, should_stop: Callable[[], bool]) -> None:
    if (run := supervisor.detached) is not None:
        losses = {host.name: host.loss for host, _ in supervisor.list_slots() if host.loss not in (None, NO_SESSION)}
        if losses and should_stop():
            raise ManyhandsError(run.explain_unknown(losses))
        supervisor.end_detached(0, "")


def _report(folder: SweepFolder, status: int, *, with_data: bool = False) -> CommandResult:
    """Write the report; ``status`` is the exit status unless all trials are done."""
    try:
        report = SweepReport(folder.read(), folder)
        document = report.write(with_data=with_data)
    except OSError as e:
        raise ManyhandsError(f"The report cannot be written to {folder.shown} ({e}). The trials are kept.") from None
    return CommandResult(document, status * (not report.is_complete))
