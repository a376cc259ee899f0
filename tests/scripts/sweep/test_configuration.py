"""A setting that names a key of a file reaches each trial through its own version of that file."""

import functools
import json
import tomllib
from pathlib import Path

import pytest
import tomli_w
import yaml
from hypothesis import given
from hypothesis import strategies as st

from manyhands.errors import BadInput
from manyhands.scripts.sweep.configuration import set_values
from tests.launch.hosts.fake_ssh import write_files
from tests.scripts.sweep.levels import LEVELS, confine
from tests.scripts.sweep.project import finish

YAML = """\
# a comment
base: &base
  lr: &lr 0.1  # at first
  name: "adam"
  decay: 1e-4
layers:
- {width: 8, act: relu}
- width: 4
  act: tanh
note: |
  two
  lines
empty:
optim.beta: 0.9
late: *lr
other:
  <<: *base
  model: !!python/name:len ''
"""
FORMATS = {
    "a.yaml": (yaml.safe_dump, yaml.safe_load),
    "flow.yml": (functools.partial(yaml.safe_dump, default_flow_style=True), yaml.safe_load),
    "a.json": (json.dumps, json.loads),
    "a.toml": (tomli_w.dumps, tomllib.loads),
}
NAMES = st.sampled_from(["lr", "größe", "b"])
TREES = st.recursive(
    st.integers(0, 9) | st.floats(0, 1) | st.booleans(),
    lambda inner: st.lists(inner, min_size=1, max_size=2) | st.dictionaries(NAMES, inner, min_size=1),
    max_leaves=6,
)


@pytest.mark.parametrize(
    ("key", "value", "old", "new"),
    [
        ("base.lr", "1e-5", "&lr 0.1", "&lr 1.0e-05"),
        ("base.decay", "08", "1e-4", "8"),
        ("base.name", "0.5", '"adam"', '"0.5"'),
        ("layers.0.act", "a, b: #c", "act: relu", 'act: "a, b: #c"'),
        ("layers.1.act", "null", "tanh", "null"),
        ("layers.1.act", "", "tanh", '""'),
        ("layers", "[1, 2]", "\n- {width: 8, act: relu}\n- width: 4\n  act: tanh", " [1, 2]"),
        ("note", "one", "|\n  two\n  lines", '"one"'),
        ("empty", "3", "empty:", "empty: 3"),
        ("optim.beta", "0.99", "beta: 0.9", "beta: 0.99"),
    ],
)
def test_yaml_changes_only_at_the_value(key, value, old, new):
    for end in "\n", "\r\n":
        changed = set_values("a.yaml", YAML.replace("\n", end).encode("utf-8-sig"), {key: value})
        assert changed.decode() == YAML.replace(old, new).replace("\n", end)


@given(st.dictionaries(NAMES, TREES, min_size=1), st.sampled_from(list(FORMATS)), TREES, st.data())
def test_script_reads_the_new_value_and_all_others_as_before(tree, name, value, data):
    dump, load = FORMATS[name]
    content, parent, key = dump(tree).encode(), tree, []
    while True:
        key.append(data.draw(st.sampled_from(list(parent) if isinstance(parent, dict) else range(len(parent)))))
        if not isinstance(parent[key[-1]], dict | list) or data.draw(st.booleans()):
            break
        parent = parent[key[-1]]
    parent[key[-1]] = value
    is_nested_yaml = "y" in name and isinstance(value, dict | list)
    text = yaml.safe_dump(value, default_flow_style=True, width=999).strip() if is_nested_yaml else json.dumps(value)
    assert load(set_values(name, content, {".".join(map(str, key)): text}).decode()) == tree


@pytest.mark.parametrize("name", FORMATS)
def test_text_stays_text(name):
    dump, load = FORMATS[name]
    for text in "a: b", 'it\'s "so" # é', "x\ny", "*star", "- a", "../data/1 2":
        assert load(set_values(name, dump({"a": "old"}).encode(), {"a": text}).decode()) == {"a": text}


@pytest.mark.parametrize(
    ("name", "content", "key", "message"),
    [
        ("a.yaml", YAML, "lr", "no key lr. The nearest are base.lr."),
        ("a.yaml", YAML, "base.nmae", "nearest are base.name"),
        ("a.yaml", YAML, "late", "alias of the value in line 3"),
        ("a.yaml", "", "lr", "no key lr"),
        ("a.yaml", "a: [", "a", "cannot be read"),
        ("a.json", '{"a": 1,}', "a", "cannot be read"),
        ("a.toml", "a = 1", "b", "The nearest are a."),
    ],
)
def test_bad_file_or_key_is_named(name, content, key, message):
    with pytest.raises(BadInput, match=message):
        set_values(name, content.encode(), {key: "1"})


@pytest.mark.wide
@pytest.mark.parametrize("way", [*LEVELS[:2], "host"])
def test_each_trial_reads_its_own_version_at_the_usual_path(project, way):
    files = {"conf/a.json": '{"optim": {"lr": 1}, "n": 10}', "conf/b.json": '{"optim": {"lr": 1}, "n": 20}'}
    write_files(files)
    project.write("c = json.load(open(f'conf/{X}.json'))\nprint('sum', c['optim']['lr'] + c['n'])")
    project.prefix = list if way == "host" else functools.partial(confine, way)
    options = "--over=conf/{x}.json:optim.lr=0.5,2", "--metric=sum", *["--hosts=a"] * (way == "host")
    assert "changed" not in project.run("a,b", *options)
    assert [x["sum"] for x in project.read_trials("metrics")] == [10.5, 12, 20.5, 22]
    assert {name: Path(name).read_text() for name in files} == files
    assert not list(project.out.glob("trials/*/files/*"))
    Path("conf/b.json").write_text('{"optim": {"lr": 1}, "n": 30}')
    project.run("a,b", "--again", *options)
    assert [x["sum"] for x in project.read_trials("metrics")] == [10.5, 12, 30.5, 32]
    assert len(project.list_started()) == 6


@pytest.mark.wide
def test_trial_that_misses_its_values_fails(project, monkeypatch):
    write_files({"a.toml": "lr = 1"})
    monkeypatch.setenv("MINE", str(project.folder))
    project.write("X == 'absolute' and open(os.environ['MINE'] + '/a.' + 'toml').read()")
    monkeypatch.setenv("MANYHANDS_OVERLAY", "0")
    project.run("absolute,unread", "--over=a.toml:lr=2", status=1)
    absolute, unread = project.read_trials("reason")
    assert "has read your a.toml by an absolute path" in absolute
    assert "has not read a.toml" in unread


def test_missing_key_ends_the_command_before_any_trial(project):
    write_files({"a.yaml": "optim: {lr: 1}"})
    project.write("")
    text = finish(project.start("1", "--over=a.yaml:optim.rl=2"), 2)
    assert "a.yaml: there is no key optim.rl. The nearest are optim.lr" in text
    assert not project.out.exists()
