"""Finds the host that causes a difference, if `manyhands check` runs on several."""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Mapping, Sequence

from manyhands.scripts.user_loop.check import causes, comparison
from manyhands.scripts.user_loop.check.trace import Trace, UpdateRecord
from manyhands.scripts.user_loop.check.verdict import CheckFinding

#: Replicas that differ by less than this have only rounded differently.
MAX_ROUNDING_ERROR = 1e-6


def name_hosts_of_ranks(text: str, hosts: Sequence[str]) -> str:
    """Add the host to each mention of a rank or worker in a message.

    >>> name_hosts_of_ranks("12 on rank 0, 10 on worker 1; 2 workers", ["a", "b"])
    '12 on rank 0 (host a), 10 on worker 1 (host b); 2 workers'
    """

    def add_host(match: re.Match[str]) -> str:
        rank = int(match[1])
        return f"{match[0]} (host {hosts[rank]})" if rank < len(hosts) else match[0]

    return re.sub(r"\b(?:[Rr]ank|[Ww]orker) (\d+)\b(?!'s|\.\d)", add_host, text)


def blame_host(finding: CheckFinding, reference: Trace, of_hosts: Mapping[str, Trace]) -> CheckFinding | None:
    """Return the finding with a host as its cause, if one process computes something else there than on the first.

    Each step starts from the reference's weights, so rounding cannot explain another input or loss.
    """
    first, *_ = of_hosts
    differences = {host: _find_host_difference(reference, trace) for host, trace in of_hosts.items()}
    odd = {host: difference for host, difference in differences.items() if difference is not None}
    if not odd or first in odd:  # a script that does not repeat itself says nothing about hosts
        return None
    code, text = next(iter(odd.values()))
    names = [host for host, (own_code, _) in odd.items() if own_code == code]
    where = f"host{'s' * (len(names) > 1)} {', '.join(names)}"
    fix = (
        f"Copy the data files of {first} to {where}. List files in sorted order, and shuffle with a fixed seed."
        if code == "host_data"
        else f"Compare labels, other files that the script reads, environment variables and packages with {first}'s."
    )
    cause = f"even as one process, the script {text} on {where} than on {first}."
    return dataclasses.replace(finding, code=code, cause=cause, fix=fix)


def _find_host_difference(reference: Trace, trace: Trace) -> tuple[str, str] | None:
    """Return the code and the description of the first difference between two runs as one process."""
    is_coarse = "low_precision" in reference["features"]
    tolerance = comparison.LOW_PRECISION_TOLERANCE if is_coarse else comparison.TOLERANCE
    for expected, actual in comparison.match_updates(reference, [trace]):
        if not actual:
            return "host_results", "makes another number of steps"
        if causes.compare_batches(expected, actual) not in ("same", "unknown"):
            return "host_data", f"gives its model other inputs at step {expected['step']}"
        errors = comparison.measure_errors(expected, actual)
        if any(kind == "weights" and error > tolerance for (kind, _), error in errors.items()):
            continue  # initial weights may differ, since workers take those of worker 0
        if not _have_close_losses(expected, actual[0], tolerance):
            return "host_results", f"computes another loss from the same inputs at step {expected['step']}"
        if comparison.measure_joint_error(comparison.pair_updates(expected, actual[0])) > 0.1 and not is_coarse:
            return "host_results", f"makes another update at step {expected['step']}"
    return None


def _have_close_losses(expected: UpdateRecord, actual: UpdateRecord, tolerance: float) -> bool:
    """Compare the first loss of a step; later ones may follow a line search."""
    pairs = zip(expected["losses"][:1], actual["losses"][:1], strict=False)
    return all(a is None or b is None or math.isnan(a) or math.isclose(a, b, rel_tol=tolerance) for a, b in pairs)


def blame_rounding(finding: CheckFinding, workers: Sequence[Trace], hosts: Sequence[str]) -> CheckFinding | None:
    """Return the finding with a host's rounding as its cause, if replicas differ in their last bits between hosts."""
    if finding.code != "replicas" or finding.error is None or finding.error > MAX_ROUNDING_ERROR:
        return None
    checksums = [
        [x["after"][finding.tensor]["checksum"] for x in trace["updates"] if finding.tensor in x["after"]]
        for trace in workers
        if finding.tensor is not None
    ]
    odd = dict.fromkeys(host for host, own in zip(hosts, checksums, strict=False) if own != checksums[0])
    if not odd or hosts[0] in odd:
        return None
    return dataclasses.replace(
        finding,
        code="host_rounding",
        cause=f"the update is rounded differently on {', '.join(odd)} than on {hosts[0]}, probably by another "
        "processor or build of torch. Training notices that and copies worker 0's weights, which takes time.",
        fix="Install the same torch on all hosts. With different x86 processors, set ATEN_CPU_CAPABILITY=avx2 on all.",
    )
