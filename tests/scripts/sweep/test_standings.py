"""A best setting for each data set, the mean ranks, and the paper's table."""

import csv
import dataclasses
import json
import random

import pytest
from markdown_it import MarkdownIt

from manyhands._internal.reports.formatting import choose_column_format
from manyhands._internal.reports.terminal import format_blocks
from manyhands.scripts.sweep.folder import TrialRecord
from manyhands.scripts.sweep.paper_table import store_tables
from manyhands.scripts.sweep.report import SweepReport
from manyhands.scripts.sweep.results import SweepResults, TrialRow
from manyhands.scripts.sweep.settings import SettingsGrid
from manyhands.scripts.sweep.standings import SweepStandings
from manyhands.scripts.sweep.sweep import ScriptSweep
from tests.scripts.sweep.test_ranking import make_sweep

GOAL = {"metrics": ["score"], "objective": "score", "is_maximized": True}


@pytest.fixture
def no_page(monkeypatch):
    monkeypatch.setattr(SweepReport, "render_page", lambda _: "")


def judge(scores):
    """Rank the scores by data set, model and seed. An empty one has failed, and None has not run."""
    sweep = ScriptSweep(id="", words=["a.py"], grid=SettingsGrid([]), mean_over=["seed"], per=["data"], **GOAL)
    rows = []
    for data, models in scores.items():
        for model, own in models.items():
            for seed, score in enumerate(own):
                status = {None: "missing", "": "failed"}.get(score, "done")
                record = TrialRecord(settings={"data": data, "model": model, "seed": str(seed)}, status=status)
                rows.append(TrialRow("", record, {"score": float(score) if status == "done" else None}))
    return SweepStandings(sweep, ["data", "model", "seed"], rows)


@pytest.mark.parametrize(
    ("hard", "ranks"),
    [
        ({"a": [1, 1], "b": [3, 3], "c": [2, 2]}, [2, 1.5, 2.5]),
        ({"a": [2, 2], "b": [1, 3], "c": [0, 0]}, [1.25, 1.75, 3]),
        ({"a": [9, ""], "b": [1, 1], "c": [2, 2]}, [2, 2, 2]),
        ({"a": [9, "nan"], "b": ["", ""], "c": [2, 2]}, [1.75, 2.25, 2]),
        ({"a": [1, ""], "b": [3, ""], "c": [2, ""]}, [2, 1.5, 2.5]),
        ({"a": [5, None], "b": [6, 0], "c": [4, 4]}, [1.5, 2, 2.5]),
        ({"a": [None, None], "b": [1, 1], "c": [2, 2]}, None),
        ({"b": [1, 1], "c": [2, 2]}, None),
        ({"a": [1, None], "b": [None, 2], "c": [3, 3]}, None),
        ({"a": ["", ""], "b": ["", ""], "c": ["", ""]}, None),
    ],
    ids=["plain", "tie", "failed", "diverged", "excused", "paired", "missing", "absent", "disjoint", "no-value"],
)
def test_mean_rank_covers_the_same_data_sets_for_all(hard, ranks):
    standings = judge({"easy": {"a": [99, 99], "b": [98, 98], "c": [97, 97]}, "hard": hard})
    assert [standings.mean_ranks[model,] for model in "abc"] == (ranks or [1, 2, 3])
    assert ("The mean ranks leave out data=hard" in " ".join(standings.conclude())) == (ranks is None)
    assert standings.as_dict()["best"] is None


def test_ranks_never_contradict_the_verdict():
    generator, judged = random.Random(0), 0
    for _ in range(300):
        models = {model: generator.choices([1, 2, 3, 4, 5, "", "nan", None], k=3) for model in "abcd"}
        ranking = judge({"only": models}).contests[0].ranking
        if ranks := ranking.compute_ranks():
            assert sum(ranks.values()) == 1 + 2 + 3 + 4
            if winners := ranking.list_winners():
                judged += 1
                assert ranks[ranking.settings[0]] == (1 + len(winners)) / 2  # it loses to none, and a tie costs a half
    assert judged > 30


@pytest.mark.usefixtures("no_page")
def test_each_data_set_has_its_verdict_and_its_column(tmp_path):
    scores = [90, 91, 80, 81.1, 0.1, 0.2, 0.31, 0.3]
    over = ["data=easy,hard", "model=a,b", "seed=1,2"]
    sweep, folder = make_sweep(tmp_path, over, [f"score {x}" for x in scores], per=["data"], **GOAL)
    document = SweepReport(sweep, folder).write(with_data=True)
    easy, hard, ranks, *_ = format_blocks(document.blocks).splitlines()
    assert easy.startswith("data=easy: Best: model=a, with score 90.5 ± 0.71 over 2 trials. Runner-up: model=b")
    assert hard.startswith("data=hard: Best: model=b")
    assert "cannot tell them apart" in hard
    assert ranks == "Lowest mean rank: model=a, model=b, which are tied, with 1.50 over 2 values of data."
    assert [x["best"]["settings"] for x in document.data["per"]] == [{"model": "a"}, {"model": "b"}]
    assert (tmp_path / "table.md").read_text().splitlines()[:4] == [
        "| model | easy | hard | mean rank |",
        "| :-- | --: | --: | --: |",
        "| a | **90.50 ± 0.71**† | 0.1500 ± 0.0707 | **1.50** |",
        "| b | 80.55 ± 0.78 | **0.3050 ± 0.0071** | **1.50** |",
    ]
    latex = (tmp_path / "table.tex").read_text().splitlines()
    assert r"a & \textbf{90.50 $\pm$ 0.71}$^\dagger$ & 0.1500 $\pm$ 0.0707 & \textbf{1.50} \\" in latex
    assert (tmp_path / "table.csv").read_text().splitlines()[2] == "b,80.55 ± 0.78,0.3050 ± 0.0071 *,1.50 *"

    together = format_blocks(SweepReport(dataclasses.replace(sweep, per=()), folder).write().blocks)
    assert "repeat the command with --per data." in together
    assert (tmp_path / "table.md").read_text().splitlines()[2].startswith("| easy | a | **90.5")
    SweepReport(dataclasses.replace(sweep, per=(), objective=""), folder).write()
    assert not list(tmp_path.glob("table.*"))
    assert "best" not in json.loads((tmp_path / "results.json").read_text())


@pytest.mark.usefixtures("no_page")
def test_values_stay_text_in_each_format(tmp_path):
    values = [r"a|b\|_c_", "50%&$x$#", "=1+1", "<b>*d*`e`~~f~~&amp;", "[g](h)--i^{j}", "-1"]
    outputs = ["score 1", "score -2", "", "score nan", None, "score 0"]
    SweepReport(*make_sweep(tmp_path, [f"my_model={','.join(values)}"], outputs, **GOAL)).write()
    tokens = MarkdownIt().enable(["table", "strikethrough"]).parse((tmp_path / "table.md").read_text())
    cells = [[(x.type, x.content) for x in token.children] for token in tokens if token.type == "inline"]
    assert sorted(cells[2:-1:2]) == sorted([("text", value)] for value in values)
    assert dict(csv.reader((tmp_path / "table.csv").read_text().splitlines())) == dict(
        zip(
            ["my_model", *values[:2], "'=1+1", *values[3:]],
            ["score", "1 *", "−2", "failed", "diverged", "–", "0"],
            strict=True,
        )
    )
    assert {
        r"my\_model & score \\",
        r"a\textbar{}b\textbackslash{}\textbar{}\_c\_ & \textbf{1} \\",
        r"50\%\&\$x\$\# & $-$2 \\",
        r"{[}g{]}(h)-{}-i\textasciicircum{}\{j\} & \textendash{} \\",
    } <= set((tmp_path / "table.tex").read_text().splitlines())


@pytest.mark.usefixtures("no_page")
@pytest.mark.parametrize(("per", "row"), [(["data"], "a.py,2.0 ± 1.4,6.0 ± 1.4"), ([], "a.py,2.0 ± 1.4")])
def test_seeds_alone_give_their_mean_and_no_winner(tmp_path, per, row):
    outputs = [f"score {x}" for x in (1, 3, 5, 7)][: 4 if per else 2]
    sweep, folder = make_sweep(tmp_path, [*["data=x,y"] * bool(per), "seed=1,2"], outputs, per=per, **GOAL)
    SweepReport(sweep, folder).write()
    assert (tmp_path / "table.csv").read_text().splitlines()[1:] == [row]
    assert len(SweepResults(sweep, folder).rows) == len(outputs)


@pytest.mark.parametrize(
    ("values", "texts"),
    [
        ([0.9, 0.85123, 0.00051], ["0.90000", "0.85123", "0.00051"]),
        ([1234.5678, 2000, None], ["1,235", "2,000", "–"]),
        ([3e-10, -0.5, float("nan")], ["3.000e-10", "−5.000e-01", "nan"]),
        ([0, 0], ["0", "0"]),
    ],
)
def test_column_has_one_format(values, texts):
    assert list(map(choose_column_format(values), values)) == texts


def test_tables_that_the_user_has_written_or_edited_stay(tmp_path):
    (tmp_path / "table.csv").write_text("mine")
    assert store_tables(tmp_path, {".csv": "1", ".tex": "1", ".md": "1"}) == ["table-2.csv", "table.tex", "table.md"]
    (tmp_path / "table.tex").write_text("edited")
    assert store_tables(tmp_path, {".csv": "2", ".tex": "2", ".md": "2"}) == ["table-2.csv", "table-2.tex", "table.md"]
    assert (tmp_path / "table-2.csv").read_text() == (tmp_path / "table.md").read_text() == "2"
    store_tables(tmp_path, {})
    assert {x.name: x.read_text() for x in tmp_path.glob("table*")} == {"table.csv": "mine", "table.tex": "edited"}
