"""Cluster files: validation, round trips and presets."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands._internal.quantity import UNITS
from manyhands.errors import BadInput, UnknownName
from manyhands.planning.cluster import Cluster, Link, Quantity, clusters
from manyhands.planning.cluster.file import dumps, load, parse, read, write
from manyhands.planning.cluster.hardware import LINK_LEVELS, get_plausible_ranges

SMALL = """name = "small"
about = "two machines"
nodes = { value = 2, unit = "count", source = "counted" }

[device]
name = "a core"
kind = "cpu"
memory = { value = 4, unit = "GB", source = "dmidecode" }
memory_bandwidth = { value = 12, unit = "GB/s", source = "stream", spread = 0.02 }

[device.peak]
float32 = { value = 80, unit = "GFLOP/s", source = "derived" }

[node]
devices = { value = 4, unit = "count", source = "lscpu" }

[link.within]
kind = "shared memory"
latency = { value = 1, unit = "us", source = "measured" }
bandwidth = { value = 8, unit = "GB/s", source = "measured" }

[link.between]
kind = "Ethernet"
latency = { value = 50, unit = "us", source = "ping" }
bandwidth = { value = 1, unit = "Gbit/s", source = "IEEE 802.3" }
shared_by = { value = 4, unit = "count", source = "one port" }
efficiency = { value = 94.9, unit = "%", source = "derived" }

[versions]
torch = "2.13.0"
"""


def test_file_is_parsed_to_its_values():
    small = parse(SMALL)
    assert small.devices == 8
    assert small.device.get_peak_flops("float32") == 8e10
    assert small.device.memory_bandwidth == Quantity(12, "GB/s", "stream", 0.02)
    assert small.links["between"].bandwidth.si == 1.25e8
    assert small.versions == {"torch": "2.13.0"}


@pytest.mark.parametrize("name", clusters)
def test_preset_round_trips(name):
    ready = load(name)
    assert ready.name == name
    assert parse(dumps(ready)) == ready
    assert set(ready.links) <= set(LINK_LEVELS)


def test_write_round_trips_and_leaves_no_temporary_file(tmp_path):
    write(parse(SMALL), tmp_path / "mine.toml")
    assert read(tmp_path / "mine.toml") == load(str(tmp_path / "mine.toml")) == parse(SMALL)
    assert [p.name for p in tmp_path.iterdir()] == ["mine.toml"]


@given(st.floats(1e8, 1e14), st.sampled_from([u for u, (m, _) in UNITS.items() if m == "rate"]))
def test_any_plausible_bandwidth_round_trips(si, unit):
    small = parse(SMALL)
    quantity = Quantity(si / UNITS[unit][1], unit, "made up")
    if get_plausible_ranges(type(small.device))["memory_bandwidth"].find_error(quantity.value, unit) is None:
        text = dumps(small).replace("value = 12\n", f"value = {quantity.value!r}\n").replace("GB/s", unit, 1)
        assert parse(text).device.memory_bandwidth.si == pytest.approx(si, rel=1e-12)


@pytest.mark.parametrize(
    ("old", "new", "fragments"),
    [
        ('"GFLOP/s"', '"GB/s"', ["line 12", "device.peak.float32", "measures a rate", "TFLOP/s"]),
        ('80, unit = "GFLOP/s"', '80, unit = "gigaflops"', ["line 12", "'gigaflops' is not a unit", "GFLOP/s"]),
        ("value = 12,", "value = 12e9,", ["line 9", "1.2e+10 GB/s cannot be right", "100 MB/s and 100 TB/s"]),
        ("value = 12,", "value = -12,", ["line 9", "cannot be right"]),
        ("value = 12,", "value = inf,", ["line 9", "not a finite number"]),
        ("value = 4, unit = \"GB\"", "value = true, unit = \"GB\"", ["line 8", "True is not a number"]),
        ("spread = 0.02", "spread = -1", ["line 9", "not a spread"]),
        ('source = "dmidecode"', 'source = " "', ["line 8", "source is empty"]),
        (', source = "dmidecode"', "", ["line 8", "source is missing"]),
        ('{ value = 4, unit = "count", source = "lscpu" }', "4", ["line 15", "a quantity has value, unit and source"]),
        ("value = 4, unit = \"count\", source = \"lscpu\"", "value = 4.5, unit = \"count\", source = \"lscpu\"",
         ["line 15", "not an integer"]),
        ('latency = { value = 1, unit = "us", source = "measured" }\n', "",
         ["line 17", "link.within", "latency is missing", 'unit = "us"', "10 ns and 5 s"]),
        ('[device.peak]\nfloat32 = { value = 80, unit = "GFLOP/s", source = "derived" }\n', "", ["peak is missing"]),
        ('kind = "cpu"', 'kind = "tpu"', ["line 7", "cpu or cuda"]),
        ('name = "a core"', "name = 3", ["line 6", "write text"]),
        ('torch = "2.13.0"', "torch = 2", ["line 30", "a version must be text"]),
        ("[node]\n", "[noodle]\n", ["noodle"]),
        ("about = ", "about", ["not valid TOML", "line 2"]),
    ],
)  # fmt: skip
def test_a_wrong_file_is_rejected_with_line_unit_and_range(old, new, fragments):
    assert old in SMALL
    with pytest.raises(BadInput) as error:
        parse(SMALL.replace(old, new, 1), name="mine.toml")
    assert all(part in str(error.value) for part in fragments), str(error.value)


def test_unknown_entry_suggests_the_nearest_name():
    with pytest.raises(UnknownName, match=r"line 19.*latensy.*'latency'"):
        parse(SMALL.replace("latency", "latensy", 1))


@pytest.mark.parametrize(
    ("name", "fragments"), [("dgx_a10", "dgx_a100"), ("nowhere.toml", "No such file"), ("a/b", "cannot be read")]
)
def test_missing_cluster_is_rejected(name, fragments, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(BadInput, match=fragments):
        load(name)


def test_link_time_is_latency_plus_shared_bandwidth():
    link = parse(SMALL).get_link("between")
    alone, together = link.transfer_time_s(1e6), link.transfer_time_s(1e6, users=4)
    assert alone == 50e-6 + 1e6 / (1.25e8 * 0.949)
    assert together - 50e-6 == pytest.approx(4 * (alone - 50e-6), rel=1e-12)
    assert link.transfer_time_s(1e6, users=9) == together  # a node has no more devices on the port


def test_link_level_depends_on_worker_count():
    small = parse(SMALL)
    assert [small.get_link_level(n) for n in (1, 4, 5, 8)] == ["within", "within", "between", "between"]
    with pytest.raises(BadInput, match="2 nodes of 4 devices, 8 workers at most"):
        small.get_link_level(9)


def test_missing_entry_raises_when_accessed():
    small = parse(SMALL)
    with pytest.raises(BadInput, match=r"no link 'host'.*within, between"):
        small.get_link("host")
    with pytest.raises(BadInput, match=r"no peak for bfloat16.*float32"):
        small.device.get_peak_flops("bfloat16")


def test_every_quantity_has_unit_and_source():
    for name in clusters:
        quantities = list(_iter_quantities(load(name)))
        assert len(quantities) > 10
        assert all(f.source and f.unit in UNITS for f in quantities)


def _iter_quantities(component):
    if isinstance(component, Quantity):
        yield component
    elif isinstance(component, dict):
        for value in component.values():
            yield from _iter_quantities(value)
    elif hasattr(component, "__dataclass_fields__"):
        for name in component.__dataclass_fields__:
            yield from _iter_quantities(getattr(component, name))


def test_preset_matches_its_file():
    assert "dgx_a100" in clusters
    for name in clusters:
        assert clusters.load(name).__doc__ == load(name).about
    with pytest.raises(UnknownName, match=r"no cluster named 'dgx_a1000'\. Did you mean 'dgx_a100'"):
        load("dgx_a1000")
    with pytest.raises(BadInput, match=r"no cluster in manyhands\.planning\.cluster\.presets named 'none'"):
        load("manyhands.planning.cluster.presets:none")


def test_package_exports():
    assert isinstance(load("laptop"), Cluster)
    assert isinstance(load("laptop").get_link("within"), Link)
