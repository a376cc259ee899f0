"""The command line: one function for each command, which calls the library and returns an `Answer`.

Standard output carries the result and nothing else; progress, notes and errors go to standard error. With ``--json``
this also holds for the workers and the user's own code: their standard output is standard error until the document is
printed. Nothing here imports torch before a command needs it.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands._internal.fast_import import importing
from manyhands._internal.number_checks import is_positive
from manyhands.cli import options, output, scaling
from manyhands.cli.output import Answer as Answer
from manyhands.cli.request import RUN, requested
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch import environment
from manyhands.launch.interruption import terminating

#: The exit status after Ctrl-C, as shells have it.
INTERRUPTED = 130


def train(args: argparse.Namespace) -> Answer:
    """Train one plan with real worker processes."""
    _start_early(args)
    with importing():
        from manyhands import api
    from manyhands.cli import summary

    task, plan, run = requested(args)
    run |= _given(args, "out", "resume", "data_dir", *RUN, "trace")
    status = 0
    try:
        result = api.train(task, plan, progress="no_progress" not in args, **run)
    except api.LastCheckpointNotWritten as e:
        output.complain(e)
        result, status = e.result, e.exit_code
    if result.summary is None:  # a rank beside rank 0, under a launcher
        return Answer(None, status=status)
    return Answer(result.summary.as_dict(), lambda: summary.trained(task, result), status)


def join(args: argparse.Namespace) -> Answer:
    """Add a worker to a run that is going."""
    from manyhands.launch.add_worker_requests import request_worker

    answer = request_worker(args.folder, **_given(args, "timeout_s"))
    line = "A worker has joined at step {step}, after a pause of {pause_s:.2f} s; there are {workers} now."
    return Answer(answer, lambda: [line.format(**answer)])


def run_script(args: argparse.Namespace) -> Answer:
    """Run a script with its own loop on several workers."""
    _start_early(args)
    with importing():
        from manyhands.plan import Plan
        from manyhands.user_loop.run import script

    script.run(args.script, args.arguments, _given(args, "out", *vars(Plan())), all_output="all_output" in args)
    return Answer(None)


def advise(args: argparse.Namespace) -> Answer:
    """Time a script as it is, and on several workers."""
    _start_early(args)
    with importing():
        from manyhands.cli import advice_table
        from manyhands.user_loop.advise import procedure

    settings = _given(args, "workers", "seconds", "timeout_s")
    advice = procedure.advise(args.script, args.arguments, **settings, **_dry_run_settings(args))
    return Answer(advice.as_dict(), lambda: advice_table.lines(advice))


def check(args: argparse.Namespace) -> Answer:
    """Compare a script on several workers with the same script in one process."""
    _start_early(args)
    with importing():
        from manyhands.plan import Plan
        from manyhands.user_loop.check import procedure as checking

    plan_options = _given(args, *(name for name in vars(Plan()) if name != "timeout_s"))
    settings = _given(args, "steps", "seed", "timeout_s") | _dry_run_settings(args)
    verdict = checking.check(args.script, args.arguments, plan_options, **settings)
    return Answer(verdict.as_dict(), verdict.format_lines, 0 if verdict.is_equal else 1)


def _dry_run_settings(args: argparse.Namespace) -> dict[str, Any]:
    """Return what ``advise`` and ``check`` have in common. At a terminal, ask before files are put at risk."""
    from manyhands.user_loop.dry_run import protection

    settings: dict[str, Any] = {"unprotected": "unprotected" in args}
    if "no_progress" not in args:
        settings["progress"] = output.note
    gap = protection.find_gap() if hasattr(os, "fork") and args.script.is_file() else None
    if gap is not None and settings["unprotected"]:
        output.note(f"--unprotected: {gap}")
    elif gap is not None and all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr)):
        output.note(f"what the Python code of {args.script} writes is discarded, but {gap}. Run it anyway? [y/N]")
        settings["unprotected"] = sys.stdin.readline().strip().lower() in ("y", "yes")
    return settings


def _start_early(args: argparse.Namespace) -> None:
    """Import torch in the fork server while this process goes on, if worker processes will be forked."""
    from manyhands._internal.host import cpus
    from manyhands.communication import transport_named, transports
    from manyhands.launch.groups import fork_server

    given = vars(args)
    transport = given.get("transport", "auto")
    forked = transport == "auto" or (transport in transports and transport_named(transport).forked())
    will_fork = forked and "config" not in given and "resume" not in given
    if will_fork and cpus.cores() > 1 and given.get("workers") != 1 and environment.launched() is None:
        fork_server.start()


def simulate(args: argparse.Namespace) -> Answer:
    """Simulate one plan in virtual time."""
    with importing():
        from manyhands import api
    from manyhands.cli import summary

    task, split, run = requested(args)
    run = {"evaluate": run["evaluate"]} if "evaluate" in run else {}
    names = ("compute_s", "update_s", "stragglers", "failures", "sizes", "trace", "evaluate", "data_dir", "cluster")
    simulation = api.simulate(task, split, **run | _given(args, *names, "exact"))
    return Answer(simulation.as_dict(), lambda: summary.simulated(task, simulation))


def predict(args: argparse.Namespace) -> Answer:
    """Predict what one plan costs."""
    with importing():
        from manyhands import api
    from manyhands.cli import summary

    task, split, _ = requested(args)
    prediction = api.predict(task, split, **_given(args, "cluster", "compute", "fresh", "data_dir"))
    return Answer(prediction.as_dict(), lambda: summary.predicted(task, prediction))


def search(args: argparse.Namespace) -> Answer:
    """Rank many plans by their time; after Ctrl-C, answer with what is known."""
    import time

    began = time.monotonic()  # loading torch counts towards --seconds
    with importing():
        from manyhands import api
    from manyhands.cli import searching

    if "batch_per_worker" in args:
        raise BadInput(
            "--batch-per-worker cannot be used with search, whose plans all share one batch size. Use --batch-size."
        )
    task, base, _ = requested(args)
    reached = None
    if "study" in args:
        from manyhands.studies.analysis.target_samples import samples_to_target

        reached = samples_to_target(args.study, task)
    space = {name: getattr(args, f"some_{name}") for name in options.SPACE if f"some_{name}" in args}
    space |= {"recompute": (False, True)} if "some_recompute" in args else {}
    spent_s, seconds = time.monotonic() - began, getattr(args, "search_s", None)
    names = ("cluster", "compute", "fresh", "measure", "limit", "price_per_worker_hour", "data_dir", "target")
    ranking = api.search(
        task,
        plan=base,
        study=None if reached is None else reached.samples,
        seconds=max(seconds - spent_s, 1e-3) if is_positive(seconds) else seconds,
        on_answer=None if "no_progress" in args else lambda answer: output.note(searching.so_far(answer, spent_s)),
        **space,
        **_given(args, *names),
    )
    status = INTERRUPTED if ranking.interrupted else 0
    return Answer(ranking.as_dict(), lambda: searching.lines(task, ranking, reached), status)


def calibrate(args: argparse.Namespace) -> Answer:
    """Measure this machine and write a cluster file."""
    with importing():
        from manyhands import api
    from manyhands.cli import calibration

    calibrated = api.calibrate(progress="no_progress" not in args, **_given(args, "out", "quick", "transports"))
    return Answer(calibrated.as_dict(), lambda: calibration.lines(calibrated))


def tune_operators(args: argparse.Namespace) -> Answer:
    """Measure the algorithms of a model's layers and choose among them."""
    with importing():
        from manyhands.cli import operator_table, operators
        from manyhands.operators.tuning.selection import Tuning

    result = operators.measure(args, None if "no_progress" in args else output.note)
    if isinstance(result, Tuning):
        lines, status = operator_table.tuned(args.model, result), 0
    else:
        lines = operator_table.within_deadline(args.model, result, has_weights="weights" in args)
        status = 1 if result.missing else 0
    return Answer(result.as_dict(), lambda: lines, status)


def plan(args: argparse.Namespace) -> Answer:
    """Show what each worker would hold and send; nothing is started."""
    with importing():
        from manyhands import api
    from manyhands.cli import plan_table

    task, split, _ = requested(args)
    outline = api.outlined(task, split, **_given(args, "data_dir"))
    if "draw" in args:
        plan_table.draw(outline, args.draw)
        output.to_stderr(f"manyhands: the drawing is in {args.draw}")
    return Answer(outline.as_dict(), lambda: plan_table.lines(task, outline))


def study(args: argparse.Namespace) -> Answer:
    """Run many plans and compare them."""
    import time

    began = time.monotonic()  # loading torch counts towards the budget
    if "dry_run" not in args:
        _start_early(args)
    from rich.console import Console

    with importing():
        from manyhands.studies.runner import rounds

    task = _given(args, *options.STUDY_TASK)
    names = ("workers", "repeats", "quick", "simulate", "cluster", "budget_s", "data_dir")
    settings = {**_given(args, *names), "task": task}
    if "dry_run" in args:
        return _dry_run(args, settings)
    if "again" in args and "out" not in args:
        raise BadInput(
            "--again needs --out: it repeats the runs of an earlier study. Name that study's folder, --out DIR."
        )
    console = None if "no_progress" in args else Console(stderr=True)
    run = {"predict": "no_predict" not in args, **_given(args, "out", "again", "trace")}
    result = rounds.run(args.name, console=console, spent_s=time.monotonic() - began, **settings, **run)
    return Answer(result.as_dict(), result.lines, result.exit_code, styled=True)


def _dry_run(args: argparse.Namespace, settings: Mapping[str, Any]) -> Answer:
    """Estimate what a study would run and how long that takes."""
    from manyhands.studies import store
    from manyhands.studies.runner import duration, rounds

    continues = "out" in args and "again" not in args and store.lie_in(args.out)
    planned_study = rounds.asked(args.name, **settings)
    done = store.finished(store.read(args.out), planned_study.cells()) if continues else set()
    estimate = duration.estimate(planned_study, done=done, **_given(args, "data_dir"))
    return Answer(estimate.as_dict(), estimate.lines, estimate.exit_code)


def report(args: argparse.Namespace) -> Answer:
    """Write the report of a study's folder again."""
    from manyhands.studies import result as reporting

    result = reporting.report(args.folder)
    for path in getattr(args, "exports", ()):
        from manyhands.studies import export

        export.export(result.rows, path)
    return Answer(result.as_dict(), result.lines, styled=True)


def list_(args: argparse.Namespace) -> Answer:
    """List every catalogue's names, or one kind in detail."""
    from manyhands.diagnostics import listing

    if args.kind is None:
        names = listing.names()
        return Answer(names, lambda: listing.name_lines(names))
    entries = listing.details(args.kind)
    return Answer({args.kind: [e.as_dict() for e in entries]}, lambda: listing.detail_lines(args.kind, entries))


def verify(args: argparse.Namespace) -> Answer:
    """Check that every strategy trains as one process does."""
    from manyhands.diagnostics import verify as parity

    verdict = parity.verify(**_given(args, "workers", "optimizer", "strategies", "transports"))
    if verdict is None:  # a rank beside rank 0, under a launcher
        return Answer(None)
    return Answer(verdict.as_dict(), verdict.lines, 0 if verdict.passed else 1)


def doctor(args: argparse.Namespace) -> Answer:
    """Show what works on this machine, what is missing and how to get it."""
    from manyhands.diagnostics import doctor

    diagnosis = doctor.examine(**_given(args, "quick", "data_dir"))
    return Answer(diagnosis.as_dict(), diagnosis.lines, 0 if diagnosis.works else 1)


COMMANDS = {
    "train": train,
    "join": join,
    "run": run_script,
    "advise": advise,
    "predict": predict,
    "search": search,
    "simulate": simulate,
    "scale": scaling.scale,
    "calibrate": calibrate,
    "operators": tune_operators,
    "plan": plan,
    "study": study,
    "report": report,
    "list": list_,
    "check": check,
    "verify": verify,
    "doctor": doctor,
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command in ``arguments`` (default: the command line's) and return the exit status.

    Only the library's own errors become messages: any other exception is a bug and passes through.
    """
    for stream in (sys.stdout, sys.stderr):
        if reconfigure := getattr(stream, "reconfigure", None):
            reconfigure(errors="replace")  # a terminal that cannot show … prints ?
    try:
        args = None
        with terminating():
            args = options.parse(sys.argv[1:] if arguments is None else arguments)
            with output.logging_to_stderr(verbose="verbose" in args), output.only_result_on_stdout("json" in args):
                answer = COMMANDS[args.command](args)
            output.print_answer(answer, as_json="json" in args)
            return answer.status
    except ManyhandsError as error:
        output.complain(error)
        return error.exit_code
    except KeyboardInterrupt:
        output.to_stderr("manyhands: interrupted")
        output.print_how_to_continue(args)
        return INTERRUPTED
    except BrokenPipeError:  # the reader closed the pipe; the flush at exit must not fail
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 0


def _given(args: argparse.Namespace, *names: str) -> dict[str, Any]:
    """The options among ``names`` that were given, as keywords; the library has the defaults of the others."""
    return {name: getattr(args, name) for name in names if getattr(args, name, None) is not None}
