"""Present what was measured on several hosts: the advice with its command, and the hosts with their links."""

from __future__ import annotations

import argparse
import dataclasses
import os
import re
import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING

from manyhands._internal.host.identity import is_launched_by_hosts
from manyhands._internal.reports.document import Definitions, Document, Section
from manyhands._internal.reports.formatting import format_bytes, format_count, format_seconds
from manyhands.cli.documents.search import format_train_options, quote_for_shell
from manyhands.planning.cluster import Cluster
from manyhands.planning.prediction.hosts.measurement import format_hosts
from manyhands.training.task import Task

if TYPE_CHECKING:
    from manyhands.planning.prediction.step_time.step import HostAdvice

#: Options that the command repeats, beside those named after a field of `Task`.
_REPEATED_OPTIONS = ("lr", "config", "data_dir", "fetchers")
_IPV6_ADDRESS = re.compile(r"([^@]*:.*)")


def prepend_advice(document: Document, advice: HostAdvice | None, args: argparse.Namespace, task: Task) -> Document:
    """Return the document with the advice, its command and the hosts' measurements at its beginning."""
    if advice is None:
        return document
    lead, command = format_train_command(advice, args, task)
    blocks = [
        advice.sentence,
        *([f"{lead}: {command}"] if command else []),
        "",
        build_hosts_section("Measured:", advice.cluster, advice.alone_step_s),
        "",
        *document.blocks,
    ]
    answer = {"sentence": advice.sentence, "command": command or None} | advice.as_dict()
    return dataclasses.replace(document, blocks=blocks, data={**document.data, "advice": answer})


def format_train_command(advice: HostAdvice, args: argparse.Namespace, task: Task) -> tuple[str, str]:
    """Return where to type the command that trains as advised, and that command; both are empty without a plan."""
    if advice.plan is None:
        return "", ""
    given = vars(args) | ({"batch_size": task.batch_size} if "batch_per_worker" in args else {})
    names = (*(field.name for field in dataclasses.fields(Task)), *_REPEATED_OPTIONS)
    words = [f"--{name.replace('_', '-')} {quote_for_shell(str(given[name]))}" for name in names if name in given]
    is_spread = len(advice.hosts) > 1
    words.append(format_train_options(advice.plan, launched=is_spread))
    # Usual values are left out above, but a file may set others, and --hosts has other shares by default.
    plan = advice.plan
    chosen = {"strategy": plan.strategy, "compress": plan.strategy.compressor_spec, "mesh": plan.mesh}
    chosen = chosen if "config" in given else {}
    if chosen or (is_spread and is_launched_by_hosts()):
        chosen["shares"] = plan.shares
    named = shlex.split(words[-1])
    words += [f"--{name} {quote_for_shell(str(value))}" for name, value in chosen.items() if f"--{name}" not in named]
    lead = f"On {next(iter(advice.hosts))}"
    if is_spread and is_launched_by_hosts():
        lead, host_options = _format_host_options(advice)
        words.insert(0, host_options)
    elif is_spread:
        ranks = [f"{format_count(count, 'rank')} on {name}" for name, count in advice.hosts.items()]
        lead = f"Launch with {format_hosts(ranks)}"
    return lead, " ".join(["manyhands train", *words])


def _format_host_options(advice: HostAdvice) -> tuple[str, str]:
    """Return what to do, and the options that reach the advised hosts as this command has reached them."""
    listed = ",".join(_IPV6_ADDRESS.sub(r"[\1]", name) + f":{n}" for name, n in advice.hosts.items())
    repeated = os.environ.get("MANYHANDS_HOST_OPTIONS", "")
    if not any(word.startswith("--hosts=") for word in shlex.split(repeated)):
        return "Run", f"--hosts {quote_for_shell(listed)} {repeated}".rstrip()
    # A host file may also name interpreters and folders, which a list cannot.
    is_unchanged = advice.hosts == advice.cluster.workers_by_host
    return "Run" if is_unchanged else f"Reduce the host file to {listed}, and run", repeated


def build_hosts_section(title: str, cluster: Cluster, alone_step_s: Mapping[str, float] | None = None) -> Section:
    """Build a line for each host and for each measured link between two hosts."""
    rows = []
    for name, host in cluster.hosts.items():
        text = format_count(int(host.workers.si), "worker")
        text += "" if host.speed is None else f" of speed {host.speed.si:.2f}"
        if alone_step_s is not None:
            text += (
                f"; alone {format_seconds(alone_step_s[name])} a step"
                if name in alone_step_s
                else "; cannot train alone"
            )
        rows.append((name, text))
    for name, host in cluster.hosts.items():
        for peer, link in host.links.items():
            if peer != name or len(cluster.hosts) == 1:
                mbit = float(f"{link.bandwidth_Bps() / 0.125e6:.4g}")
                text = f"{mbit:,g} Mbit/s each way, latency {format_seconds(link.latency.si)}"
                text += "" if link.burst is None else f", bursts of {format_bytes(link.burst.si)}"
                rows.append((f"{name} to {peer}", text))
    return Section(title, [Definitions(rows)])
