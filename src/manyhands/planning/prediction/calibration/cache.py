"""Caches this machine's calibration (its measured timings) as a cluster file, and checks whether it is still valid.

The user's cache has one file for each machine and set of versions. A machine is identified by its processor, cores,
memory and kernel, not by its name: containers change their names, and similar nodes of a cluster that share a home can
share a calibration.

Unlike an entry of a `Cache`, a calibration is a cluster file that takes minutes to measure and that users may edit, so
a file that cannot be read or written is reported.
"""

import os
import platform
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands._internal.cache import get_cache_root, hash_key
from manyhands._internal.files import check_regular
from manyhands._internal.host import cpus
from manyhands._internal.host.cpus import get_processor_name
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch import environment
from manyhands.planning.cluster import Cluster, read, write
from manyhands.planning.cluster.file import check_calibration_file, dumps, parse
from manyhands.training.summary import get_versions

#: Entries of the host table that identify a machine.
_MACHINE_KEYS = ("processor", "cores", "memory_GB", "kernel")


def describe_machine() -> dict[str, Any]:
    """Return the properties that identify this machine: processor, available cores, memory and kernel."""
    memory_B = environment.get_memory_B()
    return {
        "processor": get_processor_name(),
        "cores": cpus.count_usable_cores(),
        "memory_GB": round((memory_B or 0) / 1e9),
        "kernel": platform.release(),
    }


def make_file_stem() -> str:
    """Return the stem of the calibration's file name for this machine and these library versions."""
    text = repr(sorted({**describe_machine(), **get_versions()}.items()))
    name = re.sub(r"[^a-z0-9]+", "-", get_processor_name().lower()).strip("-")[:40] or "host"
    return f"{name}-{hash_key(text, digits=12)}"


def get_calibration_path() -> Path:
    """Return the path of the cached calibration for this machine and these versions, whether or not it exists."""
    return get_cache_root() / "calibration" / f"{make_file_stem()}.toml"


def find_stale_reason(cluster: Cluster) -> str | None:
    """Return why a calibration is not valid here (another machine, other versions), or None if it is valid."""
    if cluster.measured is None:
        return f"cluster {cluster.name} has no [measured] tables: it is a specification, not a calibration"
    host = cluster.measured.host
    here = describe_machine()
    for name in _MACHINE_KEYS:
        if host.get(name) != here[name]:
            return f"it was measured on another machine: {name} {host.get(name)!r} there, {here[name]!r} here"
    for name, version in get_versions().items():
        if cluster.versions.get(name) != version:
            return f"it was measured with {name} {cluster.versions.get(name, 'unknown')}, but {version} is used here"
    return None


@dataclass(frozen=True)
class CachedCalibration:
    """A valid calibration for this machine from the cache, or the reason why there is none."""

    cluster: Cluster | None
    reason: str = ""


def look_up_calibration() -> CachedCalibration:
    """Look up this machine's calibration. An unreadable or outdated file is reported as the reason."""
    path = get_calibration_path()
    if path.is_file():
        try:
            cluster = read(path)
        except ManyhandsError as e:
            return CachedCalibration(None, f"{e} Run `manyhands calibrate` to measure again.")
        why = find_stale_reason(cluster)
        return (
            CachedCalibration(cluster)
            if why is None
            else CachedCalibration(None, f"{path}: {why}. Run `manyhands calibrate`.")
        )
    others = sorted(path.parent.glob("*.toml"), key=lambda p: p.stat().st_mtime) if path.parent.is_dir() else []
    if not others:
        return CachedCalibration(None, "this machine has not been measured yet. Run `manyhands calibrate`.")
    try:
        why = find_stale_reason(read(others[-1]))
    except ManyhandsError as e:
        why = str(e)
    return CachedCalibration(
        None, f"the newest calibration, {others[-1]}, is not valid here: {why}. Run `manyhands calibrate`."
    )


def load_cached_cluster() -> Cluster | None:
    """Return this machine's calibrated cluster, or None if there is no valid one; `look_up_calibration` says why."""
    return look_up_calibration().cluster


def check_writable(path: Path) -> None:
    """Raise `BadInput` if the calibration file cannot be written, so that this is known before two minutes of
    measuring.
    """
    if path != get_calibration_path():  # a damaged cache is replaced
        check_calibration_file(path)
    trial_file = path.with_name(f".{path.name}.{os.getpid()}.try")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        trial_file.touch()
        trial_file.unlink()
        check_regular(path)
    except OSError as e:
        raise BadInput(
            f"the calibration cannot be written to {path}: {e.strerror}. Choose another file, e.g. --out machine.toml."
        ) from None


def store(cluster: Cluster, path: Path) -> None:
    """Write the calibration atomically. Implausible values are rejected now, not when they are used."""
    parse(dumps(cluster), name=os.fspath(path))
    write(cluster, path)
