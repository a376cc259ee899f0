"""``manyhands watch``: show a running or finished run or sweep from its folder."""

from __future__ import annotations

import argparse
import contextlib
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.shared_options import add_switch
from manyhands.cli.output import CommandResult
from manyhands.cli.watch.folders import is_sweep
from manyhands.errors import BadInput

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from manyhands.cli.watch.screen import ScreenLine
    from manyhands.cli.watch.snapshot import RunSnapshot
    from manyhands.scripts.sweep.live import SweepMonitor, SweepSnapshot

REFRESH_EVERY_S = 1.0
#: The largest share of one core that the view of a sweep takes, unless its pause would exceed the next value.
MAX_LOAD = 0.05
MAX_PAUSE_S = 10.0
#: How long the live view stays after a supervised run has stopped, since that may be restarted on other hosts.
RESTART_WAIT_S = 60.0
#: The width of the view in a file or a pipe.
PLAIN_WIDTH = 100


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands watch`` to the parser."""
    parser.epilog = (
        "A script's own loop needs --out or mh.join(out=…), and its time left is unknown. On gloo, NCCL and MPI,\n"
        "waiting is inferred by comparing workers, and GPU work counts where the host waits for it. MPI needs\n"
        "MPI_THREAD_MULTIPLE. After 10 s without a report the run is silent; on a network disk, that compares the\n"
        "server's clock with yours.\n"
        "For a sweep it shows the running trials, the leader and the time left. The metrics of trials on other hosts\n"
        "arrive when those end.\n"
        "The exit status is 0 for any run or sweep, also one that has failed."
    )
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="the folder of a run or a sweep, its --out")
    add_switch(parser, "--once", "print the view once, as with --json or without a terminal")


def execute(args: argparse.Namespace) -> CommandResult:
    """Show the folder until its run or sweep ends or Ctrl-C is pressed, and leave the last view. It only reads."""
    from rich.console import Console

    console = Console()
    follows = sys.stdout.isatty() and not ("once" in args or "json" in args or console.is_dumb_terminal)
    return (_watch_sweep if is_sweep(args.folder) else _watch_run)(args, console, follows=follows)


def _watch_run(args: argparse.Namespace, console: Console, *, follows: bool) -> CommandResult:
    from manyhands._internal.reports.document import Document
    from manyhands.cli.watch.diagnosis import diagnose_run
    from manyhands.cli.watch.screen import build_data
    from manyhands.cli.watch.snapshot import read_snapshot

    run = read_snapshot(args.folder, time.time())
    if "json" in args:
        return CommandResult(Document([], build_data(run, diagnose_run(run))))
    if follows := follows and not is_over(run):
        run = follow_run(run, console)
        if is_sweep(args.folder):  # which had only locked its folder so far
            return _watch_sweep(args, console, follows=True)
    return _leave_view(lambda width, height: _render(run, console, width, height), console, fits_screen=follows)


def _watch_sweep(args: argparse.Namespace, console: Console, *, follows: bool) -> CommandResult:
    from manyhands._internal.reports.document import Document
    from manyhands.scripts.sweep.live import SweepMonitor

    monitor = SweepMonitor(args.folder)
    sweep = monitor.read(time.time())
    if "json" in args:
        return CommandResult(Document([], sweep.as_dict()))
    if follows := follows and not sweep.is_over:
        sweep = follow_trials(monitor, sweep, console)
    return _leave_view(lambda width, height: _render_sweep(sweep, console, width, height), console, fits_screen=follows)


def _leave_view(render: Callable[[int, int | None], Text], console: Console, *, fits_screen: bool) -> CommandResult:
    from manyhands._internal.reports.document import Document

    if not sys.stdout.isatty():
        return CommandResult(Document([render(shutil.get_terminal_size((PLAIN_WIDTH, 0))[0], None).plain]))
    console.print(render(console.width, console.height - 1 if fits_screen else None))  # the shell's prompt follows
    return CommandResult(None)


def follow_trials(monitor: SweepMonitor, sweep: SweepSnapshot, console: Console) -> SweepSnapshot:
    """Redraw a sweep on the terminal's alternate screen until it is over or Ctrl-C; return the last snapshot."""
    busy_s = 0.0
    with contextlib.suppress(KeyboardInterrupt), console.screen() as screen:
        while not sweep.is_over:
            view = _render_sweep(sweep, console, console.width, console.height - 1)
            screen.update(view.append("\nCtrl-C ends this view, not the sweep.", "dim"))
            time.sleep(min(max(REFRESH_EVERY_S, busy_s / MAX_LOAD), MAX_PAUSE_S))
            began_s = time.process_time()
            sweep = monitor.read(time.time())
            busy_s = time.process_time() - began_s
    return sweep


def is_over(run: RunSnapshot) -> bool:
    """Return whether the run has ended, and no restart is to be expected."""
    if run.state in ("interrupted", "failed"):
        return run.attempt is None or not run.attempt.may_restart or run.age_s > RESTART_WAIT_S
    return run.state == "finished"


def follow_run(run: RunSnapshot, console: Console) -> RunSnapshot:
    """Redraw the run on the terminal's alternate screen until it is over or Ctrl-C; return the last snapshot."""
    from manyhands.cli.watch.snapshot import ENDED_STATES, read_snapshot

    with contextlib.suppress(KeyboardInterrupt), console.screen() as screen:
        while not (is_over(run) or (run.state == "starting" and is_sweep(run.folder))):
            view = _render(run, console, console.width, console.height - 1)
            footer = "Waiting for a restart. " * (run.state in ENDED_STATES) + "Ctrl-C ends this view, not the run."
            screen.update(view.append(f"\n{footer}", "dim"))
            time.sleep(REFRESH_EVERY_S)
            try:
                run = read_snapshot(run.folder, time.time())
            except BadInput:
                raise BadInput(f"{run.folder} no longer holds a run: it was removed, or could not start.") from None
    return run


def _render(run: RunSnapshot, console: Console, width: int, height: int | None = None) -> Text:
    from manyhands.cli.watch.diagnosis import diagnose_run
    from manyhands.cli.watch.screen import format_screen

    is_ascii = console.options.ascii_only
    return _join(format_screen(run, diagnose_run(run), width=max(width, 20), height=height, is_ascii=is_ascii))


def _render_sweep(sweep: SweepSnapshot, console: Console, width: int, height: int | None) -> Text:
    from manyhands.cli.watch.sweep_screen import format_sweep

    return _join(format_sweep(sweep, width=max(width, 20), height=height, is_ascii=console.options.ascii_only))


def _join(lines: Sequence[ScreenLine]) -> Text:
    from rich.text import Text

    return Text("\n", no_wrap=True, overflow="crop").join(Text(*line) for line in lines)
