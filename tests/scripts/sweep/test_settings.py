"""Grids, files of settings, and the mistakes that are rejected before any work."""

import itertools
import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands import cli
from manyhands.errors import BadInput
from manyhands.launch.hosts.detached import DetachedRun
from manyhands.scripts.sweep.settings import SettingsGrid, fill_words, name_trial, parse_values, read_settings


def test_grid_has_all_combinations_in_the_order_of_nested_loops():
    grid = SettingsGrid(list(map(parse_values, ["a=-1..1,7", "b=08..10", 'c=../x,"1,2",""'])))
    expected = itertools.product(["-1", "0", "1", "7"], ["08", "09", "10"], ["../x", "1,2", ""])
    assert list(grid) == [dict(zip("abc", row, strict=True)) for row in expected]


def test_values_are_not_expanded_again_and_other_braces_stay():
    words = ["{a}{b}", "{{a}}", "${a}", '{"k": {"n": {b}}}', "{a:.2f}"]
    assert fill_words(words, {"a": "{b}", "b": r"\1"}) == [r"{b}\1", "{a}", "${a}", r'{"k": {"n": \1}}', "{a:.2f}"]


@settings(max_examples=50, derandomize=True, deadline=None)
@given(st.sets(st.tuples(*[st.text("aAb_-./é", max_size=4) | st.text(min_size=90)] * 2)))
def test_names_are_distinct_file_names(rows):
    names = {name_trial({"a": a, "b": b}).lower() for a, b in rows}
    assert len(names) == len(rows)
    assert all("/" not in name and len(name.encode()) < 100 for name in names)


@pytest.mark.parametrize(
    "raw",
    [
        'lr,name\n1e-3,"é, b"\n010,c'.encode(),
        'lr, name\r\n1e-3, "é, b"\r\n\r\n010, c\r\n,\r\n'.encode("utf-8-sig"),
        "sep=;\nlr;name;;\n1e-3;é, b;;\n010;c;;\n".encode(),
        "lr\tname\r1e-3\té, b\r010\tc\r".encode("utf-16"),
    ],
)
def test_files_as_people_save_them_give_the_same_text(tmp_path, raw):
    (tmp_path / "a.csv").write_bytes(raw)
    grid = SettingsGrid([read_settings(tmp_path / "a.csv")])
    assert list(grid) == [{"lr": "1e-3", "name": "é, b"}, {"lr": "010", "name": "c"}]


@pytest.mark.parametrize(
    ("raw", "cause"),
    [
        (b"", "needs a row"),
        (b"a,b\n1,2\n\n3", "line 4 has 1 values"),
        (b"a;b\n0,1;2", "decimal comma"),
        (b"a\n\xe9", "UTF-8"),
        (b"a\n1\n1", "twice"),
        (b'a\n"1', "cannot be read"),
    ],
)
def test_bad_file_gets_its_cause(tmp_path, raw, cause):
    (tmp_path / "a.csv").write_bytes(raw)
    with pytest.raises(BadInput, match=cause):
        read_settings(tmp_path / "a.csv")


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("job.py --over x=1 {x}", "before the script"),
        ("--over x=1", "needs a script"),
        ("--over x=1 none.py {x}", "no script"),
        ("--over x=1 job.py {y}", "not among the settings"),
        ("--over x=1 job.py", "would not reach"),
        ("--over x=1 --over x=2 job.py {x}", "given twice"),
        ("--over x=1, job.py {x}", "missing"),
        ("--over x=0.1..0.5 job.py {x}", "two integers"),
        ("--over x=3..1 job.py {x}", "rising"),
        ("--over x=1..9999999999999 job.py {x}", "at most 100,000"),
        ("--over x=1..1000 --over y=1..101 job.py {x}{y}", "101,000 trials"),
        ("--over x=1 --metric a=( job.py {x}", "not valid"),
        ("--over x=1 --metric a.json job.py {x}", "and a key"),
        ("--over x=1 --mean-over y job.py {x}", "setting"),
        ("--over x=1 --threads 0 job.py {x}", "from 1"),
        ("--over x=1 --out . job.py {x}", "folder of its own"),
        ("--over x=1 --out job.py/a job.py {x}", "cannot be written"),
        ("--over x=1 --shared none job.py {x}", "that exists"),
        ("--over x=1 --detach job.py {x}", "needs --slurm"),
        ("--over x=1 --slurm --hosts a job.py {x}", "both choose"),
        ("--over x=1 --send job.py job.py {x}", "without --hosts"),
    ],
)
def test_mistake_is_rejected_before_anything_is_written(fake, capsys, line, cause):
    Path("job.py").touch()
    assert cli.main(["sweep", *line.split()]) == 2
    assert cause in capsys.readouterr().err
    assert os.listdir() == ["job.py"]


@pytest.mark.parametrize("command", ["attach", "stop"])
def test_run_with_a_file_named_like_a_sweeps_stays_a_run(tmp_path, capsys, command):
    (tmp_path / "sweep.json").write_text('{"lr": [0.1]}')
    DetachedRun(tmp_path, "start").store_end(0, "")
    assert cli.main([command, str(tmp_path)]) == 0
    assert "the run has ended" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ('"",depth=4 +a.b=1', [[], ["depth=4", "+a.b=1"]]),
        ("q=a b,q=c", [["q=a b"], ["q=c"]]),
        ('"",a b', [[""], ["a b"]]),
    ],
)
def test_empty_value_among_overrides_is_no_argument(values, expected):
    grid = SettingsGrid([parse_values(f"extra={values}")])
    assert [fill_words(["{extra}"], settings, grid.list_switches()) for settings in grid] == expected
