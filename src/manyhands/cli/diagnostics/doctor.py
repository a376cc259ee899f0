"""Check what this machine offers for parallel training, and report how to get what is missing.

It looks at versions, cores, memory, transports and data. Each transport is tried: two workers start and sum a vector.
"""

import importlib.metadata
import importlib.util
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import torch

from manyhands._internal.host import cpus, futex, memory_file, system
from manyhands._internal.host.quota import get_shm_space, get_usable_memory_B, read_cpu_quota, read_memory_limit_B
from manyhands._internal.records import to_plain
from manyhands._internal.reports.document import Definitions, Document, Element, Section
from manyhands._internal.reports.formatting import format_bytes
from manyhands.communication import get_transport
from manyhands.communication.transports import choose_default_transport, list_process_transports, transports
from manyhands.communication.transports.mpi import mpiexec
from manyhands.engine.kernels.bindings import kernels, library
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import SUM_RANKS
from manyhands.tasks.data.built_in import mnist
from manyhands.version import VERSION

#: A transport that takes longer than this for one sum, which needs microseconds, is broken.
DEADLINE_S = 20.0
#: File descriptors that a host with a worker on each core may need: a pipe, a sentinel and torch's own for each.
MIN_OPEN_FILES = 1024
#: A /dev/shm up to this size is probably the default of a container, 64 MiB.
SMALL_SHM_B = 2**27

PLATFORM_DESCRIPTIONS = {
    "linux": "Linux",
    "darwin": "macOS: workers are processes over gloo; the shared transport needs Linux",
    "win32": "Windows: workers are processes over gloo; check, advise, MPI and --hosts need WSL 2",
}

#: By module: the package to install, and what is missing without it.
OPTIONAL_PACKAGES = {
    "mpi4py": ("mpi4py", "mpi transport"),
    "tensorboard": ("tensorboard", "event files for TensorBoard in a run's folder"),
    "wandb": ("wandb", "--log wandb"),
    "mlflow": ("mlflow-skinny", "--log mlflow"),
}
_MARKS = {True: "+", False: "-", None: " "}


@dataclass(frozen=True)
class DoctorFinding:
    """The result of one check by ``manyhands doctor``. ``ok`` is None for plain information; ``cure`` is the fix."""

    name: str
    value: str
    ok: bool | None = None
    cure: str = ""


@dataclass(frozen=True)
class Diagnosis:
    """All findings of ``manyhands doctor``, by section."""

    sections: dict[str, list[DoctorFinding]]
    default_transport: str

    @property
    def works(self) -> bool:
        """Whether the default transport works."""
        return all(f.ok is not False for f in self.sections["transports"] if f.name == self.default_transport)

    def as_dict(self) -> dict[str, Any]:
        """Return the diagnosis as JSON-compatible values."""
        return {"works": self.works, "default_transport": self.default_transport, **to_plain(self.sections)}


def diagnose_machine(*, quick: bool = False, data_dir: Path | None = None) -> Diagnosis:
    """Check this machine's versions, resources, transports and data sets; with ``quick``, start no workers."""
    sections = {
        "versions": list(_check_versions()),
        "machine": list(_check_machine()),
        "transports": [_check_transport(name, quick=quick) for name in transports],
        "data": list(_check_datasets(data_dir)),
    }
    return Diagnosis(sections, choose_default_transport())


# -- versions ----------------------------------------------------------------------------------------------------------


def _check_versions() -> Iterator[DoctorFinding]:
    has_gil = getattr(sys, "_is_gil_enabled", lambda: True)()
    yield DoctorFinding("manyhands", VERSION)
    yield DoctorFinding("Python", platform.python_version() + ("" if has_gil else ", free-threaded"))
    yield DoctorFinding("torch", torch.__version__)
    yield DoctorFinding("numpy", importlib.metadata.version("numpy"))
    for package, (distribution, feature) in OPTIONAL_PACKAGES.items():
        if importlib.util.find_spec(package) is None:
            yield DoctorFinding(package, f"not installed: no {feature}", cure=f"pip install {distribution}")
        else:
            yield DoctorFinding(package, _get_package_version(package))
    yield _check_mpiexec()
    yield _check_native_library()
    yield _check_openmp()


def _get_package_version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        # MLflow's client is distributed under another name. Finding it reads the file lists of all that is installed.
        return importlib.metadata.version(importlib.metadata.packages_distributions().get(package, [package])[0])


def _check_mpiexec() -> DoctorFinding:
    try:
        program = mpiexec(1)[0]
    except BadInput:
        return DoctorFinding("mpiexec", "none found", cure="pip install mpich")
    try:
        answer = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=10, check=False)
    except (OSError, subprocess.TimeoutExpired) as e:
        return DoctorFinding("mpiexec", f"{program} does not run: {e}", ok=False, cure="pip install mpich")
    version_lines = answer.stdout.strip().splitlines() or ["unknown version"]
    if version_lines[0].startswith("HYDRA"):
        version = next((x.split(":")[1].strip() for x in version_lines if "Version:" in x), "unknown version")
        return DoctorFinding("mpiexec", f"MPICH {version}: {program}")
    return DoctorFinding("mpiexec", f"{version_lines[0]}: {program}")


def _check_native_library() -> DoctorFinding:
    native = library.search()
    if native.library is None:
        return DoctorFinding("native library", f"none: {native.reason}", cure=native.cure)
    return DoctorFinding("native library", f"the build for {native.name}", ok=True)


def _check_openmp() -> DoctorFinding:
    if kernels.find_openmp():
        return DoctorFinding("OpenMP", "native kernels use torch's threads", ok=True)
    return DoctorFinding(
        "OpenMP",
        "not found in this torch: native kernels use one thread",
        ok=False,
        cure="install torch from PyPI or pytorch.org",
    )


# -- machine -----------------------------------------------------------------------------------------------------------


def _check_machine() -> Iterator[DoctorFinding]:
    yield DoctorFinding("system", PLATFORM_DESCRIPTIONS.get(sys.platform, sys.platform))
    cores = cpus.count_allowed_cores()
    all_cores = os.cpu_count() or 1
    rest = f" of {all_cores}" if cores != all_cores else ""
    yield DoctorFinding("cores", f"{cores}{rest} for this process ({platform.machine()})")
    quota = read_cpu_quota()
    if quota is not None:
        too_small = quota < cores
        yield DoctorFinding(
            "CPU quota",
            f"{quota:.3g} cores by the control group",
            ok=not too_small,
            cure=f"--workers {max(1, int(quota))}: more would share the same CPU time" if too_small else "",
        )
    yield from _check_memory()
    yield _check_memfd()
    if futex.AVAILABLE:
        yield DoctorFinding("futex", "available", ok=True)
    else:
        cure = (
            f"the shared transport is missing, since {futex.REQUIREMENT}; {choose_default_transport()} is used instead"
        )
        yield DoctorFinding("futex", f"not used on {sys.platform} {platform.machine()}", ok=False, cure=cure)
    if not system.IS_WINDOWS:
        yield _check_open_file_limit()
    gpus = (
        [torch.cuda.get_device_name(i) for i in range(torch.cuda.device_count())] if torch.cuda.is_available() else []
    )
    yield DoctorFinding("GPUs", ", ".join(gpus) if gpus else "torch finds none")


def _check_memory() -> Iterator[DoctorFinding]:
    try:
        memory = psutil.virtual_memory()
    except OSError:  # /proc is not mounted
        if usable_B := get_usable_memory_B():
            yield DoctorFinding("memory", format_bytes(usable_B))
    else:
        yield DoctorFinding("memory", f"{format_bytes(memory.available)} free of {format_bytes(memory.total)}")
    if limit_B := read_memory_limit_B():
        yield DoctorFinding("memory limit", f"{format_bytes(limit_B)} by the control group")
    if room := get_shm_space():
        cure = "if you use them in a container: docker run --shm-size 1g" if room.total_B <= SMALL_SHM_B else ""
        yield DoctorFinding(
            "/dev/shm", f"{format_bytes(room.free_B)} free, for MPI and for processes that fetch samples", cure=cure
        )


def _check_open_file_limit() -> DoctorFinding:
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    too_few = soft != resource.RLIM_INFINITY and soft < MIN_OPEN_FILES
    return DoctorFinding(
        "open files",
        "no limit" if soft == resource.RLIM_INFINITY else f"at most {soft}",
        ok=not too_few,
        cure=f"ulimit -n {MIN_OPEN_FILES}" if too_few else "",
    )


def _check_memfd() -> DoctorFinding:
    if reason := memory_file.find_memfd_error():
        return DoctorFinding(
            "memfd",
            reason,
            ok=False,
            cure=f"only the shared transport needs it; {choose_default_transport()} is used instead",
        )
    return DoctorFinding("memfd", "available", ok=True)


# -- transports --------------------------------------------------------------------------------------------------------


def _check_transport(name: str, *, quick: bool) -> DoctorFinding:
    transport_class = get_transport(name)
    missing = transport_class.get_unsupported_os_reason() or transport_class.get_unavailable_reason()
    if missing is not None:
        return DoctorFinding(name, missing.reason, ok=False if missing.broken else None, cure=missing.cure)
    if quick:
        return DoctorFinding(name, "seems to work; not tried (--quick)")
    workers = (
        1
        if transport_class.is_single_worker()
        else 2
        if "cpu" in transport_class.devices
        else min(2, torch.cuda.device_count())
    )
    cure = f"--transport {next(other for other in list_process_transports() if other != name)}"
    start_s = time.perf_counter()
    try:
        with start_worker_group(name, workers, threads=1, timeout_s=DEADLINE_S / 2, allocator="plain") as group:
            sums = group.run(SUM_RANKS, deadline_s=DEADLINE_S)
    except (ManyhandsError, OSError) as e:
        reason = str(e).splitlines()[0]
        return DoctorFinding(name, f"does not work: {reason}", ok=False, cure=cure)
    is_correct = sums == [workers * (workers + 1) / 2] * workers
    message = (
        f"{workers} worker{'s' * (workers > 1)} started and summed a vector in {time.perf_counter() - start_s:.1f} s"
    )
    return DoctorFinding(
        name, message if is_correct else f"wrong sums: {sums}", ok=is_correct, cure="" if is_correct else cure
    )


# -- data --------------------------------------------------------------------------------------------------------------


def _check_datasets(data_dir: Path | None) -> Iterator[DoctorFinding]:
    folder = mnist.find_local_folder(data_dir)
    if folder is not None:
        yield DoctorFinding("mnist", f"in {folder}", ok=True)
    else:
        searched = ", ".join(map(str, mnist.iter_search_folders(data_dir)))
        yield DoctorFinding(
            "mnist",
            f"not found in {searched}",
            cure="--data mnist downloads it; or give its folder by --data-dir or MANYHANDS_DATA",
        )
    yield DoctorFinding("digits", "1,797 scans of 8×8 pixels come with manyhands", ok=True)


def build_document(diagnosis: Diagnosis) -> Document:
    """Build the output of ``manyhands doctor``: each check marked as passed or failed, and how to fix problems."""
    blocks: list[Element] = []
    for title, findings in diagnosis.sections.items():
        pairs = []
        for finding in findings:
            pairs.append((f"{_MARKS[finding.ok]} {finding.name}", finding.value))
            if finding.cure:
                pairs.append(("", f"→ {finding.cure}"))
        blocks += [Section(title, [Definitions(pairs)]), ""]
    outcome = "works" if diagnosis.works else "does NOT work"
    blocks.append(f"The default transport on this machine, {diagnosis.default_transport}, {outcome}.")
    return Document(blocks, diagnosis.as_dict())
