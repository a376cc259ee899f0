"""`manyhands run`: check the request, write the record, and choose the launcher.

A script that calls `mh.join` gets `own_workers`. Any other, and any with torchrun's flags, gets torch's (`elastic`).
"""

import logging
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands._internal.host import system
from manyhands.errors import BadInput
from manyhands.launch.environment import detect_launcher
from manyhands.launch.script import launcher
from manyhands.launch.script.record import StartRecord, format_cpus, format_path
from manyhands.scripts.run.request import ScriptRequest
from manyhands.scripts.run.source import ScriptSource, check_script
from manyhands.training.logging.status_files import record_failure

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
    _check_outer_launcher(flags, is_for_torchrun=is_for_torchrun)
    folders = [main.parent for main in source.mains if os.environ.get("PYTHONSAFEPATH") and not is_module]
    record = StartRecord(
        cpus="" if source.places_itself else format_cpus(),
        path="" if flags else os.pathsep.join([*map(str, folders), format_path()]),
        log_level="DEBUG" if log.isEnabledFor(logging.DEBUG) else "INFO" * log.isEnabledFor(logging.INFO),
    )
    request = ScriptRequest(
        source=source,
        command=[str(script), *arguments],
        record=record,
        options=options,
        flags=flags,
        is_module=is_module,
        all_output=all_output,
    )
    with record_failure(options.get("out")):
        if is_for_torchrun and not system.IS_WINDOWS:
            from manyhands.scripts.run import elastic

            elastic.launch(request)
        else:
            from manyhands.scripts.run import own_workers

            own_workers.launch(request)


def _check_outer_launcher(flags: Sequence[str], *, is_for_torchrun: bool) -> None:
    """Reject a launcher that has started this command several times, unless each is meant to start its own ranks."""
    if (outer := detect_launcher()) is None or outer.size <= 1:
        return
    if not (flags or (is_for_torchrun and outer.launcher == "slurm")):
        raise BadInput(
            f"manyhands run under {outer.launcher}: both start workers. Give {outer.launcher} the script itself, and "
            "name the strategy in mh.join(); or for any other script, use manyhands accelerate."
        )
    if outer.rank == 0 and not any(flag.startswith("--nnodes") for flag in flags):
        log.warning(
            "each of %d tasks starts a training of its own. To connect them, give torchrun's --nnodes", outer.size
        )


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
