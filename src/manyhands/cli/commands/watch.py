"""``manyhands watch``: show a running or finished run from its folder."""

from __future__ import annotations

import argparse
import contextlib
import shutil
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.shared_options import add_switch
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from manyhands.cli.watch.snapshot import RunSnapshot

REFRESH_EVERY_S = 1.0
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
        "The exit status is 0 for any run, also one that has failed."
    )
    parser.add_argument("folder", type=Path, metavar="RUN", help="the run's folder, its --out")
    add_switch(parser, "--once", "print the view once, as with --json or without a terminal")


def execute(args: argparse.Namespace) -> CommandResult:
    """Show the run until it ends or Ctrl-C is pressed, and leave the last view. The run itself is not affected."""
    from rich.console import Console

    from manyhands._internal.reports.document import Document
    from manyhands.cli.watch.diagnosis import diagnose_run
    from manyhands.cli.watch.screen import build_data
    from manyhands.cli.watch.snapshot import read_snapshot

    run = read_snapshot(args.folder, time.time())
    if "json" in args:
        return CommandResult(Document([], build_data(run, diagnose_run(run))))
    console = Console()
    if not sys.stdout.isatty():
        return CommandResult(Document([_render(run, console, shutil.get_terminal_size((PLAIN_WIDTH, 0))[0]).plain]))
    height = None
    if "once" not in args and not console.is_dumb_terminal and not is_over(run):
        run = follow_run(run, console)
        height = console.height - 1  # the shell's prompt follows
    console.print(_render(run, console, console.width, height))
    return CommandResult(None)


def is_over(run: RunSnapshot) -> bool:
    """Return whether the run has ended, and no restart is to be expected."""
    if run.state in ("interrupted", "failed"):
        return run.attempt is None or not run.attempt.may_restart or run.age_s > RESTART_WAIT_S
    return run.state == "finished"


def follow_run(run: RunSnapshot, console: Console) -> RunSnapshot:
    """Redraw the run on the terminal's alternate screen until it is over or Ctrl-C; return the last snapshot."""
    from manyhands.cli.watch.snapshot import ENDED_STATES, read_snapshot

    with contextlib.suppress(KeyboardInterrupt), console.screen() as screen:
        while not is_over(run):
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
    from rich.text import Text

    from manyhands.cli.watch.diagnosis import diagnose_run
    from manyhands.cli.watch.screen import format_screen

    is_ascii = console.options.ascii_only
    lines = format_screen(run, diagnose_run(run), width=max(width, 20), height=height, is_ascii=is_ascii)
    return Text("\n", no_wrap=True, overflow="crop").join(Text(*line) for line in lines)
