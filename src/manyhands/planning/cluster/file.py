"""Read and write a cluster as a TOML file, and validate every value.

    name = "mine"
    about = "two office machines"
    [device]
    name = "a core of a Ryzen 7"
    kind = "cpu"
    memory = { value = 8, unit = "GB", source = "dmidecode" }
    …
    [device.peak]
    float32 = { value = 100, unit = "GFLOP/s", source = "measured" }
    [node]
    devices = { value = 8, unit = "count", source = "lscpu" }
    [link.within]
    …
    [link.between]              # between nodes; sites also need `nodes_per_site` and [link.sites]
    kind = "Ethernet, TCP"
    latency = { value = 25, unit = "us", source = "ping" }
    bandwidth = { value = 10, unit = "Gbit/s", source = "the switch's data sheet" }
    [hosts.attic]               # only if the machines differ; see `hardware`
    workers = { value = 4, unit = "count", source = "lscpu" }
    speed = { value = 0.5, unit = "ratio", source = "measured" }
    [hosts.attic.links.cellar]
    …

`measured_tables` handles the tables that `manyhands calibrate` adds under [measured]. An entry that is missing,
unknown, implausible or in a wrong unit is rejected with its line, the unit and the plausible range.
"""

from __future__ import annotations

import dataclasses
import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomli_w

from manyhands._internal import files
from manyhands._internal.quantity import PlausibleRange, Quantity
from manyhands._internal.registry import Registry
from manyhands.errors import BadInput, UnknownName
from manyhands.planning.cluster.file_location import EntryLocation
from manyhands.planning.cluster.hardware import (
    LINK_LEVELS,
    Cluster,
    ClusterHost,
    Device,
    Link,
    Node,
    get_plausible_ranges,
)
from manyhands.planning.cluster.measured_tables import format_measurements, parse_measurements

_PRESET_FILES = sorted((Path(__file__).parent / "presets").glob("*.toml"))
clusters = Registry("cluster", {file.stem: f"manyhands.planning.cluster.presets:{file.stem}" for file in _PRESET_FILES})

DEVICE_KINDS = ("cpu", "cuda")
_QUANTITY_KEYS = ("value", "unit", "source", "spread")


def load(name: str | os.PathLike[str]) -> Cluster:
    """Load a preset cluster by name, or a cluster file (a name that ends in ``.toml`` or includes a folder)."""
    text = os.fspath(name)
    if text.endswith(".toml") or os.sep in text:
        return read(text)
    if text not in clusters and ":" not in text:
        raise UnknownName("cluster", text, clusters, also="For your own, name its file: --cluster mine.toml.")
    cluster: Cluster = clusters.load(text)()
    return cluster


def read(path: str | os.PathLike[str]) -> Cluster:
    """Read a cluster file and validate every value."""
    try:
        text = files.read(path)
    except (OSError, ValueError) as e:
        reason = e.strerror if isinstance(e, OSError) else e
        raise BadInput(
            f"cluster file {os.fspath(path)}: it cannot be read: {reason}. Preset clusters: {', '.join(clusters)}."
        ) from None
    return parse(text, name=os.fspath(path))


@functools.lru_cache(maxsize=4)  # a calibration takes half a second to parse, and every prediction needs it
def parse(text: str, *, name: str = "(text)") -> Cluster:
    """Parse the text of a cluster file; ``name`` identifies it in error messages."""
    try:
        table = files.parse_toml(text)
    except ValueError as e:
        raise BadInput(f"cluster file {name}: it is not valid TOML: {e}.") from None
    return _parse_cluster(table, EntryLocation(name, text))


def write(cluster: Cluster, path: str | os.PathLike[str]) -> None:
    """Atomically write a cluster to a TOML file that `read` loads back as an equal `Cluster`."""
    try:
        with files.open_atomic(Path(os.path.realpath(path))) as file:
            file.write(dumps(cluster))
    except OSError as e:
        raise BadInput(f"cluster file {os.fspath(path)}: it cannot be written: {e.strerror}.") from None


def dumps(cluster: Cluster) -> str:
    """Serialize a cluster as TOML."""
    table = dataclasses.asdict(dataclasses.replace(cluster, measured=None), dict_factory=_drop_empty_entries)
    table["link"] = table.pop("links")
    return tomli_w.dumps(table) + ("" if cluster.measured is None else "\n" + format_measurements(cluster.measured))


def _drop_empty_entries(entries: list[tuple[str, Any]]) -> dict[str, Any]:
    return {name: value for name, value in entries if value is not None and value != {}}


def _parse_cluster(table: Mapping[str, Any], location: EntryLocation) -> Cluster:
    location.check_table(
        table, ("name", "about", "nodes", "nodes_per_site", "device", "node", "link", "versions", "measured", "hosts")
    )
    links = (location / "link").check_table(table.get("link", {}), LINK_LEVELS)
    versions = (location / "versions").check_table(table.get("versions", {}))
    if bad_key := next((k for k, v in versions.items() if not isinstance(v, str)), None):
        (location / "versions" / bad_key).reject(f'a version must be text, e.g. {bad_key} = "1.0".')
    for section in ("device", "node"):
        if section not in table:
            location.reject(f"there is no [{section}]; a cluster file has [device], [node] and [link.within].")
    rules = get_plausible_ranges(Cluster)
    counts = {
        name: _parse_quantity_entry(table[name], rule, location / name) for name, rule in rules.items() if name in table
    }
    if "sites" in links and "nodes_per_site" not in counts:
        example = _format_example("nodes_per_site", rules["nodes_per_site"])
        (location / "link" / "sites").reject(
            f"it needs the size of a site; above the first table, write e.g. {example}."
        )
    if "nodes_per_site" in counts and "sites" not in links:
        (location / "nodes_per_site").reject("sites need a link; add [link.sites] with kind, latency and bandwidth.")
    if isinstance(links.get("sites"), dict) and "shared_by" in links["sites"]:
        (location / "link" / "sites" / "shared_by").reject(
            "all workers of a site share this link; leave shared_by out."
        )
    return Cluster(
        name=_parse_text(table, "name", location),
        about=_parse_text(table, "about", location),
        nodes=counts.get("nodes"),
        nodes_per_site=counts.get("nodes_per_site"),
        device=_parse_component(Device, table["device"], location / "device"),
        node=_parse_component(Node, table["node"], location / "node"),
        links={
            level: _parse_component(Link, links[level], location / "link" / level)
            for level in LINK_LEVELS
            if level in links
        },
        versions=versions,
        measured=parse_measurements(table["measured"], location / "measured") if "measured" in table else None,
        hosts=_parse_hosts(table, location),
    )


def _parse_hosts(table: Mapping[str, Any], location: EntryLocation) -> dict[str, ClusterHost]:
    entries = (location / "hosts").check_table(table.get("hosts", {}))
    for key in ("nodes", "nodes_per_site", "measured"):
        if entries and key in table:
            (location / key).reject("it describes machines that are all alike; leave out either this or [hosts].")
    hosts = {name: _parse_component(ClusterHost, entry, location / "hosts" / name) for name, entry in entries.items()}
    for name, host in hosts.items():
        (location / "hosts" / name / "links").check_table(host.links, hosts)
    return hosts


def _parse_component(kind: type[Any], entry: Any, location: EntryLocation) -> Any:
    """Parse and validate the TOML table of a `Device`, `Node`, `Link` or `ClusterHost`, and return an instance."""
    defaults: dict[str, Any] = {
        f.name: f.default if f.default_factory is dataclasses.MISSING else {} for f in dataclasses.fields(kind)
    }
    table = location.check_table(entry, defaults)
    rules = get_plausible_ranges(kind)
    values: dict[str, Any] = {}
    for name, default in defaults.items():
        if name not in table:
            if default is dataclasses.MISSING:
                location.reject(_format_missing_entry(name, rules.get(name)))
        elif name == "peak":
            peaks = (location / name).check_table(table[name])
            if not peaks:
                (location / name).reject(_format_missing_entry("float32", rules[name]))
            values[name] = {
                dtype: _parse_quantity_entry(peak, rules[name], location / name / dtype)
                for dtype, peak in peaks.items()
            }
        elif name == "links":
            links = (location / name).check_table(table[name])
            values[name] = {peer: _parse_component(Link, link, location / name / peer) for peer, link in links.items()}
        elif name in rules:
            values[name] = _parse_quantity_entry(table[name], rules[name], location / name)
        else:
            values[name] = _parse_text(table, name, location)
    if kind is Device and values["kind"] not in DEVICE_KINDS:
        (location / "kind").reject(f"{values['kind']!r} is not a kind of device; use {' or '.join(DEVICE_KINDS)}.")
    return kind(**values)


def _parse_quantity_entry(entry: Any, rule: PlausibleRange, location: EntryLocation) -> Quantity:
    example = _format_example(location.keys[-1], rule)
    location.check_table(entry, _QUANTITY_KEYS, rule=f"a quantity has value, unit and source; e.g. {example}.")
    for key in ("value", "unit", "source"):
        if key not in entry:
            location.reject(f"its {key} is missing; e.g. {example}.")
    value = entry["value"]
    unit = entry["unit"]
    source = entry["source"]
    if type(value) not in (int, float):
        (location / "value").reject(f"{value!r} is not a number; write {rule.description} as e.g. {rule.example}.")
    if not isinstance(source, str) or not source.strip():
        (location / "source").reject("the source is empty: state where the value is from, or that it is assumed.")
    (location / "spread").check_spread(entry.get("spread", 0))
    if error := rule.find_error(value, unit):
        (location if isinstance(unit, str) else location / "unit").reject(error)
    if rule.dimension == "number" and value != int(value):
        location.reject(f"{value:g} is not an integer.")
    return Quantity(**entry)


def _parse_text(table: Mapping[str, Any], name: str, location: EntryLocation) -> str:
    value = table.get(name)
    if not isinstance(value, str) or not value.strip():
        (location / name).reject(f'it is missing or empty; write text, e.g. {name} = "…".')
    return value


def _format_missing_entry(name: str, rule: PlausibleRange | None) -> str:
    if rule is None:
        return f'{name} is missing; e.g. {name} = "…".'
    subject = rule.description[0].upper() + rule.description[1:]
    return f"{name} is missing; e.g. {_format_example(name, rule)}. {subject} lies between {rule.format_range()}."


def _format_example(name: str, rule: PlausibleRange) -> str:
    value, unit = rule.example.split(" ")
    return f'{name} = {{ value = {value}, unit = "{unit}", source = "…" }}'
