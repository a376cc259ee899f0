"""``manyhands doctor --hosts``: show each host and each link, with what is wrong and how to fix it."""

import dataclasses
import functools
from typing import Any

from manyhands._internal.reports.document import Definitions, Document, Element, Section
from manyhands.cli.output import CommandResult
from manyhands.launch.hosts import checks, links
from manyhands.launch.hosts.channel import run_in_background
from manyhands.launch.hosts.connection import HostConnection, HostProblem
from manyhands.launch.hosts.supervisor import HostSupervisor


def diagnose_hosts(supervisor: HostSupervisor) -> CommandResult:
    """Check all hosts, and the links between those that answer; the exit status is 1 unless everything works."""
    connecting = [run_in_background(functools.partial(supervisor.connect, spec)) for spec in supervisor.specs]
    records: dict[str, dict[str, Any]] = {}
    connected: list[HostConnection] = []
    for spec, future in zip(supervisor.specs, connecting, strict=True):
        record = records[spec.name] = {"name": spec.name, "problem": None, "warnings": []}
        try:
            connected.append(host := future.result())
            record |= dataclasses.asdict(host.facts)
            record["warnings"] = checks.compare_software(host, connected[0])
            record["gpus"] = host.call("count_gpus")
        except HostProblem as e:
            record["problem"] = e.reason
    tried: list[links.HostLink] = []
    try:
        tried = links.choose_addresses(connected, any_network=supervisor.job.any_network) if connected else []
    except HostProblem as e:
        records[e.host]["problem"] = e.reason
    works = not any(record["problem"] for record in records.values()) and not any(link.problem for link in tried)
    blocks: list[Element] = [
        Section("hosts", [Definitions([row for record in records.values() for row in _describe_host(record)])]),
        "",
    ]
    if tried:
        blocks += [Section("links", [Definitions([row for link in tried for row in _describe_link(link)])]), ""]
    blocks.append("These hosts can train together." if works else "These hosts can NOT train together yet.")
    data = {"works": works, "hosts": list(records.values()), "links": [dataclasses.asdict(link) for link in tried]}
    return CommandResult(Document(blocks, data), 0 if works else 1)


def _describe_host(record: dict[str, Any]) -> list[tuple[str, str]]:
    lines = []
    if "cores" in record:
        gpus = f", {record['gpus']} GPUs" if record.get("gpus") else ""
        lines += [
            f"{record['system']}, {record['cores']} core{'s' * (record['cores'] > 1)}{gpus}",
            "manyhands {manyhands}, torch {torch}, Python {python} at {executable}".format(**record),
            f"works in {record['folder']}",
        ]
    lines += [f"→ {text}" if lines else text for text in filter(None, [*record["warnings"], record["problem"]])]
    label = f"{'-' if record['problem'] else '+'} {record['name']}"
    return [(label, lines[0]), *(("", line) for line in lines[1:])]


def _describe_link(link: links.HostLink) -> list[tuple[str, str]]:
    if link.round_trip_s is None:
        return [(f"- {link.source} to {link.target}", link.problem), ("", f"→ {link.fix}")]
    return [(f"+ {link.source} to {link.target}", f"{link.address}, round trip {link.round_trip_s * 1e3:.1f} ms")]
