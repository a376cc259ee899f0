"""The record that tells the start-up hook of a script's Python what the command has asked for."""

import dataclasses
import json
import os
import sys
from collections.abc import Mapping
from typing import Any

from manyhands._internal.host import placement
from manyhands._internal.shortcuts import is_enabled
from manyhands.launch.script.hook.variables import TUNABLES_VARIABLE, read_record, write_record

#: The variables of Python that commands set for their scripts.
_OWN_VARIABLES = "PYTHONHASHSEED", "PYTHONUNBUFFERED"


@dataclasses.dataclass(frozen=True, kw_only=True)
class StartRecord:
    """All fields are text, since the hook reads them without a library. An empty one asks for nothing."""

    # The first Python takes these out of its environment.
    #: It runs on the engine and delivers the report, which it prints ``always``, ``never`` or ``after_work``.
    prints: str = ""
    #: The file for that report.
    report: str = ""
    #: ``module:function`` to call before the script, and its keyword arguments as JSON. If that returns a function,
    #: the hook calls it when the script has imported torch.
    role: str = ""
    settings: str = ""
    #: The folders that follow the script's own in ``sys.path``.
    path: str = ""
    #: Whether glibc asks for huge pages. It reads that from a variable, before any of Python runs.
    pages: str = ""

    # Children inherit these.
    #: Where they publish their reports. They run on the engine as long as it exists.
    folder: str = ""
    #: ``eager`` leaves all steps to torch.
    engine: str = ""
    #: The CPUs that the workers of this machine divide, and the threads of each.
    cpus: str = ""
    threads: str = ""
    #: ``RANK/SIZE`` among those workers, unless a launcher's variables say that.
    rank: str = ""
    #: The level of manyhands' log in workers.
    log_level: str = ""
    #: As JSON, the options of `manyhands run`.
    options: str = ""
    #: As JSON, the arguments of `scripts.run.torchrun.attach`.
    torchrun: str = ""
    #: As JSON, the arguments of `workspace.audit.watch_files`.
    workspace: str = ""

    def export(self, base: Mapping[str, str]) -> dict[str, str]:
        """Return the environment ``base``, in which each Python now runs the hook with this record."""
        if sys.flags.ignore_environment:  # Python's options -E and -I would also turn the hook off
            base = {name: x for name, x in base.items() if not name.startswith("PYTHON") or name in _OWN_VARIABLES}
        hook = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")
        variables = {**base, "PYTHONPATH": os.pathsep.join(filter(None, (hook, base.get("PYTHONPATH"))))}
        if self.threads:
            _set_thread_variables(variables, self.threads)
        if self.pages:
            variables[TUNABLES_VARIABLE] = "glibc.malloc.hugetlb=1"
        write_record(vars(self) | {"workspace": self.workspace or read_field("workspace")}, variables)
        return variables


def _set_thread_variables(variables: dict[str, str], threads: str) -> None:
    """Set the threads of a process's libraries. MKL and OpenBLAS follow OpenMP's variable unless they have their own.

    Those are not added, since they would overrule a script that sets ``OMP_NUM_THREADS`` itself.
    """
    variables.update(OMP_NUM_THREADS=threads, VECLIB_MAXIMUM_THREADS=threads)
    if "MKL_NUM_THREADS" in variables:  # torch prefers it
        variables["MKL_NUM_THREADS"] = threads
    if (limit := variables.get("OPENBLAS_NUM_THREADS", "")).isdecimal():  # a lower one concerns only NumPy
        variables["OPENBLAS_NUM_THREADS"] = min(limit, threads, key=int)


def read_field(name: str) -> str:
    """Return a field that this process has inherited."""
    return read_record().get(name, "")


def update_record(**fields: str) -> None:
    """Change the record that this process's children inherit."""
    write_record(read_record() | fields, os.environ)


def read_options() -> dict[str, Any]:
    """Return the options of the `manyhands run` that has started this process as torchrun would."""
    return dict(json.loads(read_field("options") or "{}"))


def read_torchrun_settings() -> dict[str, Any]:
    """Return the field ``torchrun``, which `manyhands run` fills for the ranks that it starts as torchrun would."""
    return dict(json.loads(read_field("torchrun") or "{}"))


def format_cpus() -> str:
    """Return this command's CPUs, for `StartRecord.cpus`."""
    return ",".join(map(str, sorted(placement.read_allowed_cpus())))


def format_pages() -> str:
    """Return `StartRecord.pages`. Torch maps each large result anew, and pays for a fault on each of its pages."""
    is_users = any(name.startswith(("MALLOC_", TUNABLES_VARIABLE)) for name in os.environ)
    return "huge" * (sys.platform == "linux" and not is_users and is_enabled("huge_pages"))


def format_path() -> str:
    """Return the folders in which this command finds modules, for `StartRecord.path`."""
    folders = list(map(os.path.abspath, sys.path))
    return os.pathsep.join(folders if os.getcwd() in folders else [os.getcwd(), *folders])


def take_cores() -> None:
    """If this process is a worker, bind it to its share of the record's CPUs. Call it before OpenMP loads."""
    cpus, env = set(map(int, read_field("cpus").split(","))), os.environ
    places = [read_field("rank").partition("/")[::2]]
    if "TORCHELASTIC_ERROR_FILE" in env and int(size := env.get("LOCAL_WORLD_SIZE", "0")):
        # torchrun's --virtual-local-rank makes each LOCAL_RANK 0. The ranks of a machine are consecutive.
        places.append((str(int(env.get("RANK", "0")) % int(size)), size))
    places.append((env.get("LOCAL_RANK", ""), env.get("LOCAL_WORLD_SIZE") or env.get("WORLD_SIZE", "")))
    if read_field("threads") or placement.read_allowed_cpus() == cpus:  # or the user's mpirun has placed its ranks
        places.append((env.get("MPI_LOCALRANKID", ""), env.get("MPI_LOCALNRANKS", "")))
        places.append((env.get("OMPI_COMM_WORLD_LOCAL_RANK", ""), env.get("OMPI_COMM_WORLD_LOCAL_SIZE", "")))
    for rank, size in places:
        if rank.isdecimal() and size.isdecimal() and int(rank) < int(size):
            placement.take_share(cpus, int(rank), int(size), int(read_field("threads") or 1))
            update_record(cpus="", threads="", rank="")
            return
