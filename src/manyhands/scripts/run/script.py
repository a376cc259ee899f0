"""`manyhands run`: check the request, write the record, and choose the launcher.

A script that calls `mh.join` gets `own_workers`. Any other, and any with torchrun's flags, gets torch's (`elastic`).
"""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from manyhands._internal.host import system
from manyhands.errors import BadInput
from manyhands.launch.environment import detect_launcher
from manyhands.launch.script import launcher
from manyhands.launch.script.record import StartRecord, format_cpus, format_path
from manyhands.scripts.run.source import ScriptSource, check_script
from manyhands.training.logging.status_files import record_failure

if TYPE_CHECKING:
    from manyhands.scripts.run.elastic import ElasticRun

log = logging.getLogger(__name__)


def run(
    script: str | Path,
    arguments: Sequence[str],
    options: Mapping[str, Any],
    *,
    all_output: bool = False,
    is_module: bool = False,
    flags: Sequence[str] = (),
    are_flags_inherited: bool = False,
) -> None:
    """Start workers and run a script on each. The first worker that fails ends all.

    ``options`` has fields of a `Plan`, and the output folder ``out``; ``flags`` are torchrun's, and
    ``are_flags_inherited`` if all come from its variables. Unless ``all_output``, other workers of `mh.join` than 0
    show only their own errors and warnings.
    """
    is_python = "--no-python" not in flags or (are_flags_inherited and str(script).endswith(".py"))
    _check_program(str(script), is_module=is_module, is_python=is_python)
    source = ScriptSource(script, is_module=is_module)
    if are_flags_inherited and flags and not source.is_for_torchrun:
        flags = _select_inherited_flags(flags, options)
    is_for_torchrun = bool(flags) or source.is_for_torchrun
    if (
        (outer := detect_launcher())
        and outer.size > 1
        and not (flags or (is_for_torchrun and outer.launcher == "slurm"))
    ):
        raise BadInput(
            f"manyhands run under {outer.launcher}: both start workers. Give {outer.launcher} the script itself, and "
            "name the strategy in mh.join(); or for any other script, use manyhands accelerate."
        )
    if outer and outer.size > 1 and outer.rank == 0 and not any(flag.startswith("--nnodes") for flag in flags):
        log.warning(
            "each of %d tasks starts a training of its own. To connect them, give torchrun's --nnodes", outer.size
        )
    folders = [main.parent for main in source.mains if os.environ.get("PYTHONSAFEPATH") and not is_module]
    record = StartRecord(
        cpus="" if source.places_itself else format_cpus(),
        path="" if flags else os.pathsep.join([*map(str, folders), format_path()]),
        log_level="DEBUG" if log.isEnabledFor(logging.DEBUG) else "INFO" * log.isEnabledFor(logging.INFO),
    )
    command = [str(script), *arguments]
    with record_failure(options.get("out")):
        if is_for_torchrun and not system.IS_WINDOWS:
            from manyhands.scripts.run.elastic import ElasticRun

            _run_elastic(ElasticRun(flags, command, is_module=is_module), source, record, options, flags)
        elif flags:
            raise BadInput(
                "torchrun's flags need Linux, macOS or WSL 2. On Windows, use manyhands accelerate torchrun."
            )
        else:
            words = launcher.list_python_words(command, is_module=is_module)
            _run_own(words, source, record, options, all_output=all_output)


def _select_inherited_flags(flags: Sequence[str], options: Mapping[str, Any]) -> Sequence[str]:
    """Return what torchrun's variables mean for a script that joins: nothing, unless they alone connect machines."""
    if all(flag in ("--nnodes=1", "--nnodes=1:1") or not flag.startswith("--nnodes=") for flag in flags):
        return ()
    if options.keys().isdisjoint(("workers", "mesh")):
        return flags
    log.warning("PET_NNODES is ignored, so this machine trains by itself. To connect machines, give --nnodes")
    return ()


def _check_program(name: str, *, is_module: bool, is_python: bool) -> None:
    if not is_python:
        if shutil.which(name) is None:
            raise BadInput(f"There is no program {name}. With --no-python, name an executable file.")
    elif is_module or name.endswith((".pyc", ".pyz", ".zip")) or os.path.isfile(os.path.join(name, "__main__.py")):
        launcher.check_program(name, is_module=is_module)
    else:
        check_script(Path(name))


def _run_elastic(
    job: ElasticRun, source: ScriptSource, record: StartRecord, options: Mapping[str, Any], flags: Sequence[str]
) -> None:
    if flags and job.has_size and options.get("workers", job.size) != job.size:
        raise BadInput(f"--workers {options['workers']} and --nproc-per-node {job.size}: both mean the same. Give one.")
    size = options.get("workers", job.size if flags else 0)
    if options.keys() - {"workers"} or size < 1:  # the planner takes a second to import
        from manyhands.scripts.run.own_workers import decide_plan
        from manyhands.training.plan import count_server_ranks

        plan = decide_plan(source, {**options, "workers": size * job.most_machines} if flags else options)
        size = size if flags else plan.workers + count_server_ranks(plan)
    passed = json.dumps({name: x for name, x in options.items() if name != "workers"}, default=str)
    record = dataclasses.replace(record, options=passed, engine=options.get("engine", ""))
    job.launch(record, size, options.get("threads", 0), may_join=not source.is_for_torchrun)


def _run_own(
    words: Sequence[str], source: ScriptSource, record: StartRecord, options: Mapping[str, Any], *, all_output: bool
) -> None:
    from manyhands.launch.groups.scripts import ScriptStart
    from manyhands.scripts.run import own_workers, torchrun

    plan = own_workers.decide_plan(source, options)
    record, variables = dataclasses.replace(record, threads=str(plan.threads)), {}
    if source.is_for_torchrun:  # on Windows
        if plan.workers > 1:  # torch's store would listen on all addresses
            raise BadInput(
                f"{source.name} does not import manyhands, and on Windows only scripts that call mh.join() can run."
            )
        record = dataclasses.replace(record, prints="after_work", engine=options.get("engine", ""))
        variables = torchrun.make_variables(0, 1) | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    if own_workers.run_workers(ScriptStart(words, record, variables), plan, options, all_output=all_output):
        log.warning("%s never called mh.join(), so each of %d workers did all of its work", source.name, plan.workers)
