"""Tests of simulated cells: their costs come from a measured worker, and their rows stay separate."""

import dataclasses

import pytest

from manyhands import api, studies
from manyhands.errors import BadInput
from manyhands.research.studies.grid import Cell, FactorGrid, parse_study
from manyhands.research.studies.lookup import find_study
from manyhands.research.studies.result import build_result
from manyhands.research.studies.runner import machine_noise, simulated_cells
from tests.research.studies.fakes import TINY, measurement, row, study

pytestmark = pytest.mark.usefixtures("undrawn")

WEAK = FactorGrid({"task.batch_per_worker": (50,), "plan.strategy": ("synchronous",), "plan.workers": (1, 2)}, "weak")


@pytest.fixture(autouse=True)
def trained(monkeypatch):
    def train(task, plan, **_):
        return api.Result(None, plan, measurement(plan.workers, global_batch=task.batch_size), [], None)

    monkeypatch.setattr(api, "train", train)
    monkeypatch.setattr(machine_noise, "time_calibration_loop", lambda: 1.0)


@pytest.mark.parametrize(
    ("text", "counts"), [("2..16", (2, 4, 8, 16)), ("1..1", (1,)), ("3..20", (3, 6, 12, 20)), ("2..1000", None)]
)
def test_counts_double_up_to_the_last(text, counts):
    worker_counts = simulated_cells.parse_worker_range(text)
    assert worker_counts[-1] == 1000 if counts is None else worker_counts == counts


@pytest.mark.parametrize("text", ["", "2", "8..2", "0..4", "2...8", "a..b"])
def test_invalid_worker_range_is_rejected(text):
    with pytest.raises(BadInput, match=r"FIRST\.\.LAST"):
        simulated_cells.parse_worker_range(text)


def test_an_extended_study_has_simulated_cells_beside_its_own():
    asked = study({"plan.workers": [1, 2], "plan.transport": ["shared", "gloo"]})
    more = simulated_cells.add_simulated_cells(asked, "2..8", "ethernet_1g")
    simulated = [cell for cell in more.cells() if cell.measure == "simulate"]
    assert [cell.plan["workers"] for cell in simulated] == [2, 4, 8]
    assert all("transport" not in cell.plan and cell.repeats == 1 for cell in simulated)
    assert [cell for cell in more.cells() if cell.measure == "train"] == asked.cells()
    assert parse_study(more.to_toml()) == more
    assert simulated_cells.add_simulated_cells(more, "2..8", "ethernet_1g") == more
    assert find_study(more, workers=1).cells()[-1].plan["workers"] == 8  # the limit is one of real workers


def test_only_analyses_that_show_simulations_can_be_extended():
    with pytest.raises(BadInput, match="analysis compare cannot show simulated plans"):
        simulated_cells.add_simulated_cells(study(analysis="compare"), "2..8")
    with pytest.raises(BadInput, match="without simulate"):
        studies.run(study(), cluster="ethernet_1g")


def test_equal_local_batch_uses_the_measured_compute_time(tmp_path):
    task = {k: v for k, v in TINY.items() if k not in ("batch_size", "epochs")} | {"steps": 4}
    weak = dataclasses.replace(study(task=task, repeats=1), grids=(WEAK,))
    result = studies.run(weak, out=tmp_path, simulate="1..64", cluster="ethernet_1g", predict=False)
    simulated = [r for r in result.rows if r.measure == "simulate"]
    assert [r.workers for r in simulated] == [1, 2, 4, 8, 16, 32, 64]
    assert simulated[0].measurement.step_s.median == pytest.approx(0.010)
    assert all(r.measurement.transport == "simulated" for r in simulated)
    assert "ethernet_1g; a step of one worker, 10.0 ms measured" in simulated[-1].simulated_on
    times = [r.measurement.step_s.median for r in simulated]
    assert min(times) > 0.009  # what is computed; the update of 1 ms is divided
    assert "Simulated: synchronous with 64 workers does" in result.table
    assert "With 2 workers it is 2.08× simulated and 2× measured on shared." in result.table
    assert not any("simulate" in line for line in result.table.splitlines()[:4])
    chart = next(c for c in result.analysis.charts if c.name == "speed-up-simulated")
    assert [s.role for s in chart.series] == ["measured", "simulated", "ideal"]
    assert len(chart.series[1].points) == 7
    laws = [note for note in result.analysis.notes if "law" in note]
    assert laws
    assert all("64" not in note for note in laws)  # no fit has seen what was simulated
    again = studies.run(tmp_path / "study.toml", out=tmp_path, predict=False)
    assert [r.measurement.step_s for r in again.rows] == [r.measurement.step_s for r in result.rows]


def test_smaller_local_batch_is_scaled_by_a_timed_ratio(tmp_path, monkeypatch):
    def cost_here(task, plan, splits):
        return simulated_cells.ComputeCost(0.001 + 0.0001 * task.batch_size, 0.0005, task.batch_size, 650)

    monkeypatch.setattr(simulated_cells.with_gradients, "measure_compute_cost", cost_here)
    strong = study({"task.batch_size": [100], "plan.workers": [1]}, repeats=1)
    result = studies.run(strong, out=tmp_path, simulate="2..4", cluster="ethernet_1g", predict=False)
    compute = [r.measurement.step_parts_s.compute for r in result.rows if r.measure == "simulate"]
    assert compute == pytest.approx([0.009 * 6 / 11, 0.009 * 3.5 / 11])


def test_simulation_requires_a_measured_single_worker(tmp_path):
    result = studies.run(study({"plan.workers": [2]}, repeats=1), out=tmp_path, simulate="4..4", predict=False)
    assert [r.status for r in result.rows] == ["done", "refused"]
    assert "Add plan.workers=1 to the grid" in result.rows[1].reason


def test_nodes_like_this_machine_have_its_cores():
    cluster = simulated_cells.load_cluster("")
    assert cluster.devices_per_node == simulated_cells.cpus.count_usable_cores()
    assert cluster.get_link("between").bandwidth_Bps(1) == pytest.approx(1.25e9 * 0.949)
    assert cluster.count_nodes(1024) == -(-1024 // cluster.devices_per_node)


def test_simulated_row_is_never_a_baseline():
    one, two = (Cell(TINY, {"strategy": "synchronous", "workers": n, "threads": 1}) for n in (1, 2))
    simulated = dataclasses.replace(one, measure="simulate")
    asked = dataclasses.replace(
        study(repeats=1),
        grids=(
            FactorGrid({"plan.strategy": ("synchronous",), "plan.workers": (2,)}),
            FactorGrid({"plan.strategy": ("synchronous",), "plan.workers": (1,)}, measure="simulate", repeats=1),
        ),
    )
    rows = [row(two), dataclasses.replace(row(simulated), measure="simulate")]
    measured, _ = build_result(asked, None, rows).summary
    assert measured.base is None
    assert measured.speed_up is None
