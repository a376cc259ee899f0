"""A file means the same to train, evaluate and apply, and notes on new data name what is really different."""

import json

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet

import manyhands as mh
from manyhands.cli import main
from manyhands.errors import BadInput
from manyhands.launch.hosts.job import iter_path_candidates
from manyhands.tasks.data.user_files import decoding
from manyhands.tasks.data.user_files.classes import match_classes
from manyhands.training.logging import progress
from tests.api.trained.files import LABELS, TEXTS, publish, train, write_csv, write_photos
from tests.api.trained.test_encoding import FROZEN, load_further
from tests.api.trained.test_honest_scores import flip_coins, train_and_export, write_table

NOISE = flip_coins(1500, 3)[0].T


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, **columns):
    return write_csv(path, [*columns, "y"], zip(*columns.values(), NOISE[0], strict=False))


def learn(data, **task):
    train("run", data=data, **FROZEN, **task)
    return mh.load("run")


def list_days(first, count, form="%Y-%m-%d", stride=1):
    days = np.datetime64(first) + np.timedelta64(stride, "D") * np.arange(count)
    return [f"{day:{form}}" for day in days.tolist()]


# -- dates -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("form", ["%m/%d/%y", "%d.%m.%y", "%Y%m%d", "%Y%m%d%H%M", "%d-%b-%y"])
@pytest.mark.parametrize(("first", "blank"), [("1945-01-01", "-"), ("1985-01-01", ""), ("1921-01-01", "0")])
def test_a_notation_of_dates_gives_the_same_features(tmp_path, form, first, blank):
    usual, written = (list_days(first, 80, x, 211) for x in ("%Y-%m-%d", form))
    usual[3], written[3] = "", blank
    paths = write(tmp_path / "a.csv", born=usual), write(tmp_path / "b.csv", born=written)
    expected, found = map(mh.data.load, paths)
    assert torch.equal(found.train.inputs, expected.train.inputs)
    assert any(note.startswith(f"column born: {first} to {usual[-1]}") for note in found.notes)
    assert torch.equal(*map(learn(paths[1]).preprocess, paths))


def test_ambiguous_dates_get_a_warning_and_large_numbers_stay_numbers(tmp_path):
    days = list_days("2024-01-01", 12, "%d/%m/%Y") * 5
    splits = mh.data.load(write(tmp_path / "a.csv", day=days, price=20_000_000 + 1013 * np.arange(60)))
    assert (splits.inputs, len(splits.differences)) == ((1,), 1)
    assert "nothing shows whether 01/01/2024 has the day first" in splits.differences[0]


@pytest.mark.parametrize("values", [[*map("{}:00".format, range(8, 18)), "closed", "all day"], ["2001-02", "2002-03"]])
def test_categories_that_resemble_dates_stay_categories(tmp_path, values):
    assert mh.data.load(write(tmp_path / "a.csv", slot=values * 20)).inputs == (len(values),)


def test_a_month_is_no_input_if_only_the_test_set_completes_the_year(tmp_path):
    trained = learn(write(tmp_path / "a.csv", day=list_days("2023-01-01", 365)), split_by_time="day")
    assert [entry["part"] for entry in trained.description["inputs"]] == ["time", "weekday"]


def test_an_older_export_is_fitted_anew_by_its_own_version(tmp_path):
    path = write(tmp_path / "a.csv", date=list_days("2024-01-01", 50, "%Y%m%d"))
    model, _ = train_and_export(tmp_path, f"file({str(path)!r}, version=2)")
    assert load_further(model, path, exported=False).inputs == (1,)


@pytest.mark.wide
def test_blocks_read_dates_and_quotes_as_the_whole_file_does(tmp_path, monkeypatch):
    trained = learn(write(tmp_path / "a.csv", day=list_days("2024-01-01", 99)))
    days = sorted(list_days("2024-03-01", 13, "%m/%d/%Y") * 20)
    days[7] = "soon"
    remarks = {30: '"big" box', 200: '"open'}
    (path := tmp_path / "b.csv").write_text(
        "day,note\n" + "".join(f"{x},{remarks.get(k)}\n" for k, x in enumerate(days))
    )
    whole = trained.predict(path)
    assert (len(whole), [k for k, answer in enumerate(whole) if "error" in answer]) == (260, [30, 200])
    monkeypatch.setattr(decoding, "BLOCK_CHARACTERS", 100)
    monkeypatch.setattr(decoding, "_MAX_QUOTED_LINES", 1)
    assert trained.predict(path) == [pytest.approx(answer, abs=1e-6) for answer in whole]
    with pytest.raises(BadInput, match="begins in line 32"):
        trained.predict(path, on_error="raise")


@pytest.mark.parametrize("count", [90, 900])
def test_further_training_tells_later_dates_apart(tmp_path, count):
    model, _ = train_and_export(tmp_path, write(tmp_path / "a.csv", day=list_days("2024-01-01", 30)))
    trend = load_further(model, write(tmp_path / "b.csv", day=list_days("2024-01-01", count))).train.inputs[:, 0]
    assert (trend.diff() > 0).all()
    assert trend.abs().max() < 20


# -- layouts -----------------------------------------------------------------------------------------------------------


@pytest.mark.wide
@pytest.mark.parametrize("header", ["label\treview\n", ""])
def test_a_table_in_a_text_file_stays_a_table(tmp_path, header):
    (path := tmp_path / "a.txt").write_text(header + "".join(map("{}\t{}\n".format, LABELS, TEXTS)))
    (lines := tmp_path / "b.txt").write_text("\n".join(TEXTS))
    trained = learn(path, model=publish(tmp_path / "base", "bert"), target_column=1)
    assert trained.predict(path) == trained.predict(lines) == trained.predict(TEXTS)


@pytest.mark.wide
def test_a_workbook_keeps_its_sheet_and_merged_cells():
    book = pytest.importorskip("openpyxl").Workbook()
    for sheet, count in (book.active, 10), (book.create_sheet("new"), 40):
        for row in [("shop", "x", "y"), *(("ab"[k >= 5], *NOISE[:2, k]) for k in range(count))]:
            sheet.append(row)
        sheet.merge_cells("A2:A6")
        sheet["B99"].number_format = "0.00"
    book.save("a.xlsx")
    trained = learn("file('a.xlsx', sheet=2)", test_data="file('a.xlsx', sheet=1)")
    assert (trained.description["test_samples"], trained.evaluate("a.xlsx")["samples"]) == (10, 40)
    assert [answer["shop"] for answer in trained.predict("a.xlsx", copy="shop")] == ["a"] * 5 + ["b"] * 35


def test_hosts_get_a_test_file_that_has_options(tmp_path):
    spec = mh.Task(data="a.xlsx", test_data="file('b.xlsx', sheet='test')").data
    assert str(tmp_path / "b.xlsx") in iter_path_candidates(spec)


def test_a_delta_table_has_its_current_rows(tmp_path):
    (log := tmp_path / "sales/_delta_log").mkdir(parents=True)
    for k, count in enumerate((10, 20, 40)):
        parquet.write_table(pa.table({"x": NOISE[k, :count], "y": NOISE[0, :count]}), log.parent / f"a {k}.parquet")
    files = [{"path": f"a%20{k}.parquet"} for k in range(3)]
    (log / f"{8:020}.json").write_text("\n".join(map(json.dumps, [{"add": files[2]}, {"remove": files[1]}])))
    with pytest.raises(BadInput, match="lacks version 0"):
        mh.data.load(log.parent)
    parquet.write_table(pa.table({"add": [*files[:2], None]}), log / f"{7:020}.checkpoint.parquet")
    trained = learn(log.parent)
    assert len(trained.predict(log.parent)) == trained.evaluate(log.parent)["samples"] == 50


def test_a_column_with_a_number_as_its_name_is_not_taken_by_position(tmp_path):
    trained = learn(write(tmp_path / "a.csv", **{str(k): NOISE[k, :50] for k in range(3)}))
    for read in trained.predict, trained.evaluate:
        with pytest.raises(BadInput, match="no columns named '1'"):
            read(write(tmp_path / "b.csv", **{str(k): NOISE[k, :50] for k in (0, 2)}))


@pytest.mark.parametrize(
    ("known", "found", "numbers"),
    [("1A,2A", "1a,2B", [0, 2]), ("1,2", "1,2B", [0, 2]), ("4,5", "5 stars,4 stars", [1, 0]), ("007,8", "7.0", [0])],
)
def test_a_class_keeps_its_letter(known, found, numbers):
    assert match_classes(known.split(","), found.split(",")).numbers.tolist() == numbers


def test_an_export_says_which_columns_have_changed(tmp_path):
    u, v = NOISE[1:, :50]
    model, _ = train_and_export(tmp_path, path := write(tmp_path / "a.csv", u=u, v=v))
    renamed = load_further(model, write(tmp_path / "b.csv", u=u, width=v))
    assert torch.equal(renamed.train.inputs, mh.data.load(path).train.inputs)
    assert renamed.differences == ("it lacks the column v, so width, which stands in its place, is read",)
    with pytest.raises(BadInput, match=r"no columns named 'v'.*exported=False"):
        load_further(model, write(path, width=v, u=u))
    assert "v in place of u" in load_further(model, write(path, v=v, u=u), exported=False).differences[0]
    with pytest.raises(BadInput, match="without v"):
        train(None, model=model, data=f"file({str(write(path, u=u))!r}, exported=False)", **FROZEN)


def test_a_class_may_be_named_test(tmp_path):
    (write_photos(tmp_path / "photos", 3) / "red").rename(tmp_path / "photos/test")
    splits = mh.data.load(tmp_path / "photos")
    assert splits.class_names == ("blue", "green", "test")
    assert "test is read as a class" in splits.differences[0]


# -- notes on new data -------------------------------------------------------------------------------------------------


@pytest.mark.wide
def test_another_unit_is_noticed_and_another_season_is_not(tmp_path):
    days = list_days("2020-01-01", 1500)
    columns = {"day": days, "celsius": 12 - 14 * np.cos(np.arange(1500) / 58.13) + 2 * NOISE[1]}
    columns["seconds"] = np.exp(5 + 1.1 * NOISE[2].clip(-3, 3))
    trained = learn(write(tmp_path / "a.csv", **{name: x[:1096] for name, x in columns.items()}))
    for start in range(1096, 1460, 31):
        assert trained.predict({name: x[start : start + 31] for name, x in columns.items()}, strict=True)
    changes = [("seconds", columns["seconds"] / 60), ("seconds", columns["seconds"] / 2.2)]
    for name, values in *changes, ("celsius", columns["celsius"] * 1.8 + 32), ("day", ["1970-01-01"] * 1500):
        with pytest.raises(BadInput, match=f"column {name}"):
            trained.predict(columns | {name: values}, strict=True)


@pytest.mark.wide
def test_a_gap_is_unusual_only_outside_the_training_file(tmp_path):
    trained = learn(write(tmp_path / "a.csv", u=[""] * 40 + NOISE[1, 40:].tolist(), v=NOISE[2]))
    assert trained.predict({"u": [None] * 40, "v": NOISE[2, :40]}, strict=True)
    with pytest.raises(BadInput, match="40 of 40 are missing"):
        trained.predict({"u": [None] * 40, "v": NOISE[2, 40:80]}, strict=True)


@pytest.mark.wide
def test_apply_and_evaluate_show_progress(tmp_path, monkeypatch, capsys):
    trained = learn(write_table(tmp_path / "a.csv", *flip_coins(50)))
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0)
    for command, shown in ("apply", "\n50 samples  "), ("evaluate", "\n50/50 samples  "):
        for options in [], ["--no-progress"]:
            assert main([command, "run", "a.csv", *options]) == 0
            assert (shown in "\n" + capsys.readouterr().err) == (not options)
    assert "confusion" not in trained.evaluate("a.csv", confusion=False)
    assert list(map(progress.format_rate, (0.034, 2.51, 1234.5))) == ["0.034", "2.5", "1,234"]
