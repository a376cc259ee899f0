"""Present a calibration: the host's speeds, a line for each transport and number of ranks, and the notes."""

from collections.abc import Iterator

from manyhands._internal.reports.document import Definitions, Document, Section
from manyhands._internal.reports.formatting import format_bytes, format_seconds
from manyhands.cli.documents.hosts import build_hosts_section
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.calibration import Calibration

#: Operations shown for each transport, where measured.
_SHOWN_OPERATIONS = ("all_reduce", "send", "barrier")


def build_document(calibration: Calibration) -> Document:
    """Build the output of ``manyhands calibrate``: machine speeds, communication times, and the file's path."""
    cluster = calibration.cluster
    measured, device, node = cluster.measured, cluster.device, cluster.node
    if measured is None:
        hosts = build_hosts_section(f"{cluster.about}, in {format_seconds(calibration.took_s)}", cluster)
        return Document([hosts, f"written to {calibration.path}"], calibration.as_dict())
    rows = [
        ("memory", f"{device.memory_bandwidth} for one process, {node.memory_bandwidth} for {cluster.devices}"),
        ("arithmetic", ", ".join(f"{dtype} {peak}" for dtype, peak in device.peak.items()) + " a core"),
        ("dispatch", f"{device.dispatch}; jitter {100 * (device.jitter.si if device.jitter else 0):.2g} %"),
    ]
    if probe := measured.host.get("probe_us"):
        rows.append(("a cache line", f"{probe['median']} us between cores, {probe['least']} to {probe['most']}"))
    rows += _format_transport_rows(measured.curves)
    rows.append(("tables", f"{len(measured.curves)} curves, {len(measured.operators):,} operators"))
    head = f"{cluster.about}, in {format_seconds(calibration.took_s)}"
    notes = [f"note: {note}" for note in measured.notes]
    section = Section(head, [Definitions(rows), *notes])
    return Document([section, f"written to {calibration.path}"], calibration.as_dict())


def _format_transport_rows(curves: tuple[OperationCurve, ...]) -> Iterator[tuple[str, str]]:
    for transport, ranks in dict.fromkeys((c.transport, c.ranks) for c in curves):
        by_operation = {c.operation: c for c in curves if (c.transport, c.ranks) == (transport, ranks)}
        texts = [_format_curve(name, by_operation[name]) for name in _SHOWN_OPERATIONS if name in by_operation]
        remark = " (more workers than cores)" if any(c.oversubscribed for c in by_operation.values()) else ""
        yield f"{transport}, {ranks} workers", ", ".join(texts) + remark


def _format_curve(name: str, curve: OperationCurve) -> str:
    if len(curve.sizes_B) == 1:
        return f"{name} {format_seconds(curve.seconds[0])}"
    ends = (0, -1)
    return f"{name} " + " … ".join(
        f"{format_seconds(curve.seconds[i])} ({format_bytes(curve.sizes_B[i])})" for i in ends
    )
