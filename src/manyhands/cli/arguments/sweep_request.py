"""Turn the options of ``manyhands sweep`` into a sweep and its folder, without writing anything."""

import dataclasses
import os
import secrets
import shlex
import shutil
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from manyhands._internal import cuda_requests, recording_mode, shortcuts
from manyhands._internal.cache import hash_key
from manyhands.cli.arguments.sweep_settings import EXAMPLE, check_configurations, continue_search, read_sweep_settings
from manyhands.cli.output import print_note
from manyhands.errors import BadInput, UnknownName
from manyhands.launch.script import launcher
from manyhands.scripts.run.source import check_script
from manyhands.scripts.sweep.folder import SweepFolder
from manyhands.scripts.sweep.gpus import chooses_own_gpu, list_gpus
from manyhands.scripts.sweep.metrics import parse_metrics
from manyhands.scripts.sweep.settings import (
    TRIAL,
    fill_words,
    list_placeholders,
)
from manyhands.scripts.sweep.sweep import ScriptSweep, hash_code, hash_configurations, list_code, read_code
from manyhands.scripts.workspace import overlay

MAX_COUNT = 4096
_OPTION_VARIABLES = cuda_requests.VARIABLE, shortcuts.VARIABLE, recording_mode.VARIABLE, overlay.VARIABLE


def build_sweep(options: Mapping[str, Any]) -> tuple[ScriptSweep, SweepFolder]:
    """Return the sweep, with what it keeps of an earlier one in its folder. Raises `BadInput`."""
    _check_options(options)
    words, is_module = _read_words(options), "is_module" in options
    settings = read_sweep_settings(options, words)
    outline = settings.search.outline if settings.search else settings.grid
    has_own_gpu = any(chooses_own_gpu([*fill_words(words, x), *x.values()]) for x in islice(outline, 1000))
    code = list_code(words, is_module=is_module)
    sweep = ScriptSweep(
        id=secrets.token_hex(6),
        words=words,
        is_module=is_module,
        **settings._asdict(),
        code=code,
        checksum=hash_code(read_code(code)),
        threads=options.get("threads", 0),
        at_once=options.get("at_once"),
        timeout_s=options.get("timeout"),
        shared=[str(path) + "/" * path.is_dir() for path in options.get("shared", ())],
        metrics=options.get("metric", ()),
        switches=outline.list_switches(),
        gpus=options.get("gpus", 0 if has_own_gpu else None),
        is_unprotected="unprotected" in options,
        variables={name: os.environ[name] for name in _OPTION_VARIABLES if name in os.environ},
        origins=list(dict.fromkeys([os.getcwd(), *filter(_is_current, [os.environ.get("PWD", "")])])),
    )
    check_configurations(sweep)
    name = words[0] if is_module else Path(words[0]).stem
    folder = SweepFolder(options.get("out", Path("sweeps", f"{name}-{hash_key(ascii(words), 6)}")))
    sweep = _choose_metrics(_continue_earlier(sweep, folder), options)
    return dataclasses.replace(sweep, configurations=hash_configurations(sweep)), folder


def _is_current(path: str) -> bool:
    return os.path.isabs(path) and os.path.realpath(path) == os.getcwd()


def _choose_metrics(sweep: ScriptSweep, options: Mapping[str, Any]) -> ScriptSweep:
    """Return the sweep with its objective, which is added to the metrics unless it names one of them."""
    texts = [x.removeprefix(f"{sweep.origins[-1]}/") for x in sweep.metrics]
    names = [metric.name for metric in parse_metrics(texts)]
    if (goal := options.get("maximize", options.get("minimize"))) is not None:
        if goal not in (*names, *texts):
            texts.append(goal)
            names = [metric.name for metric in parse_metrics(texts)]
        objective = goal if goal in names else names[texts.index(goal)]
        sweep = dataclasses.replace(sweep, objective=objective, is_maximized="maximize" in options, at_best_epoch=False)
    for name in (name for name in names if names.count(name) > 1 or name == "seconds"):
        raise BadInput(f"--metric {name}: the table already has such a column. Give it another name, as in NAME=….")
    for metric in parse_metrics(texts):
        for name in list_placeholders([metric.file]) - {*sweep.grid.names, TRIAL}:
            raise UnknownName("setting", name, sweep.grid.names)
    objective = sweep.objective * (sweep.objective in names)
    if "best_epoch" in options and not objective:
        raise BadInput("--best-epoch needs --maximize or --minimize, which say what is best.")
    if (sweep.per or sweep.search) and not objective:
        raise BadInput(
            f"--{'search' if sweep.search else 'per'} needs --maximize or --minimize, which say what is best."
        )
    at_best_epoch = bool(objective) and (sweep.at_best_epoch or "best_epoch" in options)
    return dataclasses.replace(sweep, metrics=texts, objective=objective, at_best_epoch=at_best_epoch)


def _check_options(options: Mapping[str, Any]) -> None:
    for name in "threads", "at_once":
        if not 1 <= options.get(name, 1) <= MAX_COUNT:
            raise BadInput(f"--{name.replace('_', '-')} {options[name]}: it must be from 1 to {MAX_COUNT:,}.")
    if options.get("gpus", 0) < 0:
        raise BadInput(f"--gpus {options['gpus']}: it must be 0 or more.")
    if "slurm" not in options and "hosts" not in options and options.get("gpus"):
        list_gpus(options["gpus"])
    if "maximize" in options and "minimize" in options:
        raise BadInput("--maximize with --minimize: one metric ranks the settings. Name the other with --metric.")
    if options.get("timeout", 1) <= 0:
        raise BadInput(f"--timeout {options['timeout']:g}: it must be a positive number of seconds.")
    if "slurm" in options and "hosts" in options:
        raise BadInput("--slurm with --hosts: both choose the machines. Leave out one of them.")
    if "slurm" in options and not shutil.which("sbatch"):
        raise BadInput("--slurm needs sbatch, which is not on PATH. Run the command on the cluster's login node.")
    for option in options.get("sbatch", ()):
        if "slurm" not in options or not option.startswith("-"):
            raise BadInput(f"--sbatch {option}: it needs --slurm and an option of sbatch, as in --sbatch=--time=60.")
    if "detach" in options and "slurm" not in options and "hosts" not in options:
        raise BadInput("--detach needs --slurm, or --hosts, which may be localhost.")
    for path in options.get("shared", ()):
        if not os.path.exists(path) or Path.cwd().is_relative_to(path.resolve()):
            raise BadInput(f"--shared {path}: name a file or folder that exists, and does not hold the current folder.")
    shortcuts.read_disabled()
    recording_mode.read_recording_mode()


def _read_words(options: Mapping[str, Any]) -> list[str]:
    words = list(options.get("words", ()))
    if not (words := words[1:] if words[:1] == ["--"] else words):
        raise BadInput(f"sweep needs a script, or a module after -m, {EXAMPLE}")
    program, is_python = (words[0], True) if "is_module" in options else launcher.find_program(words[0])
    if is_python:
        if note := launcher.explain_other_environment():
            print_note(note.replace("manyhands accelerate", "manyhands sweep"))
        launcher.check_program(program, is_module="is_module" in options)
        if program.endswith(".py") and "is_module" not in options:
            check_script(Path(program))
    return words


def _continue_earlier(sweep: ScriptSweep, folder: SweepFolder) -> ScriptSweep:
    if not folder.has_sweep():
        if Path.cwd().is_relative_to(folder.path) or any(folder.path.glob("[!.]*")):
            raise BadInput(
                f"{folder.shown} has other files, and a sweep needs a folder of its own. Choose another --out."
            )
        return sweep
    earlier = folder.read()
    if (earlier.words, earlier.is_module) != (sweep.words, sweep.is_module):
        raise BadInput(
            f"{folder.shown} has a sweep of `{shlex.join(earlier.words)}`. Repeat that, or choose another --out."
        )
    # Threads decide the rounding, so they stay, whatever is left to run and whichever machine runs it.
    return dataclasses.replace(
        continue_search(sweep, earlier),
        id=earlier.id,
        keys={name: x for name, x in earlier.keys.items() if name not in sweep.grid.names} | dict(sweep.keys),
        reruns=earlier.reruns,
        threads=sweep.threads or earlier.threads,
        metrics=sweep.metrics or earlier.metrics,
        objective=earlier.objective,
        is_maximized=earlier.is_maximized,
        at_best_epoch=earlier.at_best_epoch,
        switches=sorted({*sweep.switches, *earlier.switches}),
        cluster=earlier.cluster,
    )
