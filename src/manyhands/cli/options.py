"""Parse the command line, and report mistakes in it.

An option that is not given is absent from the result, so that a file can set it; the defaults are those of `Task` and
`Plan`. Nothing here imports torch.

It uses argparse, because libraries that generate options from classes bypass the one text grammar and slow ``--help``.
"""

import argparse
import sys
from collections.abc import Container, Sequence

from manyhands.cli import hosts
from manyhands.cli.arguments import torchrun_flags
from manyhands.cli.arguments.parser import (
    CompletionAction,
    Parser,
    VersionAction,
    explain_arguments,
    explain_option,
    format_commands,
    reject_script_as_command,
)
from manyhands.cli.commands import COMMAND_GROUPS, COMMANDS
from manyhands.errors import BadInput, UnknownName

PURPOSE = (
    "manyhands makes PyTorch train faster on CPUs, on a laptop or on a few machines, without an edit to your script."
)
EPILOG = """\
A value such as perceptron(hidden=50) is a name with options; manyhands list prints the names. Give your own model,
data, loss, optimizer or strategy as my_pkg.module:name. Under torchrun or mpirun a command joins the ranks that they
started.
Exit status: 0 done, 1 the run failed, 2 bad input found before any work, 130 interrupted."""


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command and its options; raises `BadInput`, with the nearest known name for an unknown one."""
    command = next((a for a in arguments if not a.startswith("-")), None)
    completes = any(a.startswith("--completion") for a in arguments)
    parser, commands = build_parsers(COMMANDS if completes else [command])
    is_shell_name = command is not None and "--completion" in arguments[: arguments.index(command)]
    if command is not None and command not in commands and not is_shell_name:
        reject_script_as_command(arguments[arguments.index(command) :])
        raise UnknownName("command", command, commands)
    if command == "run":
        first = arguments.index(command) + 1
        arguments = [*arguments[:first], *torchrun_flags.spell_out(arguments[first:], commands[command])]
    args, extra = parser.parse_known_args(arguments)
    if command is None:
        if extra:
            raise UnknownName("option of manyhands", extra[0], ["--help", "--version", "--completion"])
        parser.print_help(sys.stderr)
        raise BadInput("no command was given. The commands are " + ", ".join(commands) + ".")
    unknown = next((a.partition("=")[0] for a in extra if a.startswith("-")), None)
    if unknown is not None:
        if advice := explain_option(command, unknown, arguments[arguments.index(command) + 1 :]):
            raise BadInput(advice)
        names = [name for name in commands[command]._option_string_actions if name.startswith("--")]
        raise UnknownName(f"option of manyhands {command}", unknown, names)
    if extra:
        advice = explain_arguments(command, extra) or f"All options: manyhands {command} --help"
        raise BadInput(f"{command} does not take the argument {extra[0]!r}. {advice}")
    return args


def build_parsers(needed: Container[str | None] = COMMANDS) -> tuple[Parser, dict[str, Parser]]:
    """Build the parser of the whole command line, and that of each command; only the ``needed`` get their options."""
    listing = format_commands({title: {c.name: c.summary for c in group} for title, group in COMMAND_GROUPS.items()})
    parser = Parser(prog="manyhands", usage="%(prog)s COMMAND [options]", description=f"{PURPOSE}\n\n{listing}")
    parser.epilog = f"manyhands COMMAND --help shows an example and the options.\n{EPILOG.splitlines()[-1]}"
    parser.add_argument("--version", action=VersionAction, nargs=0, help="print the version")
    command_parsers: dict[str, Parser] = {}
    parser.add_argument(
        "--completion",
        action=CompletionAction,
        const=command_parsers,
        choices=("bash", "zsh"),
        metavar="SHELL",
        help="print the tab completion script for bash or zsh",
    )
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", parser_class=Parser, prog="manyhands")
    for name, command in COMMANDS.items():
        example = f"manyhands {name} {command.example}".rstrip()
        description = f"{command.summary[0].upper()}{command.summary[1:]}. For example:\n\n    {example}"
        command_parsers[name] = commands.add_parser(name, help=command.summary, description=description, epilog=EPILOG)
        if name not in needed:
            continue
        command.module.add_options(command_parsers[name])
        if name in hosts.COMMANDS_WITH_HOSTS:
            hosts.add_options(command_parsers[name], may_detach=name in ("run", "train"))
        command_parsers[name].list_first(command.common.split())
        if name == "accelerate":  # Python takes over its process
            continue
        if name not in ("run", "attach", "stop"):  # their output is the workers'
            command_parsers[name].add_argument(
                "--json", action="store_true", help="print the result as one JSON document"
            )
        command_parsers[name].add_argument("--verbose", action="store_true", help="log details to standard error")
    return parser, command_parsers
