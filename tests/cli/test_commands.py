"""``list``, ``verify``, ``doctor`` and the help, in this process."""

import ctypes
import dataclasses
import json
import re

import pytest

from manyhands import api
from manyhands._internal.host.quota import read_cpu_quota
from manyhands._internal.reports.formatting import format_bytes, format_seconds
from manyhands.cli import options
from manyhands.cli.commands.list_names import KINDS
from manyhands.cli.diagnostics import doctor, listing, verify
from manyhands.cli.documents.run_summary import format_step_parts
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput
from manyhands.launch import add_worker_requests
from manyhands.parallel.interfaces import StepParts
from manyhands.parallel.strategies import strategies
from manyhands.training.plan import Plan
from manyhands.training.task import Task


@pytest.mark.parametrize("command", ["predict", "search"])
def test_fresh_option_reaches_predict_and_search(run, monkeypatch, command):
    def fake_api_function(*_, fresh=False, **__):
        raise BadInput(f"fresh: {fresh}")

    monkeypatch.setattr(api, command, fake_api_function)
    assert "fresh: True" in run(command, "--data", "digits", "--fresh")[2]
    assert "fresh: False" in run(command, "--data", "digits")[2]


def test_every_task_and_plan_field_has_an_option():
    option_names = {action.dest for action in options.build_parsers()[1]["train"]._actions}
    field_names = {f.name for kind in (Task, Plan) for f in dataclasses.fields(kind)}
    assert field_names <= option_names


def test_help_shows_the_actual_defaults():
    helps = {action.dest: action.help for action in options.build_parsers()[1]["train"]._actions}
    for field in [*dataclasses.fields(Task), *dataclasses.fields(Plan)]:
        if field.default not in (None, dataclasses.MISSING):
            match = re.search(r"\(default: (.*)\)$", helps[field.name])
            assert match, field.name
            assert match.group(1).split(",")[0] == str(field.default)


def test_help_lists_every_registry_kind():
    assert tuple(listing.REGISTRIES_BY_KIND) == KINDS


def test_durations_and_sizes_have_three_digits():
    assert [format_seconds(s) for s in (0, 5e-7, 0.00021, 0.0042, 12.34, 4321)] == [
        "0 s",
        "under 1 µs",
        "210 µs",
        "4.2 ms",
        "12.3 s",
        "4,321 s",
    ]
    assert [format_bytes(b) for b in (0, 999, 15040, 270082048, 3e9)] == ["0 B", "999 B", "15 kB", "270 MB", "3 GB"]


# -- list --------------------------------------------------------------------------------------------------------------


def test_list_names_everything(run):
    status, out, _ = run("list", "--json")
    assert status == 0
    assert json.loads(out) == {kind: list(registry) for kind, registry in listing.REGISTRIES_BY_KIND.items()}
    assert "synchronous" in run("list")[1]


@pytest.mark.parametrize("kind", listing.REGISTRIES_BY_KIND)
def test_each_kind_is_listed_in_full(run, kind):
    status, out, _ = run("list", kind, "--json")
    entries = json.loads(out)[kind]
    assert status == 0
    assert [e["name"] for e in entries] == list(listing.REGISTRIES_BY_KIND[kind])
    assert all(e["about"] for e in entries)
    text = run("list", kind)[1]
    assert all(e["about"] in text for e in entries)


def test_a_strategy_is_listed_with_guarantee_paper_and_survey(run):
    entries = {e["name"]: e for e in json.loads(run("list", "strategies", "--json")[1])["strategies"]}
    assert entries["synchronous"]["parameters"] == [
        {"name": "update", "default": "auto"},
        {"name": "aggregate", "default": "mean"},
        {"name": "compress", "default": "none"},
        {"name": "factors", "default": False},
    ]
    assert entries["synchronous"]["facts"]["guarantee"].startswith("exact")
    assert entries["slice_own_batch"]["facts"]["guarantee"] == "an approximation"
    assert "plain SGD" in entries["replica_average"]["facts"]["guarantee of replica_average(what='parameters')"]
    assert all(e["paper"] and e["survey"] for e in entries.values())


def test_strategy_listing_shows_traffic_and_determinism(run):
    facts = {e["name"]: e["facts"] for e in json.loads(run("list", "strategies", "--json")[1])["strategies"]}
    assert facts["synchronous"]["sends"] == "1 n a step with 2 workers, 1.75 n with 8"
    assert facts["local"]["sends"] == "0.0625 n a step with 2 workers, 0.109 n with 8"
    assert facts["ssp"]["sends"] == "at most 2 n a step"
    assert facts["hogwild"]["sends"] == "nothing in a step"
    assert facts["gossip"]["results"] == "repeat bit for bit"
    assert facts["hogwild"]["results"] == "differ from run to run"


def test_aggregation_listing_shows_fault_tolerance_and_requirements(run):
    facts = {e["name"]: e["facts"] for e in json.loads(run("list", "aggregations", "--json")[1])["aggregations"]}
    assert facts["mean"]["bears"] == "0 of 5 workers by default"
    assert facts["median"]["bears"] == "2 of 5 workers by default"
    assert facts["krum"] == {"needs": "n ≥ 2f + 3", "bears": "1 of 5 workers by default"}


def test_listing_keeps_backticks_around_parameter_names(run):
    entries = {e["name"]: e["about"] for e in json.loads(run("list", "strategies", "--json")[1])["strategies"]}
    assert "for `every` steps" in entries["local"]


def test_optimizer_listing_shows_whether_it_is_elementwise(run):
    entries = {e["name"]: e["facts"] for e in json.loads(run("list", "optimizers", "--json")[1])["optimizers"]}
    assert entries["adam"]["element by element"] == "yes"
    assert entries["lbfgs"]["element by element"] == "no, never sharded"


# -- verify ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_verify_passes_every_strategy_on_available_transports(run):
    transports = "single", "threads", "shared", "gloo"
    status, out, _ = run("verify", "--json")
    result = json.loads(out)
    assert status == 0, out
    assert result["passed"]
    assert {r["transport"] for r in result["rows"]} == set(transports)
    assert len(result["rows"]) == len(transports) * len(list(verify.iter_strategy_variants()))
    assert {r["strategy"].partition("(")[0] for r in result["rows"]} == set(strategies)
    for r in result["rows"]:
        assert r["counted_B"] == r["declared_B"] or (r["sends_at_most"] and r["counted_B"] < r["declared_B"])
        assert r["difference"] <= (0 if r["workers"] == 1 else 1e-12) or r["promise"] == "approximate"
    exact = {r["strategy"].partition("(")[0] for r in result["rows"] if r["promise"] == "exact" and r["workers"] > 1}
    assert exact == {"synchronous", "replica_average", "slice_update"}


@pytest.mark.wide
def test_verify_skips_strategies_that_reject_the_optimizer(run):
    status, out, _ = run("verify", "--transport", "threads", "--optimizer", "lbfgs(max_iter=1)", "--json")
    promises = {r["strategy"]: r["promise"] for r in json.loads(out)["rows"]}
    assert status == 0
    assert promises["synchronous(update='sharded')"] == "refused here"
    assert promises["synchronous(update='replicated')"] == "exact"


FAULTY_STRATEGIES = """
    from dataclasses import dataclass
    from typing import ClassVar
    from manyhands.parallel.strategies.slice_own_batch import SliceOwnBatch
    from manyhands.parallel.interfaces import Strategy, Traffic, Worker

    @dataclass(frozen=True)
    class Exact(SliceOwnBatch):
        name: ClassVar[str] = "exact"
        def __str__(self): return __name__ + ":Exact"
        def exact(self, setting): return True
        def traffic(self, numel, size, itemsize=4): return Traffic(1, 1)

    @dataclass(frozen=True)
    class Alone(Strategy):
        name: ClassVar[str] = "alone"
        paper = SliceOwnBatch.paper
        identical: ClassVar[bool] = True
        def __str__(self): return __name__ + ":Alone"
        def traffic(self, numel, size, itemsize=4): return Traffic(0, 0)
        def start(self, replica, comm): return AloneWorker(replica, comm)

    class AloneWorker(Worker):
        def step(self, batch):
            loss, _ = self.replica.gradients(batch)
            for piece in self.replica.pieces:
                self.replica.apply(piece, 0, piece.flat.numel())
            return loss

    @dataclass(frozen=True)
    class Broken(Alone):
        name: ClassVar[str] = "broken"
        def __str__(self): return __name__ + ":Broken"
        def start(self, replica, comm): raise RuntimeError("no start")
"""


@pytest.mark.parametrize(
    ("strategy", "problem"),
    [
        ("Exact", "differs from one process"),
        ("Exact", "but declares 1"),
        ("Alone", "the workers' replicas differ"),
        ("Broken", "RuntimeError: no start"),
    ],
)
def test_verify_detects_a_violated_guarantee(run, module, strategy, problem):
    name = module(FAULTY_STRATEGIES)
    status, out, _ = run("verify", "--strategy", f"{name}:{strategy}", "--transport", "threads", "--workers", 2)
    assert status == 1
    assert "FAILED" in out
    assert problem in out


# -- doctor ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_doctor_tries_every_transport(run):
    status, out, _ = run("doctor", "--json")
    result = json.loads(out)
    assert status == 0, out
    assert result["works"]
    assert result["default_transport"] == "shared"
    transports = {f["name"]: f for f in result["transports"]}
    assert list(transports) == list(listing.REGISTRIES_BY_KIND["transports"])
    for name in ("single", "threads", "shared", "gloo", "simulated"):
        assert transports[name]["ok"] is True, transports[name]
    assert "torch" in {f["name"] for f in result["versions"]}
    assert "cores" in {f["name"] for f in result["machine"]}


def test_a_quick_doctor_starts_no_workers(run, monkeypatch):
    def team(*_, **__):
        raise AssertionError("a worker was started")

    monkeypatch.setattr(doctor, "start_worker_group", team)
    status, out, _ = run("doctor", "--quick")
    assert status == 0
    assert "not tried (--quick)" in out


@pytest.mark.parametrize(
    ("native", "value", "cure"),
    [
        (library.LibrarySearchResult(library=ctypes.CDLL(None), name="avx2"), "the build for avx2", ""),
        (
            library.LibrarySearchResult(reason="it was not compiled", cure="install g++"),
            "none: it was not compiled",
            "install g++",
        ),
    ],
    ids=["there", "missing"],
)
def test_doctor_reports_the_native_library(run, monkeypatch, native, value, cure):
    monkeypatch.setattr(library, "search", lambda: native)
    _, out, _ = run("doctor", "--quick", "--json")
    (line,) = (f for f in json.loads(out)["versions"] if f["name"] == "native library")
    assert (line["value"], line["cure"]) == (value, cure)


def test_doctor_fails_when_the_default_transport_does(run, monkeypatch):
    make = doctor.start_worker_group

    def team(transport, *rest, **settings):
        if transport == "shared":
            raise doctor.BadInput("no room in memory")
        return make("threads", *rest, **settings)

    monkeypatch.setattr(doctor, "start_worker_group", team)
    status, out, _ = run("doctor")
    assert status == 1
    assert "- shared" in out
    assert "does not work: no room in memory" in out
    assert "→ --transport gloo" in out
    assert "shared, does NOT work" in out


def test_doctor_suggests_how_to_install_what_is_missing(run, monkeypatch, tmp_path):
    find = doctor.importlib.util.find_spec
    monkeypatch.setattr(
        doctor.importlib.util, "find_spec", lambda n: None if n in doctor.OPTIONAL_PACKAGES else find(n)
    )
    monkeypatch.setenv("MANYHANDS_DATA", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    _, out, _ = run("doctor", "--quick")
    assert "pip install mpi4py" in out
    assert "pip install tensorboard" in out
    assert "pip install mlflow-skinny" in out
    assert "--data mnist downloads it" in out


@pytest.mark.parametrize(
    ("files", "groups", "quota"),
    [
        ({"cpu.max": "max 100000"}, "0::/\n", None),
        ({"cpu.max": "150000 100000"}, "0::/\n", 1.5),
        ({"box/cpu.max": "50000 100000", "cpu.max": "max 100000"}, "0::/box\n", 0.5),
        ({"cpu/cpu.cfs_quota_us": "200000", "cpu/cpu.cfs_period_us": "100000"}, "1:cpu,cpuacct:/\n", 2.0),
        ({"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, "1:cpu:/\n", None),
        ({"cpu/a/cpu.cfs_quota_us": "5000", "cpu/a/cpu.cfs_period_us": "10000"}, "1:cpu:/a\n0::/\n", 0.5),
        ({"cpu.max": "of another kind"}, "0::/\n", None),
        ({"cpu.max": "1 0"}, "0::/\n", None),
        ({}, "", None),
    ],
)
def test_the_control_groups_quota_is_read(tmp_path, files, groups, quota):
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    (tmp_path / "own").write_text(groups)
    assert read_cpu_quota(tmp_path, tmp_path / "own") == quota


def test_plan_prints_drawing_path_and_listing_describes_replicas(run, tmp_path):
    picture = tmp_path / "p.svg"
    status, _, err = run("plan", "--data", "digits", "--mesh", "pipeline=2", "--draw", picture)
    assert status == 0
    assert f"the drawing is in {picture}" in err
    assert picture.is_file()
    replicas = {e.name: e.facts["replicas"] for e in listing.describe_entries("strategies")}
    assert replicas["ampnet"].startswith("none")
    assert replicas["pipedream"] == "bit-identical"


def test_step_parts_are_formatted_with_their_sum():
    text = format_step_parts(StepParts(compute=0.5, communicate=0.25, wait=0.125, update=0.125))
    assert text == "compute 500 ms + communicate 250 ms + wait 125 ms + update 125 ms = 1 s (means of worker 0)"


def test_add_worker_requests_a_worker(run, monkeypatch, tmp_path):
    requests = []

    def request_worker(folder, timeout_s):
        requests.append((folder, timeout_s))
        return {"step": 7, "pause_s": 0.5, "workers": 3}

    monkeypatch.setattr(add_worker_requests, "request_worker", request_worker)
    status, out, _ = run("add-worker", tmp_path, "--timeout", 9)
    assert (status, out) == (0, "A worker has joined at step 7, after a pause of 0.50 s; there are 3 now.\n")
    assert requests == [(tmp_path, 9)]
