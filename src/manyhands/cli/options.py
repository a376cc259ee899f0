"""The options of every command, and the error messages for mistakes in them.

An option that is not given is absent from the result, so that a file can set it; the defaults are those of `Task` and
`Plan`. Nothing here imports torch.

The standard library's argparse is used. jsonargparse was tried: it generates options from classes, where we want one
text grammar, and costs 0.1 s of import, a third of what ``--help`` may take.
"""

from __future__ import annotations

import argparse
import itertools
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from manyhands.cli import scaling
from manyhands.cli.parser import Completion, Parser, Version, format_commands
from manyhands.cli.values import integer, integers, name_list, number, when
from manyhands.errors import BadInput, UnknownName

#: The kinds that ``manyhands list`` can list.
KINDS = (
    *("strategies", "aggregations", "compressors", "transports", "models", "data", "losses", "metrics", "optimizers"),
    *("schedules", "engines", "operators", "partitions", "schemes", "pipelines", "clusters", "formulas"),
    *("stragglers", "failures"),
)
#: The task options that a study accepts.
STUDY_TASK = (
    *("model", "data", "loss", "optimizer", "schedule", "clip", "batch_size", "batch_per_worker"),
    *("epochs", "steps", "seconds", "target_accuracy", "seed", "metrics", "ema", "nonfinite"),
)
#: The options of a search that are lists.
SPACE = ("workers", "threads", "strategies", "meshes", "compressors", "micro_batches")

EPILOG = """\
A value such as perceptron(hidden=50) is a name with options; manyhands list prints the names. Give your own model,
data, loss, optimizer or strategy as my_pkg.module:name. Under torchrun or mpirun a command joins the ranks that they
started.
Exit status: 0 done, 1 the run failed, 2 bad input found before any work, 130 interrupted."""
DRY_RUN = """\
Existing files stay as they are: what the script writes is discarded, also downloads, and the kernel rejects writes by
compiled code and other programs. Where it cannot (before Linux 6.2, on macOS), you are asked first. What the script
sends over the network is sent."""


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command and its options; raises `BadInput`, with the nearest known name for an unknown one."""
    parser, commands = declare()
    command = next((a for a in arguments if not a.startswith("-")), None)
    is_shell_name = command is not None and "--completion" in arguments[: arguments.index(command)]
    if command is not None and command not in commands and not is_shell_name:
        raise UnknownName("command", command, commands)
    args, extra = parser.parse_known_args(arguments)
    if command is None:
        if extra:
            raise UnknownName("option of manyhands", extra[0], ["--help", "--version", "--completion"])
        parser.print_help(sys.stderr)
        raise BadInput("no command was given. The commands are " + ", ".join(commands) + ".")
    unknown = next((a.partition("=")[0] for a in extra if a.startswith("-")), None)
    if unknown is not None:
        names = [name for name in commands[command]._option_string_actions if name.startswith("--")]
        raise UnknownName(f"option of manyhands {command}", unknown, names)
    if extra:
        raise BadInput(f"{command} does not take the argument {extra[0]!r}. All options: manyhands {command} --help")
    return args


def declare() -> tuple[Parser, dict[str, Parser]]:
    """Build the parser of the whole command line, and that of each command."""
    parser = Parser(
        prog="manyhands",
        description="Train a PyTorch model with many workers under every parallel-training scheme, and know the cost.",
        epilog=EPILOG,
    )
    parser.add_argument("--version", action=Version, nargs=0, help="print the version")
    known: dict[str, Parser] = {}
    parser.add_argument(
        "--completion",
        action=Completion,
        const=known,
        choices=("bash", "zsh"),
        metavar="SHELL",
        help="print the tab completion script for bash or zsh",
    )
    groups = {
        "train": (
            ("train", _train, "train a model with one plan, on this machine or under a launcher"),
            ("run", _run, "run a script with its own training loop (mh.join) on several workers"),
            ("join", _join, "add a worker to a run in progress on this machine"),
        ),
        "estimate": (
            ("plan", _plan, "show what each worker would hold and send, without training"),
            ("predict", _predict, "predict what a plan costs before it runs: time of a step, bytes, memory"),
            ("simulate", _simulate, "simulate a plan on a cluster that you do not have"),
            ("scale", _scale, "simulate the time and money that a result takes as workers grow"),
            ("advise", _advise, "time a training script and estimate its speed-up with more workers"),
            ("calibrate", _calibrate, "measure this machine for predictions, in two minutes"),
        ),
        "compare": (
            ("study", _study, "compare plans in a report; by default: how much faster than PyTorch, and how"),
            ("search", _search, "find the fastest of many plans, and how many workers are worth it"),
            ("operators", _operators, "choose the fastest algorithm for each layer, within a workspace or a deadline"),
            ("report", _report, "write the report of a study again"),
        ),
        "diagnose": (
            ("check", _check, "check that a training script learns on several workers what it does in one process"),
            ("doctor", _doctor, "show what works on this machine, what is missing and how to get it"),
            ("verify", _verify, "check that every strategy trains as one process does, on this machine"),
            ("list", _list, "list the names of strategies, models, data sets and more; with a kind, its details"),
        ),
    }
    listing = format_commands({title: {name: about for name, _, about in rows} for title, rows in groups.items()})
    commands = parser.add_subparsers(
        dest="command", metavar="COMMAND", parser_class=Parser, title="commands", description=listing
    )
    for name, add_options, about in itertools.chain(*groups.values()):
        known[name] = commands.add_parser(
            name, help=about, description=about[0].upper() + about[1:] + ".", epilog=EPILOG
        )
        add_options(known[name])
        if add_options is not _run:  # its output is the script's
            known[name].add_argument("--json", action="store_true", help="print the result as one JSON document")
        known[name].add_argument("--verbose", action="store_true", help="log details to standard error")
    return parser, known


# -- each command ------------------------------------------------------------------------------------------------------


def _option(group: Any, name: str, metavar: str, help_text: str, kind: Callable[[str], Any] = str, **more: Any) -> None:
    group.add_argument(name, metavar=metavar, help=help_text, type=kind, **more)


def _switch(group: Any, name: str, help_text: str, **more: Any) -> None:
    group.add_argument(name, action="store_true", help=help_text, **more)


def _task_options(task: argparse._ArgumentGroup, *, default: Callable[[str], str], without: str = "") -> None:
    """Add the options of a task, ``without`` one of them; ``default`` turns a default value into help text."""
    _option(task, "--model", "MODEL", "a name, or name(option=value, …)" + default("perceptron"))
    _option(task, "--data", "DATA", "data set; auto is MNIST if its files are found, else digits" + default("auto"))
    _option(task, "--loss", "LOSS", "none if the model returns its own loss" + default("cross_entropy"))
    _option(task, "--optimizer", "OPT", "e.g. adamw(lr=1e-3)" + default("sgd(lr=0.1)"))
    _option(task, "--schedule", "SCHED", "how the learning rate changes with the steps, e.g. cosine" + default("none"))
    _option(task, "--clip", "NORM", "largest norm of the gradient" + default("none"), number)
    size = task.add_mutually_exclusive_group()
    _option(size, "--batch-size", "N", "samples in a step, of all workers together" + default("100"), integer)
    _option(size, "--batch-per-worker", "N", "samples of each worker in a step", integer)
    length = task.add_mutually_exclusive_group()
    _option(length, "--epochs", "N", "passes over the data" + default("1"), integer)
    _option(length, "--steps", "N", "number of steps, instead of epochs", integer)
    if without != "--seconds":
        _option(task, "--seconds", "S", "stop after this much training", number)
    _option(task, "--target-accuracy", "A", "stop at this accuracy on the test set, from 0 to 1", number)
    _option(task, "--seed", "N", "seed of the first weights and of the order of samples" + default("0"), integer)
    _option(task, "--metrics", "M,…", "more metrics of the test set, e.g. f1,top5 (see: manyhands list metrics)")
    _option(task, "--nonfinite", "WORD", "stop at a loss that is infinite or NaN, or skip the step" + default("stop"))
    _option(task, "--ema", "D", "also keep an average of the weights, with this decay, e.g. 0.999", number)


def _train(parser: Parser) -> None:
    _task_and_plan(parser)
    run = parser.add_argument_group("the run")
    _option(run, "--out", "DIR", "folder for the plan, metrics, summary and checkpoints", Path)
    _switch(run, "--resume", "continue the run in --out, with the options in its plan.toml")
    _file_options(run)
    _option(run, "--evaluate", "WHEN", "epoch, end, never, or a number of steps (default: epoch)", when)
    _option(run, "--checkpoint", "WHEN", "epoch, end, or a number of steps (default: epoch)", when)
    _option(run, "--keep", "N", "how many of the newest checkpoints to keep (default: 3)", integer)
    _option(run, "--keep-best", "METRIC", "also keep the best one by test_loss, test_accuracy or a metric, in DIR/best")
    _option(run, "--patience", "N", "stop after N evaluations without an improvement", integer)
    _option(run, "--log", "T,…", "log to tensorboard, wandb, mlflow or none (default: tensorboard, if installed)")
    _trace_option(run)
    _progress_option(run)


def _run(parser: Parser) -> None:
    plan = parser.add_argument_group("how the work is split; these replace what the script gives to mh.join")
    _split_options(plan)
    _option(plan, "--micro-batches", "N", "batches of the loader that make one update (default: 1)", integer)
    _placement_options(plan)
    _option(plan, "--timeout", "SECONDS", "longest wait for another worker (default: 1800)", number, dest="timeout_s")
    _option(parser, "--out", "DIR", "folder for what the script gives to worker.note")
    _switch(parser, "--all-output", "show what all workers print, not only worker 0")
    _script(parser)


def _advise(parser: Parser) -> None:
    parser.epilog = f"The script is started twice for each row, and killed after some steps.\n{DRY_RUN}"
    _option(parser, "--seconds", "S", "how long steps are timed for each row (default: 4)", number)
    _option(parser, "--workers", "N,…", "e.g. 1,2,4 (default: powers of two, to the first beyond the cores)", integers)
    _option(parser, "--timeout", "SECONDS", "longest wait for the first steps (default: 120)", number, dest="timeout_s")
    _dry_run_options(parser)


def _check(parser: Parser) -> None:
    parser.epilog = (
        "The script runs as plain PyTorch and on the workers, from the same seed, and is killed after some steps.\n"
        "Gradients and updates are compared. Dropout, BatchNorm statistics and random draws for each sample are made\n"
        "the same in both runs. Strategies such as local, and compression, are not meant to equal one process.\n"
        f"{DRY_RUN}\n"
        "Exit status: 0 equal, 1 not equal or the script failed, 2 bad input."
    )
    _option(parser, "--workers", "N", "number of workers; 3 also divides batches unevenly (default: 2)", integer)
    _option(parser, "--steps", "N", "steps to compare (default: 5)", integer)
    _option(parser, "--seed", "N", "seed of torch, NumPy and random, unless the script sets one (default: 0)", integer)
    _option(parser, "--timeout", "SECONDS", "longest time for each run (default: 300)", number, dest="timeout_s")
    plan = parser.add_argument_group("how the work is split, as for manyhands run")
    _split_options(plan, with_workers=False)
    _option(plan, "--micro-batches", "N", "batches of the loader that make one update (default: 1)", integer)
    _placement_options(plan)
    _dry_run_options(parser)


def _dry_run_options(parser: Parser) -> None:
    _switch(parser, "--unprotected", "run the script even if this system cannot protect existing files from it")
    _progress_option(parser)
    _script(parser)


def _script(parser: Parser) -> None:
    parser.add_argument("script", type=Path, metavar="SCRIPT", help="a Python file")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="…", help="the script's own").required = False


def _simulated_times(parser: Parser, source: str) -> None:
    cost = parser.add_argument_group("cluster and times")
    _option(cost, "--cluster", "NAME|FILE", "a cluster's name or its TOML file (default: ethernet_10g)")
    _option(cost, "--compute-s", "S", f"seconds of a worker's forward and backward (default: {source})", number)
    _option(cost, "--update-s", "S", "seconds of its update, with --compute-s (default: 0; measured with it)", number)
    kinds = '"lognormal(sigma=0.3)", exponential, "pareto(alpha=2.5)" or "slow(workers=1, factor=3)"'
    _option(cost, "--stragglers", "KIND", f"slow workers: {kinds}; may be repeated", action="append")
    _option(
        cost,
        "--failures",
        "F",
        'failures of workers: "failures(mtbf_s=2.6e6, checkpoint_s=30, restart_s=120)"; every_s: time between '
        "checkpoints",
    )


def _scale(parser: Parser) -> None:
    _task(parser)
    scaling.add_options(parser)
    _simulated_times(parser, "predicted")
    _file_options(parser.add_argument_group("the run"))
    _progress_option(parser)


def _simulate(parser: Parser) -> None:
    _task_and_plan(parser)
    _simulated_times(parser, "measured here")
    run = parser.add_argument_group("the run")
    _switch(run, "--exact", "with --sizes: do not approximate large runs, however long they take")
    _switch(run, "--sizes", "compute no numbers, only times and traffic; for thousands of workers")
    _trace_option(run)
    _option(run, "--evaluate", "WHEN", "epoch, never, or a number of steps (default: epoch)", when)
    _file_options(run)


def _predict(parser: Parser) -> None:
    _task_and_plan(parser)
    _cost_options(parser.add_argument_group("cluster and times"))
    _file_options(parser.add_argument_group("the run"))


def _search(parser: Parser) -> None:
    goal = parser.add_argument_group("the search")
    _option(
        goal, "--seconds", "S", "time for it (default: 50); Ctrl-C also keeps the best so far", number, dest="search_s"
    )
    _option(goal, "--target", "FIGURE=X", "rank by the time to this result, e.g. accuracy=0.97, loss=0.3 or f1=0.9")
    _progress_option(goal)
    _task(parser, without="--seconds")
    lists = parser.add_argument_group("which plans to compare; each option is a list")
    for name, key, help_text in (
        ("--workers", "workers", "e.g. 1,2,4 (default: powers of two up to the cores, or 8 nodes of a cluster)"),
        ("--threads", "threads", "threads per worker (default: 1, and cores / workers)"),
        ("--micro-batches", "micro_batches", "in a step (default: 1,2,4)"),
    ):
        _option(lists, name, "N,…", help_text, integers, dest=f"some_{key}")
    for name, key, help_text in (
        ("--strategy", "strategies", "may be repeated (default: synchronous, local, ssp, gossip)"),
        ("--mesh", "meshes", "data, or e.g. tensor=2, with replicas; may be repeated (default: data, and some cuts)"),
        ("--compress", "compressors", "may be repeated (default: none, bfloat16, top_k, powersgd)"),
    ):
        _option(lists, name, name[2:].upper(), help_text, dest=f"some_{key}", action="append")
    _switch(lists, "--recompute", "also try pipelines that compute activations again", dest="some_recompute")
    _option(lists, "--limit", "N", "largest number of plans (default: 1000)", integer)
    same = parser.add_argument_group("what all plans have in common")
    _precision_option(same)
    _placement_options(same)
    cost = parser.add_argument_group("cluster and times")
    _cost_options(cost)
    _option(cost, "--measure", "N", "run the best N plans three times at least, also if they were modelled", integer)
    _option(cost, "--study", "DIR", "rank by the time to the target, known from the runs of this study", Path)
    _option(cost, "--price", "P", "price of a worker for an hour", number, dest="price_per_worker_hour")
    _file_options(parser.add_argument_group("the run"))


def _calibrate(parser: Parser) -> None:
    _option(parser, "--out", "FILE.toml", "write a cluster file (default: the user's cache)", Path)
    _switch(parser, "--quick", "take only 20 s: fewer sizes, two workers, no operators")
    _transport_option(parser, "those of shared,threads,gloo,mpi that work here")
    _progress_option(parser)


def _operators(parser: Parser) -> None:
    parser.add_argument("model", metavar="MODEL", help="a name, name(option=value, …) or my_pkg.module:name")
    samples = parser.add_mutually_exclusive_group()
    _option(samples, "--data", "DATA", "data set; auto is MNIST if its files are found, else digits (default: auto)")
    _option(samples, "--shape", "N,…", "take random samples of this shape instead, e.g. 3,224,224", integers)
    _option(parser, "--data-dir", "DIR", "folder of the data (default: $MANYHANDS_DATA)", Path)
    _option(parser, "--batch-size", "N", "samples at once (default: 32); for a deadline, the most (256)", integer)
    _option(parser, "--threads", "N", "threads that compute (default: 1)", integer)
    _option(parser, "--workspace", "SIZE", "most extra memory of all layers together, e.g. 64MB (default: no limit)")
    _switch(parser, "--fresh", "measure again what these versions have measured on this machine")
    _progress_option(parser)
    inference = parser.add_argument_group("inference")
    _switch(inference, "--inference", "measure forward only")
    _option(inference, "--deadline", "TIME", "also choose the batch size, so that a batch takes at most e.g. 5ms")
    _option(inference, "--accuracy-loss", "POINTS", "percentage points that 8-bit layers may cost, e.g. 0.5", number)
    _option(inference, "--weights", "PATH", "trained weights: the folder of a run, or a .safetensors file", Path)


def _plan(parser: Parser) -> None:
    _task_and_plan(parser)
    shown = parser.add_argument_group("the outline")
    _file_options(shown)
    _option(shown, "--draw", "FILE.svg", "draw which worker holds what, and a pipeline's schedule", Path)


def _file_options(group: argparse._ArgumentGroup) -> None:
    _option(group, "--config", "FILE", "TOML file with [task] and [plan]; options given here override it", Path)
    _option(group, "--data-dir", "DIR", "folder of the data (default: $MANYHANDS_DATA)", Path)


def _task(parser: Parser, *, without: str = "") -> None:
    task = parser.add_argument_group("what to learn")
    _task_options(task, default=lambda value: f" (default: {value})", without=without)
    _option(task, "--lr", "RATE", "learning rate, instead of the optimizer's", number)


def _task_and_plan(parser: Parser) -> None:
    _task(parser)
    plan = parser.add_argument_group("how the work is split")
    _split_options(plan)
    _option(plan, "--pipeline", "SCHEDULE", "schedule and stages, e.g. \"gpipe(cut='b2')\" (default: one_f_one_b)")
    _switch(plan, "--recompute", "compute a pipeline's activations again to save memory (default: False)")
    _option(plan, "--micro-batches", "N", "micro-batches in a step (default: 1, of a pipeline 4 a stage)", integer)
    _placement_options(plan)
    fetchers = "processes that fetch samples for each worker (default: auto, some if fetching is slow)"
    _option(plan, "--fetchers", "N", fetchers, when)
    _option(plan, "--shares", "SHARES", "how workers divide a batch: equal, auto (by speed), e.g. 2,1 (default: equal)")
    _option(plan, "--timeout", "SECONDS", "longest wait for another worker (default: 60.0)", number, dest="timeout_s")
    _precision_option(plan)


def _split_options(plan: argparse._ArgumentGroup, *, with_workers: bool = True) -> None:
    """Add the options of a plan that mean the same in a script's own loop."""
    _option(plan, "--strategy", "STRATEGY", "how the workers agree on an update (default: synchronous)")
    if with_workers:
        _option(plan, "--workers", "N", "number of workers (default: what the launcher started, or cores)", integer)
    _option(plan, "--mesh", "AXES", "how workers divide data and model, e.g. data=2,tensor=2 (default: data=WORKERS)")
    _option(plan, "--tensor", "RULES", "how layers are cut, e.g. 'up=column, down=row', or a scheme (default: auto)")
    _option(
        plan,
        "--compress",
        "COMPRESSOR",
        "send compressed gradients: auto, or e.g. 'top_k(ratio=0.01)' (see: manyhands list compressors)",
    )
    _option(plan, "--buffers", "POLICY", "which buffers the model keeps: auto, average, rank0 or local (default: auto)")
    _option(
        plan, "--shard", "STAGE", "what is divided: 1 optimizer state, 2 also gradients, 3 also parameters", integer
    )
    _option(plan, "--threads", "N", "threads of each worker (default: 0, cores / workers)", integer)


def _precision_option(group: argparse._ArgumentGroup) -> None:
    _option(group, "--precision", "P", "float32, bfloat16, float16, tf32 or flexpoint (simulated) (default: float32)")


def _placement_options(group: argparse._ArgumentGroup) -> None:
    """Add the options for where a plan runs: transport, device, allocator, engine."""
    transport = "how workers exchange data: auto, single, threads, shared, gloo, nccl or mpi (default: auto)"
    _option(group, "--transport", "T", transport)
    _option(group, "--device", "D", "auto, cpu or cuda (default: auto)")
    _option(group, "--allocator", "A", "tuned, or plain for glibc's malloc as it is (default: tuned)")
    engines = "eager, native, compiled, graph, or auto: native where a rule expects a gain, else eager"
    _option(group, "--engine", "E", f"what computes gradients: {engines} (default: auto)")


def _study(parser: Parser) -> None:
    parser.add_argument("name", nargs="?", default=None, metavar="NAME|FILE.toml", help="a built-in study, or a file")
    _option(parser, "--out", "DIR", "folder for rows and report; a study that has rows there continues", Path)
    _option(parser, "--repeats", "N", "runs of each plan, unless its grid sets this (default: the study's)", integer)
    _option(parser, "--workers", "N", "largest number of workers (default: as the study says)", integer)
    _switch(parser, "--quick", "the short form of a built-in study: what fits into 60 s")
    _option(parser, "--budget", "S", "end in this many seconds, with fewer plans if necessary", number, dest="budget_s")
    _switch(parser, "--dry-run", "only print what would run and how long that would take")
    _switch(parser, "--again", "also repeat the runs that --out already has")
    _switch(parser, "--no-predict", "do not predict each plan's step before it runs")
    _option(parser, "--simulate", "FIRST..LAST", "add simulated workers: 2..1024 is 2, 4, 8 … 1024")
    cluster = "where --simulate runs (default: nodes like this one over ethernet_10g)"
    _option(parser, "--cluster", "NAME|FILE", cluster)
    _switch(parser, "--trace", "write trace.json into each run's folder, for Perfetto")
    _option(parser, "--data-dir", "DIR", "folder of the data (default: $MANYHANDS_DATA)", Path)
    _progress_option(parser)
    task = parser.add_argument_group("what to learn, instead of the study's own task")
    _task_options(task, default=lambda _: "")


def _join(parser: Parser) -> None:
    parser.add_argument("folder", type=Path, metavar="RUN", help="the run's folder, its --out")
    _option(parser, "--timeout", "SECONDS", "longest wait for the new worker (default: 120)", number, dest="timeout_s")


def _report(parser: Parser) -> None:
    parser.add_argument("folder", type=Path, metavar="DIR", help="folder of a study")
    help_text = "also write the rows as .csv or .parquet; may be repeated"
    _option(parser, "--export", "FILE", help_text, Path, dest="exports", action="append")


def _list(parser: Parser) -> None:
    parser.add_argument("kind", nargs="?", default=None, metavar="KIND", help=", ".join(KINDS))


def _verify(parser: Parser) -> None:
    _option(parser, "--workers", "N", "number of workers (default: 3, so that nothing divides evenly)", integer)
    _transport_option(parser, "single,threads,shared,gloo")
    _option(parser, "--strategy", "STRATEGY", "only this one; may be repeated", dest="strategies", action="append")
    _option(parser, "--optimizer", "OPT", "e.g. adam (default: sgd(lr=0.1))")


def _doctor(parser: Parser) -> None:
    _switch(parser, "--quick", "do not start workers to try the transports")
    _option(parser, "--data-dir", "DIR", "folder of the data", Path)


def _cost_options(cost: argparse._ArgumentGroup) -> None:
    _option(cost, "--cluster", "NAME|FILE", "a cluster's name or its TOML file (default: this machine, as calibrated)")
    sources = "model steps from measured, operators or roofline, and do not run them (default: the best there is)"
    _option(cost, "--compute", "SOURCE", sources)
    _switch(cost, "--fresh", "measure again what was measured within the last day")


def _transport_option(parser: Parser, default: str) -> None:
    _option(parser, "--transport", "T,…", f"one or several (default: {default})", name_list, dest="transports")


def _trace_option(group: argparse._ArgumentGroup) -> None:
    _option(group, "--trace", "FILE.json", "record what each worker does when, for Perfetto", Path)


def _progress_option(parser: Any) -> None:
    parser.add_argument("-q", "--no-progress", action="store_true", help="do not show progress")
