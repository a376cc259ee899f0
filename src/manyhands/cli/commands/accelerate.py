"""``manyhands accelerate``: run an unedited script with the native CPU engine."""

import argparse
import os
from pathlib import Path

from manyhands._internal import shortcuts
from manyhands._internal.fast_import import paused_gc
from manyhands._internal.recording_mode import read_recording_mode
from manyhands.cli.arguments.parser import Parser, explain_late_compare
from manyhands.cli.arguments.settings import get_dry_run_settings, get_given_options
from manyhands.cli.arguments.shared_options import (
    DRY_RUN_HELP,
    add_cuda_option,
    add_option,
    add_switch,
    add_timeout_option,
    add_unprotected_option,
)
from manyhands.cli.output import CommandResult, print_note
from manyhands.errors import BadInput


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands accelerate`` to the parser."""
    parser.usage = "%(prog)s [options] (SCRIPT | COMMAND | -m MODULE) …"
    parser.epilog = (
        "The script runs as under python, with its own output and exit status. A command is looked up on PATH.\n"
        "Trainings in child processes are accelerated too, share the cores, and appear in the one report.\n"
        "With --compare, it runs to its end twice from the same seeds, without input or output, and up to four\n"
        f"more times if the results differ.\n{DRY_RUN_HELP}\n"
        "Exit status of --compare: 0 the results agree, 1 they do not, no verdict or the script failed, 2 bad input."
    )
    add_switch(parser, "-m", "run a module, as python -m does", dest="is_module")
    add_cuda_option(parser)
    add_switch(parser, "--quiet", "print no report at the end")
    add_option(parser, "--report", "FILE", "write the report to this file as JSON", Path)
    add_option(parser, "--disable", "NAMES", "turn off shortcuts of the engine: all, or some that the manual names")
    group = parser.add_argument_group("comparison with plain PyTorch")
    add_switch(group, "--compare", "run the script both ways, and print the largest difference and both times")
    add_timeout_option(group, "longest time for each run (default: 3600)")
    add_unprotected_option(group)
    # One argument, since argparse would drop a -- between two.
    parser.add_argument(
        "words",
        nargs=argparse.REMAINDER,
        metavar="SCRIPT",
        help="a Python file, folder, zip file or command, and its arguments",
    )


def execute(args: argparse.Namespace) -> CommandResult:
    """Replace this process by the user's script, or with ``--compare`` return the comparison."""
    from manyhands.launch.script import launcher

    words = getattr(args, "words", [])
    command = words[1:] if words[:1] == ["--"] else words
    if not command:
        raise BadInput("accelerate needs a script, or a module after -m, e.g. manyhands accelerate train.py")
    if "compare" not in args and ("timeout_s" in args or "unprotected" in args):
        raise BadInput("--timeout and --unprotected need --compare. Options of the script stand after its name.")
    if "timeout_s" in args and args.timeout_s <= 0:
        raise BadInput(f"--timeout {args.timeout_s:g}: it must be a positive number of seconds.")
    command[0], is_python = (command[0], True) if "is_module" in args else launcher.find_program(command[0])
    if "compare" not in args and "quiet" not in args and (note := explain_late_compare(command)):
        print_note(note)
    if "disable" in args:
        os.environ[shortcuts.VARIABLE] = args.disable
    shortcuts.read_disabled()
    read_recording_mode()
    if is_python:
        if note := launcher.explain_other_environment():
            print_note(note)
        launcher.check_program(command[0], is_module="is_module" in args)
    elif "compare" in args:
        raise BadInput(f"--compare needs a script for this Python, which {command[0]} is not. Name what it starts.")
    report = launcher.create_report_file(args.report, command) if "report" in args else None
    if "compare" in args:
        return _compare(args, command, report)
    if not is_python:
        return CommandResult(None, launcher.supervise(command, is_quiet="quiet" in args, report=report))
    status = launcher.launch(command, is_module="is_module" in args, is_quiet="quiet" in args, report=report)
    return CommandResult(None, status)


def _compare(args: argparse.Namespace, command: list[str], report: Path | None) -> CommandResult:
    with paused_gc():
        from manyhands._internal.reports.terminal import render_json
        from manyhands.cli.documents.accelerate import build_document
        from manyhands.scripts.accelerate.compare import procedure

    settings = get_given_options(args, "is_module", "timeout_s") | get_dry_run_settings(args, command[0])
    comparison = procedure.compare(command, **settings)
    document = build_document(comparison, is_quiet="quiet" in args)
    if report is not None:
        report.write_text(render_json(document) + "\n", encoding="utf-8")
    return CommandResult(document, 0 if comparison.verdict.agrees else 1)
