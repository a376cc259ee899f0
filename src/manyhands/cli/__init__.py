"""The command line: `main` parses the options, executes a command and prints its result.

options, output   parsing, and printing
commands/         one module for each command: its options, and its call of the Python API
documents/        what each command shows of its result
hosts/            ``--hosts``, for all commands that have it
sweeping          a sweep, for the commands that start, follow and stop it
arguments/        what commands share: options, and their conversion into a task and a plan
diagnostics/      ``doctor``, ``verify`` and ``list``
watch/            ``watch``, which reads the files of a run
plan_picture      draws a plan

Standard output carries the result and nothing else; progress, notes and errors go to standard error. With ``--json``
this also holds for the workers and the user's own code: their standard output is standard error until the document is
printed. Nothing here imports torch before a command needs it.

This package may import all others but `integrations`.
"""

import argparse
import contextlib
import os
import sys
from collections.abc import Iterator, Sequence

from manyhands._internal import cuda_requests, shortcuts
from manyhands.cli import hosts, options, output
from manyhands.cli.commands import COMMANDS
from manyhands.cli.output import EXIT_INTERRUPTED
from manyhands.errors import ManyhandsError
from manyhands.launch.hash_seed import restart_with_hash_seed
from manyhands.launch.interruption import interrupt_on_sigterm


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command in ``arguments`` (default: the command line's) and return the exit status.

    Only manyhands' own errors become messages: any other exception is a bug and passes through.
    """
    if arguments is None and sys.argv[1:2] in (["train"], ["run"], ["check"]):  # this process may be a worker
        restart_with_hash_seed()
    for stream in (sys.stdout, sys.stderr):
        if reconfigure := getattr(stream, "reconfigure", None):
            reconfigure(errors="replace")  # print ? for characters that the terminal cannot encode
    try:
        args = None
        with interrupt_on_sigterm(), contextlib.nullcontext() if arguments is None else _restore_switches():
            words = sys.argv[1:] if arguments is None else arguments
            args = options.parse(words)
            if not hosts.is_requested(args):
                return execute_here(args)
            from manyhands.cli.hosts.launch import execute_on_hosts

            with output.log_to_stderr(verbose="verbose" in args):
                return execute_on_hosts(args, words)
    except ManyhandsError as error:
        output.print_error(error)
        return error.exit_code
    except KeyboardInterrupt:
        output.print_to_stderr("manyhands: interrupted")
        output.print_how_to_continue(args)
        return EXIT_INTERRUPTED
    except BrokenPipeError:  # the reader has had enough of the help or the answers; other commands are unfinished
        if args is None or args.command == "apply":
            return 0
        output.print_note("stopped, since a pipe was closed")
        return ManyhandsError.exit_code
    finally:
        output.discard_unwritable_output()


@contextlib.contextmanager
def _restore_switches() -> Iterator[None]:
    """Keep the options that a script gets as variables from the caller's next command."""
    before = {name: os.environ.get(name) for name in (cuda_requests.VARIABLE, shortcuts.VARIABLE)}
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def execute_here(args: argparse.Namespace) -> int:
    """Execute a parsed command in this process, print its result, and return the exit status."""
    if "cuda_as_cpu" in args:  # for the script's processes
        os.environ[cuda_requests.VARIABLE] = "1"
    with output.log_to_stderr(verbose="verbose" in args), output.redirect_stdout_to_stderr("json" in args):
        answer = COMMANDS[args.command].module.execute(args)
    output.print_result(answer, as_json="json" in args)
    return answer.status
