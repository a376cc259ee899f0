"""Dates, codes, workbooks, and the types and folders of Parquet give the samples that their file means."""

import datetime
import json

import numpy as np
import pyarrow as pa
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from pyarrow import parquet

from manyhands.errors import BadInput
from manyhands.tasks.data import load
from manyhands.tasks.data.user_files import columns, dates
from manyhands.tasks.data.user_files.raw_table import TextColumn
from tests.api.trained.files import write_jsonl
from tests.tasks.data.test_table_files import CLEAN, HEADER, ROWS, assert_same_samples, encode, format_table, read

__all__ = ["encode", "read"]

TYPED_ROWS = [[city, float(income), int(age), label] for city, income, age, label in ROWS]
FORMATS = {
    "%Y-%m-%dT%H:%M:%S+01:00": None,
    "%Y/%m/%d %H:%M:%S.000": None,
    "%d.%m.%Y %H:%M:%S": None,
    "%d %b %Y %H:%M:%S": None,
    "%B %d, %Y %I:%M:%S %p": None,
    "%d/%m/%y %H:%M:%S": True,
    "%m/%d/%Y %I:%M:%S %p": False,
}


@given(st.datetimes(datetime.datetime(1969, 1, 1), datetime.datetime(2068, 1, 1)), st.sampled_from(list(FORMATS)))
def test_a_time_is_read_as_python_wrote_it(moment, form):
    moment = moment.replace(microsecond=0)
    times = dates.read_times(TextColumn.from_texts([moment.strftime(form), "NA", "2023-02-29", "soon"]), FORMATS[form])
    assert times.seconds[0] == (moment - datetime.datetime(1970, 1, 1)).total_seconds()
    assert times.is_invalid.tolist() == [False, False, True, True]
    parts = [dates.compute_part(times.seconds, part)[0] for part in ("month", "weekday", "hour")]
    assert parts == [moment.month, moment.isoweekday(), moment.hour]


def test_dates_become_features_and_keep_their_order(read, encode):
    moments = [datetime.datetime(2023, 1, 1) + datetime.timedelta(hours=31 * i) for i in range(400)]
    american, iso = (
        read(format_table([[f"{x:{form}}", i % 2] for i, x in enumerate(moments)], ["when", "y"]))
        for form in ("%m/%d/%Y %H:%M", "%Y-%m-%d %H:%M")
    )
    assert_same_samples(american, iso)
    assert american.inputs == (1 + 12 + 7 + 24,)
    assert torch.equal(encode(american, "when\n03/04/2023 5:00\n"), encode(iso, "when\n2023-03-04 05:00\n"))
    assert encode(iso, "when\n2030-01-01\n")[0, 0] == iso.train.inputs[:, 0].max()
    for splits, cell in (iso, "03/04/2023"), (american, "25/04/2023"):
        with pytest.raises(BadInput, match=f"line 2 has '{cell}'.*order of day and month"):
            encode(splits, f"when\n{cell}\n")


@pytest.mark.parametrize(
    ("name", "classes", "options"),
    [
        ("y", ("007", "01", "7"), {}),
        ("y", ("AS", "EU", "NA"), {}),
        ("y", ("high", "low", "n/a"), {"categorical": "y"}),
        ("y", ("1 %", "5 %"), {}),
        ("shop_id", tuple(map(str, range(100, 130))), {"target_column": "shop_id"}),
    ],
)
def test_classes_come_back_as_they_are_written(read, name, classes, options):
    assert (
        read(format_table([[i % 7, y] for i, y in enumerate(classes * 4)], ["x", name]), **options).class_names
        == classes
    )


@pytest.mark.e2e("openpyxl")
def test_a_workbook_and_json_lines_equal_the_csv_file(read, tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    sheet = book.create_sheet("Customers")
    for row in (["Export of May"], [], HEADER, *TYPED_ROWS):
        sheet.append(row)
    book.save(tmp_path / "a.xlsx")
    assert_same_samples(load(tmp_path / "a.xlsx"), read(CLEAN))
    with pytest.raises(BadInput, match=r"no sheet 'Sales' with values.*Sheet, Customers"):
        load(f"file({str(tmp_path / 'a.xlsx')!r}, sheet='Sales')")
    with pytest.raises(BadInput, match="not a valid Excel workbook"):
        read(CLEAN, "b.xlsx")
    path = write_jsonl(tmp_path / "a.jsonl", [dict(zip(HEADER, row, strict=True)) for row in TYPED_ROWS])
    assert_same_samples(load(f"file({str(path)!r}, target_column='label')"), read(CLEAN))


def test_na_is_a_missing_target_among_longer_words(read):
    splits = read(format_table([[i % 7, y] for i, y in enumerate(["POS", "NEG", "NA"] * 4)], ["x", "y"]))
    assert splits.class_names == ("NEG", "POS")


def test_a_folder_of_parquet_files_is_one_table(read, tmp_path):
    rows = sorted(TYPED_ROWS, key=lambda row: row[3])
    table = pa.table(list(map(list, zip(*rows, strict=True))), HEADER)
    parquet.write_to_dataset(table, folder := tmp_path / "data.parquet", partition_cols=["label"])
    (folder / "_SUCCESS").touch()
    assert_same_samples(load(folder), read(format_table(rows)))
    parquet.write_table(table.drop_columns("age"), folder / "other.parquet")
    with pytest.raises(BadInput, match=r"only one of .* has the column age"):
        load(folder)


def test_the_types_of_parquet_are_kept(tmp_path):
    def write(unit, factor):
        columns = {
            "wait": pa.array(np.arange(20) * factor, pa.duration(unit)),
            "zone": [10, 20] * 10,
            "label": [1, 1, 0, 0] * 5,
        }
        metadata = {
            "huggingface": {"info": {"features": {"label": {"names": ["pos", "neg"], "_type": "ClassLabel"}}}},
            "pandas": {"columns": [{"field_name": "zone", "pandas_type": "categorical"}]},
        }
        columns["wait"] = columns["wait"].take(np.arange(20) * 7 % 20)
        parquet.write_table(
            pa.table(columns, metadata={k: json.dumps(x) for k, x in metadata.items()}), tmp_path / "a.pq"
        )
        return load(tmp_path / "a.pq")

    splits = write("s", 1)
    assert_same_samples(splits, write("ns", 10**9))
    assert (splits.class_names, splits.description["inputs"][1]["categories"]) == (("neg", "pos"), ["10", "20"])


def write_moments(read, moments, **options):
    return read(format_table([[x.isoformat(), i % 2] for i, x in enumerate(moments)], ["when", "y"]), **options)


def list_moments(*hours):
    """Return ascending moments, which are written in these zones in turn."""
    first, zones = datetime.datetime(2023, 1, 1, tzinfo=datetime.UTC), [datetime.timedelta(hours=x) for x in hours]
    return [
        (first + datetime.timedelta(hours=i)).astimezone(datetime.timezone(zones[i % len(zones)])) for i in range(400)
    ]


@pytest.mark.parametrize(("hours", "local"), [(0, "05T22:30"), (1, "05T23:30"), (5.5, "06T04:00"), (-8, "05T14:30")])
def test_a_moment_has_the_same_features_in_each_notation(read, encode, hours, local):
    splits = write_moments(read, list_moments(hours))
    forms = ("2023-01-05T22:30:00Z", "20230105T223000Z", "2023-01-06 07:30+0900", "2023-01-05 19:00:00 -03:30")
    found = encode(splits, "\n".join(["when", *forms, ""]))
    assert torch.equal(found, encode(splits, f"when\n2023-01-{local}\n").expand_as(found))


def test_the_hour_is_local_also_in_another_season(read, encode):
    splits = write_moments(read, list_moments(2, -5))
    cells = ("08:00+02:00", "08:00-05:00", "08:00+01:00")
    found = encode(splits, "when\n" + "".join(f"2023-01-05 {cell}\n" for cell in cells))
    assert (found[:, 1:] == found[0, 1:]).all()
    hours = (found[:, 0] - found[0, 0]) * splits.description["inputs"][0]["std"] * 24
    assert hours.tolist() == pytest.approx([0, 7, 1], abs=1e-3)


def test_a_split_by_time_tests_on_the_latest_moments(read):
    moments = list_moments(12, -11)
    assert write_moments(read, moments, split_by_time="when").test_places.tolist() == list(range(320, 400))
    earlier = write_moments(read, moments, split_by_time="when", version=4)
    naive = write_moments(read, [x.replace(tzinfo=None) for x in moments], split_by_time="when")
    assert_same_samples(earlier, naive)
    assert earlier.description["inputs"] == naive.description["inputs"]


def test_each_category_with_enough_rows_has_a_feature(read, encode, monkeypatch):
    shops = [f"shop {k}" for k in range(150) for _ in range(30 if k < 140 else 3)]
    table = format_table([[shop, i, i % 2] for i, shop in enumerate(shops, 7)], ["shop", "x", "y"])
    splits = read(table, test_fraction=0)
    found = encode(splits, "shop,x\n" + "".join(f"shop {k},1\n" for k in range(150)))[:, :-1]
    assert (found[:140] @ found[:140].T).equal(torch.eye(140))
    assert not found[140:].any()
    assert "column shop: its 10 rarest categories, in 0.7% of the rows, count as missing" in splits.notes
    earlier = read(table, test_fraction=0, version=4).description["inputs"][0]
    assert earlier["categories"] == sorted(f"shop {k}" for k in range(100))
    monkeypatch.setattr(columns, "_MAX_FURTHER_CELLS", 5 * len(shops))
    assert read(table, test_fraction=0).inputs == (105 + 1,)
