"""The commands, one module each. Importing them does not import torch."""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from typing import Protocol

from manyhands.cli.arguments.parser import Parser
from manyhands.cli.commands import (
    accelerate,
    add_worker,
    advise,
    apply,
    attach,
    calibrate,
    check,
    doctor,
    evaluate,
    export,
    list_names,
    operators,
    plan,
    predict,
    report,
    run,
    scale,
    search,
    simulate,
    stop,
    study,
    sweep,
    train,
    verify,
    watch,
)
from manyhands.cli.output import CommandResult


class CommandModule(Protocol):
    """The interface that the module of each CLI command implements."""

    def add_options(self, parser: Parser) -> None:
        """Add the command's options."""

    def execute(self, args: argparse.Namespace) -> CommandResult:
        """Run the command with the parsed options, and return the document to print and the exit status."""


@dataclass(frozen=True)
class Command:
    """A command's name, its module, and its line in ``--help``."""

    name: str
    module: CommandModule
    summary: str


#: The commands by their heading in ``--help``.
COMMAND_GROUPS = {
    "train": (
        Command("accelerate", accelerate, "run an unedited training script faster on the CPU"),
        Command("train", train, "train a model with one plan, on this machine or under a launcher"),
        Command("run", run, "run a script for torchrun, or one with mh.join, on several workers"),
        Command("sweep", sweep, "run an unedited script for many seeds, folds or settings, on all cores and machines"),
        Command("attach", attach, "follow a run that was started with --detach, and fetch its results"),
        Command("stop", stop, "end a run that was started with --detach, as Ctrl-C would, and fetch its results"),
        Command("watch", watch, "show a running or finished run: loss, time left, each worker, and the bottleneck"),
        Command("add-worker", add_worker, "add a worker to a run in progress on this machine"),
        Command("join", add_worker, "the same as add-worker"),
    ),
    "use the model": (
        Command("apply", apply, "answer each row, text or image of a file with the model of a run or an export"),
        Command("evaluate", evaluate, "score the model of a run or an export on a file with targets"),
        Command("export", export, "write the model of a run into a folder that its own library opens"),
    ),
    "estimate": (
        Command("plan", plan, "show what each worker would hold and send, without training"),
        Command("predict", predict, "predict what a plan costs before it runs: time of a step, bytes, memory"),
        Command("simulate", simulate, "simulate a plan on a cluster that you do not have"),
        Command("scale", scale, "simulate the time and money that a result takes as workers grow"),
        Command("advise", advise, "time a training script and estimate its speed-up with more workers"),
        Command("calibrate", calibrate, "measure this machine for predictions, in two minutes"),
    ),
    "compare": (
        Command("study", study, "compare plans in a report; by default: how much faster than PyTorch, and how"),
        Command("search", search, "find the fastest of many plans, and how many workers are worth it"),
        Command(
            "operators", operators, "choose the fastest algorithm for each layer, within a workspace or a deadline"
        ),
        Command("report", report, "write the report of a study again"),
    ),
    "diagnose": (
        Command("check", check, "check that a training script learns on several workers what it does in one process"),
        Command("doctor", doctor, "show what works on this machine, what is missing and how to get it"),
        Command("verify", verify, "check that every strategy trains as one process does, on this machine"),
        Command(
            "list", list_names, "list the names of strategies, models, data sets and more; with a kind, its details"
        ),
    ),
}
COMMANDS = {command.name: command for group in COMMAND_GROUPS.values() for command in group}
