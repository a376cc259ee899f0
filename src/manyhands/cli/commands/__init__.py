"""The commands, one module each. Importing them does not import torch."""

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
    """A command's name, its module, and what ``--help`` says about it."""

    name: str
    module: CommandModule
    summary: str
    #: The arguments of an example, and the options that its help lists first.
    example: str = ""
    common: str = ""


#: The commands by their heading in ``--help``.
COMMAND_GROUPS = {
    "start here": (
        Command(
            "accelerate",
            accelerate,
            "run an unedited training script faster on the CPU",
            "train.py --epochs 10",
            "--compare --cuda-as-cpu --quiet",
        ),
        Command(
            "advise",
            advise,
            "measure what makes a script faster here, and print the command",
            "train.py --epochs 10",
            "--hosts --workers --seconds",
        ),
        Command(
            "sweep",
            sweep,
            "run an unedited script for many seeds, folds or settings, on all cores and machines",
            "--over seed=1..20 train.py --seed {seed}",
            "--over --minimize --maximize --out --hosts",
        ),
        Command(
            "run",
            run,
            "run a script for torchrun, or one with mh.join, on several workers",
            "--workers 2 train.py",
            "--workers --hosts --out",
        ),
        Command(
            "train",
            train,
            "train a model on a table, on images or on texts, without a script",
            "--data customers.csv --target-column Churn --out runs/churn",
            "--data --target-column --model --epochs --workers --out --resume",
        ),
        Command("doctor", doctor, "show what works on this machine, what is missing and how to get it"),
    ),
    "use a trained model": (
        Command(
            "apply",
            apply,
            "answer each row, text or image of a file with the model of a run or an export",
            "runs/churn new.csv --out answers.csv",
        ),
        Command(
            "evaluate", evaluate, "score the model of a run or an export on a file with targets", "runs/churn june.csv"
        ),
        Command(
            "export",
            export,
            "write the model of a run into a folder that its own library opens",
            "runs/churn models/churn",
        ),
    ),
    "follow a run": (
        Command(
            "watch",
            watch,
            "show a running or finished run or sweep: metrics, time left, and each worker or trial",
            "runs/first",
        ),
        Command("attach", attach, "follow a run that was started with --detach, and fetch its results", "runs/first"),
        Command(
            "stop",
            stop,
            "end a run that was started with --detach, as Ctrl-C would, and fetch its results",
            "runs/first",
        ),
        Command("add-worker", add_worker, "add a worker to a run in progress on this machine", "runs/first"),
    ),
    "choose a plan for train": (
        Command(
            "plan",
            plan,
            "show what each worker would hold and send, without training",
            "--model gpt --data notes.txt --workers 4",
            "--model --data --workers --strategy",
        ),
        Command(
            "predict",
            predict,
            "predict what a plan costs before it runs: time of a step, bytes, memory",
            "--model gpt --data notes.txt --workers 2",
            "--model --data --workers --strategy --hosts",
        ),
        Command(
            "search",
            search,
            "find the fastest of many plans, and how many workers are worth it",
            "--model cnn --data digits",
            "--model --data --hosts",
        ),
        Command(
            "simulate",
            simulate,
            "simulate a plan on a cluster that you do not have",
            "--model cnn --workers 20 --cluster ethernet_1g",
            "--model --data --workers --strategy --cluster",
        ),
        Command(
            "scale",
            scale,
            "simulate the time and money that a result takes as workers grow",
            "--model cnn --target-accuracy 0.95",
            "--model --data --target-accuracy --cluster",
        ),
        Command("calibrate", calibrate, "measure this machine for predictions, in two minutes"),
        Command(
            "operators",
            operators,
            "choose the fastest algorithm for each layer, within a workspace or a deadline",
            "cnn",
        ),
        Command("study", study, "compare plans in a report; by default: how much faster than PyTorch, and how"),
        Command("report", report, "write the report of a study or a sweep again", "runs/study"),
    ),
    "diagnose": (
        Command(
            "check",
            check,
            "check that a training script learns on several workers what it does in one process",
            "train.py",
        ),
        Command("verify", verify, "check that every strategy trains as one process does, on this machine"),
        Command(
            "list",
            list_names,
            "list the names of strategies, models, data sets and more; with a kind, its details",
            "strategies",
        ),
    ),
}
COMMANDS = {command.name: command for group in COMMAND_GROUPS.values() for command in group}
