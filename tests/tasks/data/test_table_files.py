"""Tables as people save them give the samples of a clean file, or a message that names the cause."""

import csv
import dataclasses
import io
import re
import unicodedata

import pyarrow as pa
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from manyhands.errors import BadInput
from manyhands.tasks.data import encode_rows, load
from manyhands.tasks.data.user_files.cells import parse_number
from manyhands.tasks.data.user_files.delimited import split_cells
from manyhands.tasks.data.user_files.numbers import read_plain_numbers
from manyhands.tasks.data.user_files.raw_table import TextColumn
from manyhands.tasks.data.user_files.reader import check_same_file, write_description

HEADER = ["city", "net_income", "age", "label"]
ROWS = [
    [("Köln", "Paris", "New York")[i % 3], f"{(i - 3) * 1250.25:.2f}", str(20 + i * 7 % 11), ("no", "yes")[i % 2]]
    for i in range(20)
]


def format_table(rows=ROWS, header=HEADER, separator=",", **dialect):
    text = io.StringIO()
    csv.writer(text, delimiter=separator, lineterminator="\n", **dialect).writerows([header, *rows] if header else rows)
    return text.getvalue()


def respell_incomes(spell, separator=","):
    return format_table([[city, spell(float(x)), *rest] for city, x, *rest in ROWS], separator=separator)


CLEAN = format_table()
LINES = CLEAN.splitlines(keepends=True)
SUMS = f"{sum(float(row[1]) for row in ROWS)},{sum(int(row[2]) for row in ROWS)}"


@pytest.fixture
def read(tmp_path):
    def read(content, name="table.csv", **options):
        (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return load(f"file({str(tmp_path / name)!r}, {', '.join(f'{k}={v!r}' for k, v in options.items())})")

    return read


def assert_same_samples(first, second):
    for a, b in ((first.train, second.train), (first.test, second.test)):
        assert torch.equal(a.inputs, b.inputs)
        assert torch.equal(a.target, b.target)


SAME = {
    "semicolons": format_table(separator=";"),
    "tabs": format_table(separator="\t"),
    "bars": format_table(separator="|"),
    "all quoted": format_table(quoting=csv.QUOTE_ALL),
    "spaces around quotes": format_table(quoting=csv.QUOTE_ALL).replace(",", " , "),
    "decimal commas": respell_incomes(lambda x: str(x).replace(".", ","), ";"),
    "quoted decimal commas": respell_incomes(lambda x: str(x).replace(".", ",")),
    "thousands commas": respell_incomes(lambda x: f"{x:,}"),
    "thousands points": respell_incomes(lambda x: f"{x:,}".translate(str.maketrans(",.", ".,")), ";"),
    "thousands spaces": respell_incomes(lambda x: f"{x:,}".translate(str.maketrans(",.", "\xa0,")), ";"),
    "accountant's negatives": respell_incomes(lambda x: f"(${-x:,})" if x < 0 else f"${x:,}"),
    "typographic minus": CLEAN.replace("-", "−"),
    "units": respell_incomes(lambda x: f"{x} kg"),
    "exponents": respell_incomes(lambda x: f"{x:.8e}"),
    "byte-order mark": CLEAN.encode("utf-8-sig"),
    "UTF-16": format_table(separator="\t").encode("utf-16"),
    "UTF-16 without a mark": CLEAN.encode("utf-16-be"),
    "cp1252": CLEAN.encode("cp1252"),
    "one accent decomposed": CLEAN.replace("ö", unicodedata.normalize("NFD", "ö"), 1),
    "Windows line ends": CLEAN.replace("\n", "\r\n"),
    "old Mac line ends": CLEAN.replace("\n", "\r"),
    "title": "Customers 2024,,,\n,,,\n" + CLEAN,
    "title with a comma": "Customers, by city\n" + format_table(separator=";"),
    "export details": "# Exported: May 1, 2024\nSource,CRM\n" + CLEAN,
    "group names": "Details,Values,,\n" + CLEAN,
    "Excel's separator line": "sep=;\n" + format_table(separator=";"),
    "empty rows": "\n" + "".join(LINES[:5]) + "\n  \n,,,\n" + "".join(LINES[5:]) + ",,,\n\n",
    "totals": f"{CLEAN}Total,{SUMS},\n",
    "totals with a target": f"{CLEAN}Total,{SUMS},20\n",
    "totals in an unknown language": f"{CLEAN}Yhteensä,{SUMS},kaikki\n",
    "totals first": "".join([LINES[0], f"Total,{SUMS},20\n", *LINES[1:]]),
    "footnote": CLEAN + "Source: our own survey\n",
    "repeated header": "".join([*LINES[:9], LINES[0], *LINES[9:]]),
    "letter case": format_table(header=["CITY", "Net Income", "Age", "Label"]).replace("Paris", "PARIS", 2),
    "one label in capitals": CLEAN.replace("yes", "Yes.", 1),
    "stray spaces": CLEAN.replace(",", " , ").replace("New York", "New\xa0York", 1),
    "trailing separator": CLEAN.replace("\n", ",\n"),
    "index column": format_table([[i, *row] for i, row in enumerate(ROWS)], ["", *HEADER]),
    "R's row names": format_table([[i, *row] for i, row in enumerate(ROWS, 5)], quoting=csv.QUOTE_ALL),
    "a repeated name": CLEAN.replace("age", "city"),
    "row numbers": format_table([[i + 1, *row] for i, row in enumerate(ROWS)], ["Lfd", *HEADER]),
    "id column": format_table([[i * 37 % 101, *row] for i, row in enumerate(ROWS)], ["CustomerId", *HEADER]),
    "id of letters": format_table([[f"A-{i}", *row] for i, row in enumerate(ROWS)], ["code", *HEADER]),
    "dates": format_table([[*row, f"0{i % 2 + 1}/02/2024"] for i, row in enumerate(ROWS)], [*HEADER, "day"]),
    "dates as day numbers": format_table([[*row, 45000 + i % 2] for i, row in enumerate(ROWS)], [*HEADER, "Date"]),
    "constant and empty columns": format_table([[*row, "checked", ""] for row in ROWS], [*HEADER, "a", "b"]),
    "row without a target": CLEAN + "Rome,1.5,30,\n",
}


@pytest.mark.parametrize("form", SAME)
def test_a_table_as_people_save_it_equals_the_clean_one(read, form):
    splits = read(SAME[form])
    assert_same_samples(splits, read(CLEAN))
    assert splits.class_names == ("no", "yes")
    assert splits.description["inputs"][0]["categories"] == ["köln", "new york", "paris"]


@pytest.mark.parametrize("separator", ",;")
def test_a_table_without_a_header_has_numbered_columns(read, separator):
    text = format_table(header=None, separator=separator)
    text = text.replace(".", ",") if separator == ";" else text
    assert_same_samples(read(text, target_column="4"), read(CLEAN))
    with pytest.raises(BadInput, match=r"--target-column.*no header.*from 1 to 4"):
        read(text)


def test_numbers_as_column_names_are_not_data(read):
    assert_same_samples(read(format_table(header=["0", "1", "2", "3"]), target_column="3"), read(CLEAN))
    years = read("2019,2020\n" + "".join(f"{i}.5,{i * i}.5\n" for i in range(10)), target_column="2020")
    assert len(years.train) + len(years.test) == 10
    named = read("land,2019,2020\n" + "".join(f"L{i},{i}.5,{i * i}.5\n" for i in range(10)), target_column="3")
    assert named.description["target"]["name"] == "2020"


@pytest.mark.parametrize(
    ("content", "options", "message"),
    [
        (CLEAN.replace("label", "bought"), {}, "--target-column.*city, net_income, age, bought"),
        (CLEAN, {"target_column": "price"}, "no columns named 'price'"),
        (CLEAN.replace("-1250.25", "about 5"), {}, "line 4 has 'about 5' in column net_income"),
        (CLEAN.replace("-1250.25", "5 kg"), {}, "line 4 has '5 kg'.*no unit"),
        (CLEAN.replace("-1250.25", "inf"), {}, "line 4 has 'inf'.*infinite"),
        (CLEAN.replace("-1250.25", '"1250,25"'), {}, "line 4 .*decimal mark is another"),
        (CLEAN.replace("-1250.25", "-1250,25"), {}, "line 4 has 5 cells, but line 1 has 4"),
        (CLEAN + "Paris,12", {}, "line 22 has 2 cells"),
        (CLEAN.replace("yes", '"yes', 1), {}, "begins in line 3.*quote"),
        ("a;label\n1.234;0\n12;1\n", {}, "line 2 has '1.234'.*decimal mark or a thousands separator"),
        ('a,label\n"1,234",0\n12,1\n', {}, "line 2 has '1,234'.*decimal mark or a thousands separator"),
        ("a\tlabel\n1.234\t0\n999\t1\n", {}, "line 2 has '1.234'.*decimal mark or a thousands separator"),
        (CLEAN.replace("age", "label"), {}, "several columns are named label"),
        (CLEAN.replace("yes", "no"), {}, "only the value no"),
        (CLEAN, {"objective": "regression"}, "a regression needs numbers"),
        (CLEAN, {"test_fraction": 1}, "test_fraction=1; it must be"),
        (CLEAN, {"encoding": "hex"}, "encoding='hex'"),
        (CLEAN, {"size": 8}, "size does not apply to table"),
        (CLEAN, {"target": "age"}, "target_column"),
        (CLEAN.encode().replace(b"Paris", b"Par\xefs", 1), {}, "line 3 has the byte 0xef"),
        ("text,label\n" + "".join(f"review {i} is good,{i % 2}\n" for i in range(9)), {}, "model with a tokenizer"),
        (LINES[0], {}, "no rows of data"),
        ("a b label\n1 2 0\n", {}, "only one column"),
        (b"", {}, "it is empty"),
        (b"PK\x03\x04", {}, "Excel workbook"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) and "\n" not in value else "",
)
def test_an_unclear_table_is_rejected_with_the_cause(read, content, options, message):
    with pytest.raises(BadInput, match=message):
        read(content, **options)


@pytest.mark.parametrize(
    ("other", "options", "mean"), [("1,5", {}, 1500), ("1.5", {}, 1.5), ("1", {"decimal": ","}, 1500)]
)
def test_an_ambiguous_number_follows_the_other_columns_or_the_option(read, other, options, mean):
    splits = read(f"a;b;label\n1.000;{other};0\n2.000;3;1\n", **options)
    assert splits.description["inputs"][0]["mean"] == mean


@pytest.mark.parametrize("cell", ["1.2.3", "1,23,4.5", "2024-01-02", "18-25", "12:30", "A1", "1 2", "-", "."])
def test_what_only_resembles_a_number_is_none(cell):
    assert parse_number(cell) is None


@pytest.mark.parametrize("words", [("Köln", "São Paulo"), ("año", "niño"), ("20°C", "µm"), ("forêt", "élève")])
def test_a_few_western_letters_in_cp1252_are_read_as_such(read, words):
    """charset-normalizer alone takes these for Central European, Korean or Baltic text."""
    text = format_table([[i % 7, words[i % 2]] for i in range(40)], ["x", "label"])
    assert read(text.encode("cp1252")).class_names == words


def test_another_script_in_a_legacy_encoding_is_detected(read):
    words = ["очень хороший товар", "плохое качество работы"]
    text = format_table([[i % 7, words[i % 2]] for i in range(40)], ["количество", "label"])
    assert read(text.encode("cp1251")).class_names == tuple(words)


def test_a_quote_in_an_unquoted_tsv_does_not_join_rows(read):
    splits = read('kind\tlabel\n"big\t0\nsmall"\t1\n"big\t0\nsmall"\t1\n', "table.tsv")
    assert len(splits.train) == 4


def test_statistics_come_from_the_training_rows_alone(read):
    values = [float(i * i) for i in range(30)]
    splits = read(format_table([[x, f"c{i}", 3 * x + 0.5] for i, x in enumerate(values)], list("xcy")), categorical="c")
    (x, c), y = splits.description["inputs"], splits.description["target"]
    train = torch.tensor([values[int(name[1:])] for name in c["categories"]], dtype=torch.float64)
    assert (len(train), len(splits.test), splits.inputs, splits.classes) == (23, 7, (24,), 1)
    assert (x["mean"], x["std"]) == pytest.approx((train.mean().item(), train.std(correction=0).item()))
    assert y["mean"] == pytest.approx(3 * train.mean().item() + 0.5)
    assert not splits.test.inputs[:, 1:].any()  # their categories are new
    torch.testing.assert_close(splits.test.target, splits.test.inputs[:, :1])


@pytest.mark.parametrize("missing", ["", "NA", "n/a", "NaN", "?", "-", "#DIV/0!"])
def test_a_missing_number_becomes_the_mean_and_is_marked(read, missing):
    splits = read(f"a,b,label\n1,u,0\n{missing},v,1\n3,,0\n", test_fraction=0)
    assert splits.train.inputs.tolist() == [[-1, 0, 1, 0], [0, 1, 0, 1], [1, 0, 0, 0]]
    assert "missing values: a (1), b (1)" in splits.notes


@pytest.mark.parametrize(
    ("targets", "options", "classes"),
    [
        ([-1, 1] * 6, {}, ("-1", "1")),
        (["10", "2.0", "2"] * 4, {}, ("2", "10")),
        ([1, 2, 3] * 4, {"objective": "regression"}, None),
        (range(100, 112), {}, None),
        ([0.5, 1.5] * 6, {}, None),
        ([0.5, 1.5] * 6, {"objective": "classification"}, ("0.5", "1.5")),
        ("aAbBcCdDeEfF", {}, tuple("ABCDEFabcdef")),
    ],
)
def test_the_target_decides_between_classes_and_regression(read, targets, options, classes):
    splits = read(format_table([[i % 5, y] for i, y in enumerate(targets)], ["x", "y"]), **options)
    assert splits.class_names == classes
    assert splits.loss == (None if classes else "torch.nn:MSELoss")


def test_version_1_splits_every_class_in_proportion(read):
    splits = read(format_table([[i % 7, y] for i, y in enumerate("a" * 40 + "b" * 10 + "c")], ["x", "y"]), version=1)
    assert splits.train.target.bincount().tolist() == [32, 8, 1]
    assert splits.test.target.bincount().tolist() == [8, 2]


def test_copies_of_a_row_fall_on_both_sides_and_every_class_is_trained(read):
    rows = [[i % 2, "ab"[i // 2 % 2]] for i in range(8000)] + [[0, f"rare {k}"] for k in range(15)]
    splits = read(format_table(rows, ["x", "y"]))
    assert splits.train.target.bincount()[2:].tolist() == [1] * 15
    groups = (2 * splits.test.target + splits.test.inputs[:, 0].gt(0)).bincount()
    assert groups.tolist() == pytest.approx([400] * 4, abs=3 * (2000 * 0.2 * 0.8) ** 0.5)


def test_a_row_keeps_its_side_when_others_come_go_or_move(read):
    rows = [[i * 37 % 101, f"{i / 7:.2f}", "nsw"[i % 3], "ab"[i % 2]] for i in range(300)]

    def find_tested(part):
        return {tuple(part[k]) for k in read(format_table(part, list("abcy"))).test_places.tolist()}

    tested = find_tested(rows)
    for part in (rows[:100], rows[::-1], rows[5::7]):
        assert find_tested(part) == tested & set(map(tuple, part))


def test_parquet_equals_csv(read, tmp_path):
    pyarrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    city, income, age, label = zip(*ROWS, strict=True)
    columns = [pyarrow.array(city).dictionary_encode(), [*map(float, income)], [None, *map(int, age[1:])], label]
    table = pyarrow.table([*columns, [[1]] * 20, range(20)], [*HEADER, "tags", "__index_level_0__"])
    parquet.write_table(table, tmp_path / "table.parquet")
    splits = load(tmp_path / "table.parquet")
    assert_same_samples(splits, read(CLEAN.replace(",20,", ",,", 1)))
    assert re.match(r"left out: tags \(its type is list", splits.notes[0])
    with pytest.raises(BadInput, match="not a valid Parquet file"):
        read(CLEAN, "other.parquet")


@pytest.fixture
def encode(tmp_path):
    def encode(splits, content):
        write_description(tmp_path, splits)
        (tmp_path / "new.csv").write_bytes(content.encode() if isinstance(content, str) else content)
        return encode_rows(tmp_path / "new.csv", run=tmp_path)

    return encode


@pytest.mark.parametrize(
    ("rows", "a"),
    [("a\tb\n1.000\t3\n", 1000), ("a\tb\n1,000\t3\n", 1), ("a\tb\n1.000\t2.5\n", 1), ("a,b\n1.000,3\n", 1)],
)
def test_new_rows_keep_the_decimal_mark_unless_they_are_written_otherwise(read, encode, rows, a):
    splits = read("a\tb\tlabel\n1.000\t1,5\t0\n2.000\t3\t1\n")
    assert encode(splits, rows)[0, 0] == (a - 1500) / 500


def test_new_rows_keep_the_decimal_mark_of_each_column(read, encode):
    splits = read("a\tb\tlabel\n1.000\t1.5\t0\n2.000,0\t2.5\t1\n")
    assert encode(splits, "a\tb\n1.000\t2.5\n").tolist() == [[-1, 1]]


@pytest.mark.parametrize("encoding", ["cp1250", "utf-8", "utf-16"])
def test_new_rows_keep_the_encoding_unless_they_are_unicode(read, encode, encoding):
    splits = read("city,label\nPlzeň,0\nBrno,1\n".encode("cp1250"), encoding="cp1250")
    assert encode(splits, "city,note\nPlzeň,x\n".encode(encoding)).tolist() == [[0, 1]]


def test_new_rows_keep_a_guessed_encoding(read, encode):
    rows = [[("Москва", "Новосибирск", "Ош")[i % 3], "Хорошая погода сегодня", i % 2] for i in range(30)]
    splits = read(format_table(rows, ["city", "note", "label"]).encode("cp1251"))
    assert encode(splits, "city,note\nОш,x\n".encode("cp1251")).tolist() == [[0, 0, 1]]


def test_run_without_a_stored_notation_resumes_and_encodes(read, encode, tmp_path):
    splits = read("city,label\nPlzeň,0\nBrno,1\n".encode("cp1250"), encoding="cp1250")
    older = dataclasses.replace(splits, description={k: v for k, v in splits.description.items() if k != "notation"})
    assert encode(older, "city,note\nPlzeň,x\n".encode("cp1250")).tolist() == [[0, 1]]
    check_same_file(tmp_path, splits)


GENES = format_table(
    [[("AA", "AA", "Aa", "aa")[i % 4], i % 7, ("Bb", "bb", "cc")[i % 3]] for i in range(24)], ["gene", "x", "y"]
)


def test_merged_spellings_of_an_input_are_reported(read):
    notes = read(GENES).notes
    assert "column gene: read Aa as AA, aa as AA (keep_case=['gene'] keeps the letter case)" in notes
    assert not any("keep_case" in note for note in read(CLEAN).notes)


def test_keep_case_separates_categories_and_classes(read, encode):
    splits = read(GENES, keep_case=["Gene", "y"])
    assert splits.class_names == ("Bb", "bb", "cc")
    assert encode(splits, "gene,x\nAA,1\nAa,1\naa,1\n")[:, :3].tolist() == torch.eye(3).tolist()
    assert not any("keep_case" in note for note in splits.notes)


@pytest.mark.parametrize(
    "spell",
    [
        lambda i: f"{'A/5 ' * (i % 4 == 0)}{21171 + 7 * i}",
        lambda i: f"{7590 + i}-VHVEG",
        lambda i: f"{85123 + i}{'B' * (i < 4)}",
    ],
)
def test_codes_that_resemble_numbers_are_left_out(read, spell):
    splits = read(format_table([[spell(i), *row] for i, row in enumerate(ROWS)], ["ticket", *HEADER]))
    assert_same_samples(splits, read(CLEAN))
    assert "left out: ticket (identifiers or free text)" in splits.notes


def test_an_open_ended_count_is_a_category(read):
    splits = read(format_table([[("0", "1", "2", "3+")[i % 4], i % 3] for i in range(40)], ["children", "y"]))
    assert splits.description["inputs"][0]["categories"] == ["0", "1", "2", "3+"]


def test_a_cell_may_be_longer_than_a_block(read):
    rows = [[f"note {i}" + "word,\n" * 500_000 * (i == 7), *row] for i, row in enumerate(ROWS)]
    assert_same_samples(read(format_table(rows, ["note", *HEADER])), read(CLEAN))


@given(st.lists(st.lists(st.text('a1 ,"\né', max_size=4), min_size=1, max_size=4), min_size=1, max_size=8))
def test_cells_and_lines_are_those_that_were_written(rows):
    texts = [format_table([row], None) for row in rows]
    lines = [1 + "".join(texts[:i]).count("\n") for i in range(len(rows))]
    expected = [(line, [c.strip() for c in row]) for line, row in zip(lines, rows, strict=True) if "".join(row).strip()]
    grid = split_cells("".join(texts), ",")
    filled = grid.find_filled_rows()
    assert grid.take_rows(filled) == expected
    assert grid.take_column(1, filled).to_pylist() == [[*row, ""][1] for _, row in expected]


@given(
    st.lists(st.from_regex(r"-?[0-9]{0,4}[.,]?[0-9]{0,4}(e[0-9])?|NA|n\.a\.", fullmatch=True), min_size=1, max_size=3)
)
def test_plain_numbers_are_read_as_single_cells_are(cells):
    readings = read_plain_numbers(TextColumn(pa.chunked_array([cells])))
    numbers = [number.values for number in map(parse_number, cells) if number]
    for mark, values in readings.items():
        assert values[values == values].tolist() == [number[mark] for number in numbers]
        assert set(readings) == set.intersection(*map(set, numbers))


@pytest.mark.parametrize("separator", ",\t")
def test_each_new_row_is_encoded(read, encode, separator):
    rows = [["", "", ""], ["Paris", "1.5", "20"], ["Köln", "", ""], ["Average", "2.5", "30"], ["", "", ""]]
    features = encode(read(CLEAN), f"Title\n{format_table(rows, HEADER[:3], separator)}\nSource: us\n")
    assert features[:, :3].tolist() == [[0, 0, 0], [0, 0, 1], [1, 0, 0], [0, 0, 0], [0, 0, 0]]


def test_a_blank_line_in_a_single_column_is_a_row(read, encode):
    assert encode(read("a,label\n1,0\n3,1\n"), "a\n1\n\n3\n\n").tolist() == [[-1], [0], [1]]


@pytest.mark.parametrize("row", ["0,,30", ",,30", ",30"])
def test_numbered_columns_keep_their_place_with_or_without_the_target(read, encode, row):
    assert encode(read("0,1,10\n1,3,30\n", target_column=1), row).tolist() == [[0, 1]]


@pytest.mark.parametrize(("cell", "message"), [("2000 g", "numbers in kg"), ("heavy", "must hold numbers")])
def test_a_new_number_must_have_the_unit_of_training(read, encode, cell, message):
    splits = read("a,b,label\n1 kg,1,0\n3 kg,3,1\n")
    assert encode(splits, "a,b\n3,1\n").tolist() == [[1, -1]]
    with pytest.raises(BadInput, match=f"new.csv: line 3 has '{cell}'.*{message}"):
        encode(splits, f"a,b\n,1\n{cell},1\n")
