"""Tables as they come: odd cells, the advice about them, and what the order of their columns may not change."""

import re
import shlex

import numpy as np
import pyarrow as pa
import pytest
import torch
from pyarrow import parquet

import manyhands as mh
from manyhands.cli import main
from manyhands.errors import BadInput
from tests.api.trained.files import train, write_csv

COUNT = 200
RANDOM = np.random.default_rng(0)
A, B, C = RANDOM.normal(size=(3, COUNT)).round(4).tolist()
LABELS = RANDOM.choice(["no", "yes"], COUNT).tolist()
BRIEF = {"optimizer": "adam", "batch_size": 20, "steps": 2}


def write(path, **columns):
    return write_csv(path, list(columns), zip(*columns.values(), strict=True))


def load(path, options=""):
    return mh.data.load(mh.Task(data=f"file({str(path)!r}{options})").data)


def spoil(cells, row, cell="ask dealer"):
    return [*cells[:row], cell, *cells[row + 1 :]]


@pytest.mark.parametrize(
    ("cells", "features"),
    [
        ([f"{i % 4 + 1}{'ABC'[i % 3]}" for i in range(COUNT)], 12),
        ([("1st", "2nd", "3rd", "4th")[i % 4] for i in range(COUNT)], 4),
        ([f"{i % 39 + 1} year{'s' * (i % 39 > 0)}" for i in range(COUNT)], 1),
    ],
    ids=["seats", "ranks", "years"],
)
def test_endings_that_are_no_other_unit_are_read(tmp_path, cells, features):
    assert load(write(tmp_path / "a.csv", a=A, odd=cells, label=LABELS)).inputs == (1 + features,)


@pytest.mark.parametrize("units", [("m", "ms"), ("K", "M"), ("kg", "g")], ids=str)
def test_other_units_are_still_rejected(tmp_path, units):
    cells = [f"{i + 1}{units[i % 2]}" for i in range(COUNT)]
    with pytest.raises(BadInput, match="size"):
        load(write(tmp_path / "a.csv", a=A, size=cells, label=LABELS))


def test_a_few_ranges_do_not_drop_a_column_of_numbers(tmp_path):
    areas = [f"{1000 + i}-{1200 + i}" if i % 50 == 7 else 1000 + i for i in range(COUNT)]
    table = write(tmp_path / "a.csv", a=A, area=areas, label=LABELS)

    with pytest.raises(BadInput, match="1007-1207"):
        load(table)
    assert load(table, ", version=3").inputs == (1,)


@pytest.mark.parametrize("name", ["a.csv", "it's $5.csv"])
@pytest.mark.parametrize("has_bad_target", [False, True])
def test_one_message_names_all_bad_columns_and_its_advice_works(tmp_path, monkeypatch, capsys, name, has_bad_target):
    monkeypatch.chdir(tmp_path)
    target = spoil(C, 70) if has_bad_target else C
    write(tmp_path / name, mileage=spoil(A, 50), power=spoil(B, 60, "inf"), zip=A, target=target)
    options = ["--steps", "2", "--workers", "1", "--transport", "threads", "--engine", "eager"]

    assert main(["train", "--data", f"file({name!r}, ignore=['zip'])", *options]) == 2
    message = capsys.readouterr().err
    assert all(column in message for column in ("mileage", "power", *["target"] * has_bad_target))
    assert ("categorical=" in message) != has_bad_target

    advice = shlex.split(re.search(r"""--data (["']).*\)\1""", message)[0])
    assert main(["train", *advice, *options]) == 0
    assert "ignore=['zip']" in advice[1]


def test_bad_cells_are_read_as_empty_ones_are(tmp_path):
    bad = load(write(tmp_path / "bad.csv", a=spoil(A, 50), b=B, label=LABELS), ", bad_cells='missing'")
    empty = load(write(tmp_path / "empty.csv", a=spoil(A, 50, ""), b=B, label=LABELS))

    rows = torch.arange(len(empty.train))
    assert [x.tolist() for x in bad.train.rows(rows)] == [x.tolist() for x in empty.train.rows(rows)]


@pytest.mark.parametrize("values", [np.c_[A, B], RANDOM.integers(2, size=(COUNT, 20))], ids=["numbers", "bits"])
def test_the_order_of_the_columns_does_not_change_the_test_set(tmp_path, values):
    columns = {f"x{i}": cells for i, cells in enumerate(values.T.tolist())} | {"label": LABELS}
    first, second = write(tmp_path / "1.csv", **columns), write(tmp_path / "2.csv", **dict(reversed(columns.items())))

    assert list(load(first).test_places) == list(load(second).test_places)
    assert list(load(first, ", version=3").test_places) != list(load(second, ", version=3").test_places)


def test_rows_without_a_target_get_no_note_from_evaluate(tmp_path, capsys):
    a, labels = (["" if i % 5 == 3 else x for i, x in enumerate(cells)] for cells in (A, LABELS))
    table = write(tmp_path / "a.csv", age=a, b=B, label=labels)
    train(tmp_path / "run", data=table, **BRIEF)

    assert main(["evaluate", str(tmp_path / "run"), str(table), "--test-rows"]) == 0
    assert "column age" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("value", "note"), [(0, "column amount: .*zero"), (20, "column amount: all 200 values are 20")]
)
def test_a_column_that_one_value_has_filled_is_named(tmp_path, capsys, value, note):
    amounts = np.exp(3 + np.array(A)).round(2)
    train(tmp_path / "run", data=write(tmp_path / "a.csv", amount=amounts, b=B, label=LABELS), **BRIEF)

    assert main(["apply", str(tmp_path / "run"), str(write(tmp_path / "b.csv", amount=[value] * COUNT, b=C))]) == 0
    assert re.search(note, capsys.readouterr().err)


@pytest.mark.parametrize("form", ["About {}", "OVER {}", "Ca. {}", "USD {}", "{}/month"])
def test_a_few_estimates_do_not_drop_a_column_of_numbers(tmp_path, form):
    incomes = [form.format(50_000 + i) if i % 50 == 7 else 50_000 + 3 * i for i in range(COUNT)]
    table = write(tmp_path / "a.csv", a=A, income=incomes, label=LABELS)

    with pytest.raises(BadInput, match=form.format(50_007)):
        load(table)
    assert load(table, ", bad_cells='missing'").inputs == (3,)
    assert load(table, ", version=4").inputs == (1,)


@pytest.mark.parametrize(("form", "every", "is_named"), [("C{}", 50, True), ("PC {}", 4, False)])
def test_codes_among_numbers_leave_a_column_out(tmp_path, form, every, is_named):
    tickets = [form.format(50_000 + i) if i % every == 3 else 50_000 + i for i in range(COUNT)]
    splits = load(write(tmp_path / "a.csv", a=A, ticket=tickets, label=LABELS))

    assert splits.inputs == (1,)
    assert any("ticket counts as codes because of C50003" in note for note in splits.notes) == is_named


def test_no_class_is_advised_for_the_missing_target_of_a_regression(tmp_path):
    notes = " ".join(load(write(tmp_path / "a.csv", a=A, target=spoil(B, 5, "#N/A"))).notes)

    assert "skipped for lack of a target: line 7" in notes
    assert "categorical" not in notes


@pytest.mark.parametrize("log", ["metadata/1.metadata.json", ".hoodie/hoodie.properties"])
def test_a_table_whose_log_is_not_read_is_rejected(tmp_path, log):
    (tmp_path / log).parent.mkdir()
    (tmp_path / log).touch()
    parquet.write_table(pa.table({"a": A, "label": LABELS}), tmp_path / "part.parquet")

    with pytest.raises(BadInput, match="deleted or replaced would count"):
        load(tmp_path)
    assert load(tmp_path, ", version=4").inputs == (1,)
