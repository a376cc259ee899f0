"""``manyhands sweep``: run an unedited script once for each of many settings."""

import argparse
from pathlib import Path

from manyhands._internal.host import system
from manyhands.cli import hosts
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.shared_options import (
    add_cuda_option,
    add_integer,
    add_number,
    add_option,
    add_switch,
    parse_name_list,
)
from manyhands.cli.output import CommandResult
from manyhands.errors import BadInput


def add_options(parser: Parser) -> None:
    """Add the command-line options of ``manyhands sweep`` to the parser."""
    parser.usage = "%(prog)s [options] (SCRIPT | COMMAND | -m MODULE) …"
    parser.epilog = (
        "Example: manyhands sweep --over seed=1..20 --over lr=0.1,0.01 train.py --seed {seed} --lr {lr}\n"
        "Each trial runs with the engine on cores of its own, keeps its own files, and finds them after a stop.\n"
        "{trial} is its name, {slot} its number among those that run, and {port} a free port. {*NAME} splits a value.\n"
        "The same command runs only the trials that are not done, and may name further values or metrics.\n"
        "Exit status: 0 all trials are done, 1 some are not, 2 bad input, 130 interrupted."
    )
    group = parser.add_argument_group("trials")
    values = "the values of {NAME}, e.g. seed=1..20 or config.yaml:optim.lr=0.1,0.01; repeat it for all combinations"
    add_option(group, "--over", "NAME=VALUES", values, action="append")
    add_option(group, "--settings", "FILE", "a CSV file with a column for each name and a row for each trial", Path)
    add_switch(group, "-m", "run a module, as python -m does", dest="is_module")
    add_cuda_option(parser)
    add_integer(group, "--threads", "of each trial (default: 1, or more if cores would be idle)")
    add_integer(group, "--at-once", "trials on each machine (default: as cores and memory allow)")
    add_integer(group, "--gpus", "that each trial has to itself (default: small trials share one); 0 assigns none")
    add_number(group, "--timeout", "SECONDS", "a trial fails after this time")
    shared = "a file or folder that all trials write in place, such as a cache; may be repeated"
    add_option(group, "--shared", "PATH", shared, Path, action="append")
    add_switch(group, "--again", "also run the trials that are done, if their code or inputs have changed since")
    rerun = "run these trials again: NAME=VALUES, a trial's name, or all; may be repeated"
    add_option(group, "--rerun", "TRIALS", rerun, action="append")
    add_switch(group, "--dry-run", "print the commands of the trials that would run, and do nothing else")
    add_switch(
        group, "--unprotected", "leave out the kernel's protection of your files, for a trial that needs privileges"
    )
    group = parser.add_argument_group("a search")
    ranges = "let Optuna choose {NAME}, e.g. lr=1e-5..1e-1:log, dropout=0.0..0.5, depth=1..8 or act=relu,gelu"
    add_option(group, "--search", "NAME=RANGE", f"{ranges}; may be repeated", action="append")
    add_integer(group, "--trials", "how many choices to try (default: 20); a higher number extends a search")
    add_option(group, "--sampler", "NAME", "tpe, which learns from earlier trials (default), or random")
    add_integer(group, "--sampler-seed", "the seed of those choices (default: 1)")
    add_switch(group, "--stop-early", "end the trials whose metric falls behind the others'")
    add_integer(group, "--confirm", "run the three leaders on so many fresh seeds, and name the best by those")
    group = parser.add_argument_group("results")
    add_option(group, "--out", "DIR", "the sweep's folder (default: one in sweeps/ for this command line)", Path)
    metric = "the last number after NAME in the output; or NAME=REGEX, FILE.json:KEY, FILE.csv:COLUMN, tensorboard:TAG"
    add_option(group, "--metric", "NAME", f"{metric}; may be repeated", action="append")
    add_option(group, "--maximize", "METRIC", "rank the settings by this metric, the highest first")
    add_option(group, "--minimize", "METRIC", "rank the settings by this metric, the lowest first")
    add_switch(group, "--best-epoch", "take all metrics where that one is best, instead of their last values")
    add_option(group, "--mean-over", "NAMES", "settings to average over (default: seed, fold, repeat)", parse_name_list)
    add_option(group, "--per", "NAMES", "name a best setting for each value of these, e.g. dataset", parse_name_list)
    hosts.add_options(parser, may_detach=True, has_peers=False)
    group = parser.add_argument_group("a cluster")
    add_switch(group, "--slurm", "submit the trials as a job array")
    add_option(group, "--sbatch", "OPTION", "pass it on, e.g. --sbatch=--time=60; may be repeated", action="append")
    parser.add_argument(
        "words", nargs=argparse.REMAINDER, metavar="SCRIPT", help="a script or command, and its arguments"
    )


def execute(args: argparse.Namespace) -> CommandResult:
    """Run the trials that are missing, and return the tables of all."""
    if system.IS_WINDOWS:
        raise BadInput("sweep needs Linux or macOS. On Windows, use WSL 2.")
    from manyhands.cli.arguments.sweep_request import build_sweep
    from manyhands.cli.sweeping import run_sweep

    return run_sweep(*build_sweep(vars(args)), vars(args))
