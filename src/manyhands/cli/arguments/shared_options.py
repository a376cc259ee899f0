"""Declare the options that several commands have, and parse their values. Nothing here imports torch."""

import argparse
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

from manyhands._internal.number_checks import MAX_INTEGER
from manyhands.cli.arguments.parser import Parser

DRY_RUN_HELP = """\
Existing files stay as they are: what the script writes is discarded, also downloads, and the kernel keeps compiled code
and other programs from your files. Where it cannot (on older Linux, on macOS), you are asked first. What the script
sends over the network is sent."""


def add_option(
    group: Any, name: str, metavar: str, help_text: str, kind: Callable[[str], Any] = str, **kwargs: Any
) -> None:
    """Add an option with a value."""
    group.add_argument(name, metavar=metavar, help=help_text, type=kind, **kwargs)


def add_integer(group: Any, name: str, help_text: str, *, metavar: str = "N", **kwargs: Any) -> None:
    """Add an option whose value is an integer."""
    add_option(group, name, metavar, help_text, parse_integer, **kwargs)


def add_number(group: Any, name: str, metavar: str, help_text: str, **kwargs: Any) -> None:
    """Add an option whose value is a finite number."""
    add_option(group, name, metavar, help_text, parse_finite_float, **kwargs)


def add_timeout_option(group: Any, help_text: str) -> None:
    """Add ``--timeout``, which sets ``timeout_s``."""
    add_number(group, "--timeout", "SECONDS", help_text, dest="timeout_s")


def add_switch(group: Any, name: str, help_text: str, **kwargs: Any) -> None:
    """Add an option without a value."""
    group.add_argument(name, action="store_true", help=help_text, **kwargs)


def add_data_option(group: Any, default: str) -> None:
    """Add the ``--data`` option, whose help ends with ``default``."""
    files = "a .csv, .tsv, .parquet, .npz, .txt or .jsonl file, a folder of images by class, or a data set's name"
    add_option(group, "--data", "DATA", f"{files}; auto is MNIST if its files are found, else digits{default}")


def add_target_option(group: Any) -> None:
    """Add the ``--target-column`` option for a table as data."""
    add_option(group, "--target-column", "NAME", "the column to predict, unless it is named label, target, class or y")


def add_task_fields(
    task: argparse._ArgumentGroup, *, default: Callable[[str], str], without: str = "", is_time_limit: bool = False
) -> None:
    """Add the options for the fields of `Task`, except the one named by ``without``.

    ``default`` turns a default value into help text.

    ``is_time_limit`` says that the task's ``seconds`` limit the command itself, so that they are ``--time-limit``.
    """
    add_option(
        task,
        "--model",
        "MODEL",
        "a name, name(option=value, …), hf:NAME, timm:NAME or an exported folder" + default("perceptron"),
    )
    add_integer(task, "--lora", "train only LoRA adapters of this rank, in an hf: model", metavar="RANK")
    add_data_option(task, default("auto"))
    add_target_option(task)
    add_option(task, "--test-data", "FILE", "a file like that of --data to test on" + default("a part of that"))
    add_option(task, "--split-by-group", "COLUMN", "test on whole groups of a table, such as patients")
    add_option(task, "--split-by-time", "COLUMN", "test on the latest rows of a table")
    add_option(task, "--loss", "LOSS", "none if the model returns its own loss" + default("cross_entropy"))
    add_option(
        task,
        "--optimizer",
        "OPT",
        "e.g. adamw(lr=1e-3)" + default("sgd(lr=0.1), or a recipe for a file or a published model"),
    )
    add_option(
        task, "--schedule", "SCHED", "how the learning rate changes with the steps, e.g. cosine" + default("none")
    )
    add_number(task, "--clip", "NORM", "largest norm of the gradient" + default("none"))
    size = task.add_mutually_exclusive_group()
    add_integer(
        size,
        "--batch-size",
        "samples in a step, of all workers together" + default("100, with hf: or timm: 8, or the recipe's"),
    )
    add_integer(size, "--batch-per-worker", "samples of each worker in a step")
    length = task.add_mutually_exclusive_group()
    add_integer(length, "--epochs", "passes over the data" + default("1, or the recipe's"))
    add_integer(length, "--steps", "number of steps, instead of epochs")
    if without != "--seconds":
        name = "--time-limit" if is_time_limit else "--seconds"
        add_number(task, name, "S", "stop after this much training", dest="seconds")
    add_number(task, "--target-accuracy", "A", "stop at this accuracy on the test set, from 0 to 1")
    add_integer(task, "--seed", "seed of the initial weights and of the order of samples" + default("0"))
    add_option(task, "--metrics", "M,…", "more metrics of the test set, e.g. f1,top5 (see: manyhands list metrics)")
    add_option(
        task, "--nonfinite", "WORD", "stop at a loss that is infinite or NaN, or skip the step" + default("stop")
    )
    add_number(task, "--ema", "D", "also keep an average of the weights, with this decay, e.g. 0.999")


def add_task_and_plan_options(parser: Parser, *, is_time_limit: bool = False) -> None:
    """Add an option for every field of `Task` and `Plan`."""
    add_task_options(parser, is_time_limit=is_time_limit)
    plan = parser.add_argument_group("how the work is split")
    add_split_options(plan)
    add_option(plan, "--pipeline", "SCHEDULE", "schedule and stages, e.g. \"gpipe(cut='b2')\" (default: one_f_one_b)")
    add_switch(plan, "--recompute", "compute activations again to save memory (default: False, unless needed)")
    add_integer(plan, "--micro-batches", "micro-batches in a step (default: 1, pipelines: 4 per stage)")
    add_placement_options(plan)
    fetchers = "processes that fetch samples for each worker (default: auto, some if fetching is slow)"
    add_option(plan, "--fetchers", "N", fetchers, parse_integer_or_word)
    add_timeout_option(plan, "longest wait for another worker (default: 60.0)")
    add_precision_option(plan)


def add_task_options(parser: Parser, *, without: str = "", is_time_limit: bool = False) -> None:
    """Add a group with the `Task` options and ``--lr``, except the option named by ``without``."""
    task = parser.add_argument_group("what to learn")
    add_task_fields(task, default=lambda value: f" (default: {value})", without=without, is_time_limit=is_time_limit)
    add_number(task, "--lr", "RATE", "learning rate, instead of the optimizer's")
    add_switch(task, "--recipe", "keep the recipe for all that is not named")


def add_trained_run_options(parser: Parser, *, takes_export: bool = True) -> None:
    """Add the argument that names a run, and the choice of its weights."""
    parser.add_argument(
        "run",
        type=Path,
        metavar="RUN",
        help=f"the --out folder of manyhands train, {'an export, ' * takes_export}or a checkpoint",
    )
    add_option(parser, "--weights", "WHICH", "last, best (kept by --keep-best) or ema (by --ema) (default: last)")


def add_dry_run_options(parser: Parser) -> None:
    """Add the options of a command that runs a script and discards what it writes."""
    add_unprotected_option(parser)
    add_progress_option(parser)
    add_script_arguments(parser)


def add_unprotected_option(group: Any) -> None:
    """Add the ``--unprotected`` option of a dry run."""
    add_switch(group, "--unprotected", "run the script even if this system cannot protect existing files from it")


class _StoreScript(argparse.Action):
    """Stores the script as a path, and as ``program`` the way it was typed: a path drops the dot of ``./train``."""

    def __call__(self, parser: Any, namespace: argparse.Namespace, value: Any, option: Any = None) -> None:
        namespace.script, namespace.program = Path(value), value


def add_script_arguments(parser: Parser) -> None:
    """Add positional arguments for the user's script and that script's own arguments; they must come last."""
    parser.add_argument("script", action=_StoreScript, metavar="SCRIPT", help="a Python file")
    parser.add_argument(
        "arguments", nargs=argparse.REMAINDER, metavar="…", help="arguments of the script"
    ).required = False


def add_simulation_options(parser: Parser, source: str) -> None:
    """Add the options of a simulated cluster; ``source`` names where the default compute time comes from."""
    cost = parser.add_argument_group("cluster and times")
    add_option(cost, "--cluster", "NAME|FILE", "a cluster's name or its TOML file (default: ethernet_10g)")
    add_number(cost, "--compute-s", "S", f"seconds of a worker's forward and backward (default: {source})")
    add_number(cost, "--update-s", "S", "seconds of its update, with --compute-s (default: 0; measured with it)")
    kinds = '"lognormal(sigma=0.3)", exponential, "pareto(alpha=2.5)" or "slow(workers=1, factor=3)"'
    add_option(cost, "--stragglers", "KIND", f"slow workers: {kinds}; may be repeated", action="append")
    add_option(
        cost,
        "--failures",
        "F",
        'failures of workers: "failures(mtbf_s=2.6e6, checkpoint_s=30, restart_s=120)"; every_s: time between '
        "checkpoints",
    )


def add_file_options(group: argparse._ArgumentGroup) -> None:
    """Add the options that name input files."""
    add_option(group, "--config", "FILE", "TOML file with [task] and [plan]; options given here override it", Path)
    add_option(group, "--data-dir", "DIR", "folder of the data (default: $MANYHANDS_DATA)", Path)


def add_split_options(plan: argparse._ArgumentGroup, *, with_workers: bool = True) -> None:
    """Add the options of a plan that also apply to a user's training loop."""
    add_option(plan, "--strategy", "STRATEGY", "how the workers combine their updates (default: synchronous)")
    if with_workers:
        add_integer(plan, "--workers", "number of workers (default: by cores, batch and model; for a script 1)")
    add_option(
        plan, "--mesh", "AXES", "how workers divide data and model, e.g. data=2,tensor=2 (default: data=WORKERS)"
    )
    add_option(
        plan, "--tensor", "RULES", "how layers are split, e.g. 'up=column, down=row', or a scheme (default: auto)"
    )
    add_option(
        plan,
        "--compress",
        "COMPRESSOR",
        "send compressed gradients: auto, or e.g. 'top_k(ratio=0.01)' (see: manyhands list compressors)",
    )
    add_option(
        plan, "--buffers", "POLICY", "which buffers the model keeps: auto, average, rank0 or local (default: auto)"
    )
    add_integer(
        plan, "--shard", "what is divided: 1 optimizer state, 2 also gradients, 3 also parameters", metavar="STAGE"
    )
    shares = "how workers divide a batch: equal, auto (by speed), e.g. 2,1 (default: equal, unless --hosts differ)"
    add_option(plan, "--shares", "SHARES", shares)
    batch_norm = "what BatchNorm sees: worker, global, auto (default: worker, or auto if run or --hosts pick workers)"
    add_option(plan, "--batch-norm", "SCOPE", batch_norm)
    add_integer(plan, "--threads", "threads of each worker (default: 0, cores / workers)")


def add_precision_option(group: argparse._ArgumentGroup) -> None:
    """Add the ``--precision`` option, which selects the number format of training."""
    add_option(
        group, "--precision", "P", "float32, bfloat16, float16, tf32 or flexpoint (simulated) (default: float32)"
    )


def add_placement_options(group: argparse._ArgumentGroup) -> None:
    """Add the options for where a plan runs: transport, device, allocator, engine."""
    transport = "how workers exchange data: auto, single, threads, shared, gloo, nccl or mpi (default: auto)"
    add_option(group, "--transport", "T", transport)
    add_option(group, "--device", "D", "auto, cpu or cuda (default: auto)")
    add_option(group, "--allocator", "A", "tuned, or plain for glibc's malloc as it is (default: tuned)")
    engines = "eager, native, compiled, graph, or auto: native for most float32 models on a CPU, else eager"
    add_option(group, "--engine", "E", f"what computes gradients: {engines} (default: auto)")


def add_cost_options(cost: argparse._ArgumentGroup) -> None:
    """Add the options that choose how step time is predicted: ``--cluster``, ``--compute`` and ``--fresh``."""
    add_option(
        cost, "--cluster", "NAME|FILE", "a cluster's name or its TOML file (default: this machine, as calibrated)"
    )
    sources = "model steps from measured, operators or roofline, and do not run them (default: the best available)"
    add_option(cost, "--compute", "SOURCE", sources)
    add_switch(cost, "--fresh", "measure again what was measured within the last day")


def add_transports_option(parser: Parser, default: str) -> None:
    """Add a ``--transport`` option that takes a comma-separated list of transports."""
    add_option(parser, "--transport", "T,…", f"one or several (default: {default})", parse_name_list, dest="transports")


def add_trace_option(group: argparse._ArgumentGroup) -> None:
    """Add the ``--trace`` option, which records the workers' timelines for Perfetto."""
    add_option(group, "--trace", "FILE.json", "record what each worker does when, for Perfetto", Path)


def add_progress_option(parser: Any) -> None:
    """Add the ``-q`` / ``--no-progress`` option, which hides progress output."""
    parser.add_argument("-q", "--no-progress", action="store_true", help="do not show progress")


def add_loop_micro_batches_option(plan: argparse._ArgumentGroup) -> None:
    """Add ``--micro-batches`` as it applies to a user's loop."""
    about = "batches that make one update, in a loop that steps after each (default: 1)"
    add_integer(plan, "--micro-batches", about)


def add_cuda_option(parser: Parser) -> None:
    """Add ``--cuda-as-cpu``."""
    add_switch(parser, "--cuda-as-cpu", "run a script that was written for a GPU on the CPU, as it is")


def parse_integer_or_word(text: str) -> str | int:
    """Parse a number of steps, or return a word such as ``epoch`` unchanged."""
    return parse_integer(text) if text.isdecimal() else text


def parse_integer(text: str) -> int:
    """Parse an integer whose magnitude is at most `MAX_INTEGER`."""
    try:
        value = int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not an integer") from None
    if abs(value) > MAX_INTEGER:
        raise argparse.ArgumentTypeError(f"{text} is beyond {MAX_INTEGER:,}, the limit of any integer")
    return value


def parse_integer_list(text: str) -> list[int]:
    """Parse comma-separated integers."""
    return [parse_integer(part) for part in text.split(",")]


def parse_name_list(text: str) -> list[str]:
    """Parse comma-separated names."""
    return [name.strip() for name in text.split(",")]


def parse_finite_float(text: str) -> float:
    """Parse a finite floating-point number."""
    try:
        value = float(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number") from None
    if not math.isfinite(value):
        raise argparse.ArgumentTypeError(f"{text!r} is not a finite number")
    return value
