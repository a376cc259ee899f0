"""Turn the options of ``manyhands sweep`` into a sweep and its folder, without writing anything."""

from __future__ import annotations

import dataclasses
import os
import secrets
import shlex
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from manyhands._internal import shortcuts
from manyhands._internal.cache import hash_key
from manyhands._internal.recording_mode import read_recording_mode
from manyhands.autostart import launcher
from manyhands.cli.output import print_note
from manyhands.errors import BadInput, UnknownName
from manyhands.sweeps.folder import SweepFolder
from manyhands.sweeps.metrics import TrialMetric
from manyhands.sweeps.settings import SettingsGrid, parse_values, read_settings
from manyhands.sweeps.summary import list_repetitions
from manyhands.sweeps.sweep import ScriptSweep, hash_code, hash_configurations, list_code, read_code
from manyhands.user_loop.run.source import check_script

MAX_COUNT = 4096
_EXAMPLE = "e.g. manyhands sweep --over seed=1..5 train.py --seed {seed}"


def build_sweep(options: Mapping[str, Any]) -> tuple[ScriptSweep, SweepFolder]:
    """Return the sweep, with what it keeps of an earlier one in its folder. Raises `BadInput`."""
    _check_options(options)
    words, is_module = _read_words(options), "is_module" in options
    tables = [read_settings(options["settings"])] if "settings" in options else []
    grid = SettingsGrid([*tables, *map(parse_values, options.get("over", ()))])
    if not grid.names:
        raise BadInput(f"sweep needs --over or --settings before the script's name, {_EXAMPLE}")
    grid.check(words)
    mean_over = list(filter(None, options.get("mean_over", list_repetitions(grid.names))))
    for name in set(mean_over) - set(grid.names):
        raise UnknownName("setting", name, grid.names)
    names = [TrialMetric.parse(text).name for text in options.get("metric", ())] + ["seconds"]
    for name in (name for name in names if names.count(name) > 1):
        raise BadInput(f"--metric {name}: the table already has such a column. Use NAME=REGEX with another name.")
    code = list_code(words, is_module=is_module)
    sweep = ScriptSweep(
        id=secrets.token_hex(6),
        words=words,
        is_module=is_module,
        grid=grid,
        code=code,
        checksum=hash_code(read_code(code)),
        configurations=hash_configurations(words, grid, options.get("shared", ())),
        threads=options.get("threads", 0),
        at_once=options.get("at_once"),
        timeout_s=options.get("timeout"),
        shared=[str(path) + "/" * path.is_dir() for path in options.get("shared", ())],
        metrics=options.get("metric", ()),
        mean_over=mean_over,
    )
    name = words[0] if is_module else Path(words[0]).stem
    folder = SweepFolder(options.get("out", Path("sweeps", f"{name}-{hash_key(ascii(words), 6)}")))
    return _continue_earlier(sweep, folder), folder


def _check_options(options: Mapping[str, Any]) -> None:
    for name in "threads", "at_once":
        if not 1 <= options.get(name, 1) <= MAX_COUNT:
            raise BadInput(f"--{name.replace('_', '-')} {options[name]}: it must be from 1 to {MAX_COUNT:,}.")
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
    read_recording_mode()


def _read_words(options: Mapping[str, Any]) -> list[str]:
    words = list(options.get("words", ()))
    if not (words := words[1:] if words[:1] == ["--"] else words):
        raise BadInput(f"sweep needs a script, or a module after -m, {_EXAMPLE}")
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
        sweep, id=earlier.id, threads=sweep.threads or earlier.threads, metrics=sweep.metrics or earlier.metrics
    )
