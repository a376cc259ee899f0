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

The last section handles the tables that `manyhands calibrate` adds under [measured]. An entry that is missing,
unknown, implausible or in a wrong unit is rejected with its line, the unit and the plausible range.
"""

import dataclasses
import datetime
import functools
import itertools
import math
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import tomli_w

from manyhands._internal import files
from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.own_files import check_replaceable
from manyhands._internal.quantity import UNITS, PlausibleRange, Quantity
from manyhands._internal.registry import Registry
from manyhands.communication import transports
from manyhands.errors import BadInput, UnknownName
from manyhands.planning.cluster.hardware import (
    LINK_LEVELS,
    Cluster,
    ClusterHost,
    Device,
    Link,
    Node,
    get_plausible_ranges,
)
from manyhands.planning.cluster.measured import (
    COMMON_GATHER,
    OPERATIONS,
    REREAD,
    Measurements,
    OperationCurve,
    OperatorTime,
)

_PRESET_FILES = sorted((Path(__file__).parent / "presets").glob("*.toml"))
clusters = Registry("cluster", {file.stem: f"manyhands.planning.cluster.presets:{file.stem}" for file in _PRESET_FILES})

DEVICE_KINDS = ("cpu", "cuda")
_QUANTITY_KEYS = ("value", "unit", "source", "spread")
_TIME_RANGE = PlausibleRange("the time of an operation", "time", 1e-9, 1e4, "12 us")
_SIZE_RANGE = PlausibleRange("the size of a tensor", "size", 0, 1e13, "4096 B")
#: Ten times the bandwidth of the fastest accelerator memory.
MAX_RATE_BPS = 1e14
#: The shortest time used for that check. With a few bytes, a rank may have all its data before the last rank arrives,
#: when the measured time begins.
MIN_TIME_S = 1e-8
#: Operations whose time does not follow from the bytes: they may move nothing, or cost nothing extra.
_OPERATIONS_WITHOUT_RATE = ("barrier", COMMON_GATHER, REREAD)
_CURVE_KEYS = ("unit", "sizes_B", "times", "spread", "oversubscribed", "probe")
_CURVES_RULE = "it must be a table by transport, operation and ranks, e.g. shared.all_reduce.2 = { … }."
_COLUMNS = tuple(f.name for f in dataclasses.fields(OperatorTime))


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


def check_calibration_file(path: Path) -> None:
    """Raise `BadInput` if the file holds anything but a measured cluster, such as one that a user has specified."""
    check_replaceable(path, "calibration", rb"name = (?=.*\n\[device\]).*\n\[versions\]")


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


# -- file location -----------------------------------------------------------------------------------------------------
# The location of an entry in a cluster file, so that an error can name its line.


@dataclass(frozen=True)
class EntryLocation:
    """The position of an entry in a cluster file, as a path of TOML keys; ``location / key`` locates a child entry."""

    name: str
    text: str
    keys: tuple[str, ...] = ()

    def __truediv__(self, key: str) -> EntryLocation:
        return EntryLocation(self.name, self.text, (*self.keys, key))

    def reject(self, reason: str) -> NoReturn:
        """Raise `BadInput` with the file name, line and key of this entry, followed by the reason."""
        entry = f": {'.'.join(self.keys)}" if self.keys else ""
        raise BadInput(f"{self._format_file_and_line()}{entry}: {reason}")

    def check_table(self, value: Any, names: Collection[str] | None = None, *, rule: str = "") -> Mapping[str, Any]:
        """Check that ``value`` is a table with keys among ``names``, and return it; ``rule`` overrides the error."""
        dotted = ".".join(self.keys)
        if not isinstance(value, dict):
            self.reject(rule or f"it must be a table, with its entries below [{dotted}].")
        for key in value:
            if names is not None and key not in names:
                where = (self / key)._format_file_and_line()
                raise UnknownName(f"entry of {dotted or 'a cluster file'} ({where})", key, names)
        return value

    def check_spread(self, spread: Any) -> None:
        """Reject a value that cannot be the relative spread of a measurement."""
        if type(spread) not in (int, float) or not 0 <= spread < 10:
            self.reject(f"{spread!r} is not a spread; write it as a fraction of the value, 0.02 for ±2 %.")

    def _format_file_and_line(self) -> str:
        """Format the file name and line. A missing entry gets the line of the innermost enclosing table."""
        lines = _find_entry_lines(self.text)
        keys = self.keys
        while keys and keys not in lines:
            keys = keys[:-1]
        return f"cluster file {self.name}, line {lines.get(keys, 1)}"


_HEADER = re.compile(r"^\s*\[\s*([^\[\]]+?)\s*\]")
_ENTRY = re.compile(r"^\s*([A-Za-z0-9_.\-\"' ]+?)\s*=")


def _find_entry_lines(text: str) -> dict[tuple[str, ...], int]:
    """Map each TOML key path to its line number, which tomllib does not report, by scanning for headers and keys.

    Rows of an array of arrays that begin on their own line are numbered from 0.
    """
    lines: dict[tuple[str, ...], int] = {}
    table: tuple[str, ...] = ()
    rows: tuple[str, ...] | None = None  # the array whose rows follow
    count = 0
    for number, line in enumerate(text.splitlines(), 1):
        if rows is not None and line.lstrip().startswith("["):
            lines[*rows, str(count)] = number
            count += 1
        elif header := _HEADER.match(line):
            table = _split_dotted_key(header.group(1))
            rows = None
            lines.setdefault(table, number)
        elif entry := _ENTRY.match(line):
            keys = _split_dotted_key(entry.group(1))
            for i in range(len(keys)):
                lines.setdefault((*table, *keys[: i + 1]), number)
            entry_keys = (*table, *keys)
            rows, count = (entry_keys, 0) if line.rstrip().endswith("= [") else (None, 0)
        elif line.strip() == "]":
            rows = None
    return lines


def _split_dotted_key(dotted: str) -> tuple[str, ...]:
    return tuple(part.strip().strip("\"'") for part in dotted.split("."))


# -- measured tables ---------------------------------------------------------------------------------------------------
# Read, validate and write the calibration timings in the ``[measured]`` section of a cluster file.
#
#     [measured]
#     when = "2026-11-21T19:00:00Z"
#     [measured.host]                   # plain values
#     cores = 2
#     [measured.curves]                 # by transport, operation and ranks
#     shared.all_reduce.2 = { unit = "s", sizes_B = [64, 4096], times = [1.1e-05, 1.5e-05], spread = [0.02, 0.01] }
#     [measured.operators]
#     unit = "s"
#     columns = ["name", "phase", …]
#     rows = [
#       ["addmm", "forward", …],
#     ]
#
# Times may be in any unit of time. A time that implies a rate above `MAX_RATE_BPS` is rejected, because its unit must
# be wrong.


def format_measurements(measured: Measurements) -> str:
    """Format measurements as TOML that `parse_measurements` reads back unchanged."""
    head: dict[str, Any] = {"when": measured.when}
    if measured.notes:
        head["notes"] = list(measured.notes)
    if measured.host:
        head["host"] = dict(measured.host)
    text = tomli_w.dumps({"measured": head})
    if measured.curves:
        text += "\n# Median from the arrival of the last rank, by the bytes of one rank's tensor; relative spread.\n"
        text += "[measured.curves]\n" + "".join(map(_format_curve, measured.curves))
    if measured.operators:
        columns = ", ".join(map(_format_toml_value, _COLUMNS))
        text += f'\n[measured.operators]\nunit = "s"\ncolumns = [{columns}]\nrows = [\n'
        text += (
            "".join(f"  {_format_toml_value([getattr(o, c) for c in _COLUMNS])},\n" for o in measured.operators) + "]\n"
        )
    return text


def _format_curve(curve: OperationCurve) -> str:
    entry: dict[str, Any] = {"unit": "s", "sizes_B": curve.sizes_B, "times": curve.seconds, "spread": curve.spread}
    if curve.oversubscribed:
        entry["oversubscribed"] = True
    if curve.probe_s:
        entry["probe"] = curve.probe_s
    inside = ", ".join(f"{name} = {_format_toml_value(value)}" for name, value in entry.items())
    return f"{curve.transport}.{curve.operation}.{curve.ranks} = {{ {inside} }}\n"


def _format_toml_value(value: Any) -> str:
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format_toml_value, value))}]"
    return tomli_w.dumps({"v": value}).removeprefix("v = ").rstrip("\n")


def parse_measurements(entry: Any, location: EntryLocation) -> Measurements:
    """Parse and validate the ``[measured]`` section of a cluster file, which holds calibration timings."""
    table = location.check_table(entry, ("when", "notes", "host", "curves", "operators"))
    when = table.get("when")
    try:
        datetime.datetime.fromisoformat(when)  # type: ignore[arg-type]
    except TypeError, ValueError:
        (location / "when").reject('it is missing or is not a time; write e.g. when = "2026-11-21T19:00:00Z".')
    notes = table.get("notes", [])
    if not isinstance(notes, list) or not all(isinstance(n, str) for n in notes):
        (location / "notes").reject("it must be a list of texts.")
    host = (location / "host").check_table(table.get("host", {}))
    for name, value in host.items():
        if not _is_plain_value(value):
            (location / "host" / name).reject("it must be a number, a text, or a list or table of these.")
    return Measurements(
        when=str(when),
        curves=tuple(_parse_curves(table.get("curves", {}), location / "curves")),
        operators=tuple(_parse_operators(table.get("operators", {}), location / "operators")),
        host=dict(host),
        notes=tuple(notes),
    )


def _is_plain_value(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_is_plain_value, value))
    if isinstance(value, dict):
        return all(map(_is_plain_value, value.values()))
    return isinstance(value, str | bool | int) or (isinstance(value, float) and math.isfinite(value))


def _parse_curves(table: Any, location: EntryLocation) -> Iterator[OperationCurve]:
    for transport, operations in location.check_table(table, transports).items():
        for operation, curves in (location / transport).check_table(operations, OPERATIONS, rule=_CURVES_RULE).items():
            for ranks, entry in (location / transport / operation).check_table(curves, rule=_CURVES_RULE).items():
                yield _parse_curve(transport, operation, ranks, entry, location / transport / operation / ranks)


def _parse_curve(transport: str, operation: str, ranks: str, entry: Any, location: EntryLocation) -> OperationCurve:
    if not (ranks.isascii() and ranks.isdigit() and 2 <= int(ranks) <= 1_000_000):
        location.reject(f"{ranks!r} is not a number of ranks from 2, e.g. {transport}.{operation}.2.")
    location.check_table(entry, _CURVE_KEYS, rule=_CURVES_RULE)
    for name in _CURVE_KEYS[:4]:
        if name not in entry:
            location.reject(f'{name} is missing; a curve is {{ unit = "s", sizes_B = …, times = …, spread = … }}.')
    unit = entry["unit"]
    sizes = entry["sizes_B"]
    spread = _check_numbers(entry["spread"], "spread", location)
    times = [_parse_seconds(t, unit, location) for t in _check_numbers(entry["times"], "times", location)]
    for size in _check_numbers(sizes, "sizes_B", location):
        if error := _SIZE_RANGE.find_error(size, "B"):
            location.reject(error)
        if not isinstance(size, int):
            location.reject(f"a size of {size} B: a size must be an integer number of bytes.")
    if not len(sizes) == len(times) == len(spread) > 0:
        location.reject(f"{len(sizes)} sizes, {len(times)} times, {len(spread)} spreads; each size needs one of each.")
    if any(b <= a for a, b in itertools.pairwise(sizes)):
        location.reject("the sizes must increase from left to right.")
    for value in spread:
        location.check_spread(value)
    oversubscribed, probe = entry.get("oversubscribed", False), entry.get("probe", [])
    if not isinstance(oversubscribed, bool):
        location.reject("oversubscribed must be true or false.")
    for size, time, written in zip(sizes, times, entry["times"], strict=True):
        if operation not in _OPERATIONS_WITHOUT_RATE and size > MAX_RATE_BPS * max(time, MIN_TIME_S):
            location.reject(
                f"{size} B in {written:g} {unit} cannot be right: no memory is that fast. Is the unit right?"
            )
    probes = tuple(_parse_seconds(t, unit, location) for t in _check_numbers(probe, "probe", location))
    return OperationCurve(
        transport=transport,
        operation=operation,
        ranks=int(ranks),
        sizes_B=tuple(sizes),
        seconds=tuple(times),
        spread=tuple(map(float, spread)),
        oversubscribed=oversubscribed,
        probe_s=probes,
    )


def _parse_operators(table: Any, location: EntryLocation) -> list[OperatorTime]:
    if not location.check_table(table, ("unit", "columns", "rows")):
        return []
    columns = table.get("columns")
    rows = table.get("rows")
    unit = table.get("unit")
    if not isinstance(columns, list) or sorted(map(str, columns)) != sorted(_COLUMNS):
        (location / "columns").reject(f"the columns must be {', '.join(_COLUMNS)}.")
    if not isinstance(rows, list):
        (location / "rows").reject("it must be a list with one row for each operator.")
    return [_parse_operator(columns, row, unit, location / "rows" / str(i)) for i, row in enumerate(rows)]


def _parse_operator(columns: Sequence[str], row: Any, unit: Any, location: EntryLocation) -> OperatorTime:
    if not isinstance(row, list) or len(row) != len(columns):
        location.reject(f"a row must have {len(columns)} values, one for each column.")
    values = dict(zip(columns, row, strict=True))
    for name in ("name", "phase", "options", "dtype", "layout"):
        if not isinstance(values[name], str):
            location.reject(f"{name} must be text, not {values[name]!r}.")
    for name in ("operands", "results"):
        if not _is_shape_list(values[name]):
            location.reject(f"{name} must be shapes, e.g. [[64, 784], [784, 50]], not {values[name]!r}.")
    for name, minimum in (("threads", 1), ("co_runners", 1), ("flops", 0), ("moved_B", 0)):
        if not is_int_at_least(values[name], minimum):
            location.reject(f"{name} must be an integer of at least {minimum}, not {values[name]!r}.")
    time, spread = (_check_numbers([values[name]], name, location)[0] for name in ("seconds", "spread"))
    location.check_spread(spread)
    shapes = {name: tuple(tuple(shape) for shape in values[name]) for name in ("operands", "results")}
    return OperatorTime(
        **{**values, **shapes, "seconds": _parse_seconds(time, unit, location), "spread": float(spread)}
    )


def _parse_seconds(value: float, unit: Any, location: EntryLocation) -> float:
    if value == 0 and unit in _TIME_RANGE.units:  # too short to be measured
        return 0.0
    if error := _TIME_RANGE.find_error(value, unit):
        location.reject(error)
    return value * UNITS[unit][1]


def _check_numbers(values: Any, name: str, location: EntryLocation) -> list[float]:
    if not isinstance(values, list):
        location.reject(f"{name} must be a list of numbers.")
    for value in values:
        if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
            location.reject(f"{name}: {value!r} is not a finite number.")
    return values


def _is_shape_list(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(s, list) and all(is_int_at_least(n, 0) for n in s) for s in value)
