"""Oversized requests are rejected with one short message, and control characters do not reach the terminal."""

import io
import json
import re
import tomllib
from pathlib import Path

import pytest
import torch
from rich.console import Console
from torch import nn

import manyhands as mh
from manyhands import cli
from manyhands._internal import files, number_checks
from manyhands._internal.grammar import parse_call
from manyhands._internal.reports.table import Table
from manyhands.api.tasks import user_objects
from manyhands.errors import BadInput, escape_controls
from manyhands.planning.cluster import load
from manyhands.planning.cluster.file import dumps
from manyhands.tasks import data, models

HUGE = 10**12
DIGITS = mh.Task(data="digits")
ESCAPE = "a\x1b[31m\x9b\rb"
ESCAPED = r"a\u001b[31m\u009b\u000db"


@pytest.fixture(autouse=True)
def small_machine(tmp_path, monkeypatch):
    """100 MB of memory, so that a limit that fails to hold does no harm."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(number_checks, "read_process_memory_B", lambda: 10**8)


def assert_rejected(arguments, message, capsys):
    assert cli.main(arguments) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert message in err
    assert len(err) < 2000


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("train --workers 1 --model perceptron(hidden=300000)", "its parameters do not fit into memory"),
        (f"plan --model perceptron(hidden={10**18})", "does not fit into memory"),
        (f"simulate --workers {HUGE}", "--sizes"),
        ("simulate --mesh data=4097", "limit is 4,096"),
        ("simulate --workers 4000", "parameters of 4,000 workers do not fit"),
        (f"simulate --sizes --workers {HUGE}", "limit is 2,097,152"),
        ("simulate --sizes --workers 65537 --compute-s 1 --trace t.json", "limit is 65,536"),
        (f"predict --cluster wan --mesh data={HUGE}", "limit is 2,097,152"),
        (f"plan --workers 2 --mesh data={HUGE},tensor=3", "limit is 2,097,152"),
        ("plan --mesh data=65537", "limit is 65,536"),
        ("plan --mesh " + ",".join(f"a{i}=1" for i in range(65)), "mesh axes=65"),
        ("plan --mesh pipeline=1000", "stages × micro_batches=4000000"),
        ("plan --mesh pipeline=2 --pipeline interleaved(chunks=10000)", "stages × micro_batches=160000"),
        ("plan --workers 2 --strategy asynchronous(servers=1025)", "limit is 1,024"),
        ("plan --workers 4097 --transport threads", "at most 4,096"),
        ("plan --threads 1025", "limit is 1,024"),
        ("plan --fetchers 1025", "limit is 1,024"),
        ("plan --micro-batches 65537", "limit is 65,536"),
        (f"plan --batch-size {2**40 + 1}", "limit is 1,099,511,627,776"),
        (f"plan --steps {2**63}", "limit of any integer"),
        ("plan --fetchers " + "9" * 5000, "--fetchers"),
        (f"search --cluster wan --workers {HUGE}", "limit is 2,097,152"),
        ("search --workers {0} --threads {0} --micro-batches {0}".format(",".join(map(str, range(1, 51)))), "100,000"),
        ("study --dry-run --repeats 1001", "limit is 1,000"),
        (f"study scaling --dry-run --simulate 2..{HUGE}", "limit is 2,097,152"),
        ("operators cnn --threads 1025", "limit is 1,024"),
    ],
    ids=lambda text: text[:50],
)
def test_a_command_beyond_a_limit_is_rejected(command, message, capsys):
    assert_rejected([*command.split(), "--data", "digits"], message, capsys)


def test_a_mesh_must_fit_the_machine_only_if_it_is_started():
    plan = mh.Plan(mesh="data=2000000")
    with pytest.raises(BadInput, match="a worker process takes"):
        mh.api.resolve_for_machine(DIGITS, plan)
    assert mh.api.resolve_for_machine(DIGITS, plan, starts=False).plan.workers == 2_000_000


@pytest.mark.parametrize("field", ["batch_size", "steps", "epochs", "workers", "threads", "micro_batches"])
def test_an_integer_too_long_to_print_is_rejected(field):
    fields = {field: 10**5000}
    task, plan = (mh.Task(**fields), mh.Plan()) if hasattr(DIGITS, field) else (DIGITS, mh.Plan(**fields))
    with pytest.raises(BadInput, match=rf"{field}=about 10\*\*5000: the limit"):
        mh.train(task, plan)


@pytest.mark.parametrize(
    "spec",
    [
        "synthetic(samples=1000000)",
        "synthetic(inputs=(1000, 100))",
        "markov(characters=2000000)",
        "markov(classes=200)",
        "sparse_logistic(features=10000000)",
        "ratings(users=5000, items=5000)",
        "list_reduction(longest=10000)",
        "boolean_trees(samples=300000)",
    ],
)
def test_generated_data_must_fit_into_memory(spec):
    with pytest.raises(BadInput, match=r"do not fit into memory.* 50% of the 0\.1 GB"):
        data.load(spec)


def test_a_users_model_is_stopped_while_it_is_built():
    layers = []

    def factory():
        layers.extend(nn.Linear(1000, 1000, bias=False) for _ in range(50))

    with pytest.raises(BadInput, match="its parameters do not fit"):
        user_objects.build_within_limits(factory, inputs=None)
    assert len(layers) == 12  # of 4 MB each
    assert nn.Linear(5000, 5000, device="meta").weight.numel() == 25_000_000  # the hook is gone


def test_parameters_that_are_dropped_or_tied_count_once():
    def factory():
        for _ in range(15):
            layer = nn.Linear(1000, 1000)
        return nn.ModuleList(nn.ParameterList([layer.weight]) for _ in range(15))

    assert len(user_objects.build_within_limits(factory, inputs=None)) == 15


def test_too_many_layers_are_rejected(monkeypatch):
    monkeypatch.setattr(user_objects, "MAX_PARAMETER_TENSORS", 100)
    with pytest.raises(BadInput, match="more than 100 parameter tensors"):
        user_objects.build_within_limits("gpt(layers=1000, width=4)", inputs=(8,), classes=4)


@pytest.mark.slow
@pytest.mark.parametrize("spec", list(models.models))
def test_counting_a_large_model_first_does_not_change_its_weights(spec, monkeypatch):
    monkeypatch.setattr(number_checks, "read_process_memory_B", lambda: 10**10)
    monkeypatch.setattr(user_objects, "DRY_RUN_FROM_B", 1)
    monkeypatch.setattr(user_objects, "CHECK_EVERY_B", 1)
    states = []
    for build in (models.build, user_objects.build_within_limits):
        torch.manual_seed(0)
        shapes = {"gpt": (8,), "alexnet": (3, 64, 64), "sparse_logistic": (100,), "factorisation": (50,)}
        inputs = shapes.get(spec, (1, 28, 28))
        states.append(build(spec, inputs=inputs, classes=2).state_dict())
    torch.testing.assert_close(*states, rtol=0, atol=0)


def test_a_grid_is_counted_before_it_is_expanded(capsys):
    Path("g.toml").write_text("".join(f"[[grid]]\ntask.seed = {[*range(100)]}\ntask.steps = {[*range(60)]}\n" * 2))
    assert_rejected(["study", "g.toml", "--dry-run"], "12,000 cells", capsys)


@pytest.mark.parametrize("command", ["plan --config", "study", "predict --cluster"])
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a = " + "[" * 5000 + "]" * 5000, "nested more than 64"),
        ("a = " + "{a = " * 70 + "1" + "}" * 70, "nested more than 64"),
        ('"a".' * 5000 + "a = 1", "nested more than 64"),
        ("[" + "a." * 5000 + "a]", "nested more than 64"),
        ("a = 0x" + "f" * 5000, "an integer beyond"),
        ("a = " + "9" * 5000, "TOML"),
        ("#" * (number_checks.MAX_FILE_B + 1), "larger than 8 MB"),
        ("a" * 100_000 + " = {}", "Known: "),
    ],
    ids=lambda text: text[:8],
)
def test_a_file_beyond_a_limit_is_rejected(command, text, message, capsys):
    Path("f.toml").write_text(text)
    assert_rejected([*command.split(), "f.toml"], message, capsys)


def test_dots_in_strings_comments_and_numbers_are_not_nesting():
    dots = "." * 70
    text = f'a = "\\"{dots}"\nb = \'{dots}\'\nc = """\n"{dots}""""\nd = \'\'\'\n{dots}\'\'\'#{dots}\ne = {[0.5] * 70}'
    assert files.parse_toml(text) == tomllib.loads(text)


@pytest.mark.parametrize("depth", [70, 100_000])
def test_deep_json_is_rejected(depth):
    with pytest.raises(ValueError, match="nested more than 64"):
        files.parse_json("[" * depth + "]" * depth)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a." * 5000 + "a", "nested more than 64"),
        ("a(" * 70 + ")" * 70, "nested more than 64"),
        ("a(" + "-" * 50_000 + "1)", "nested more than 64"),
        ("a(" * 5000 + ")" * 5000, "nested"),
        (f"a({10**100})", "more than 100 digits"),
        ("a({[1]: 2})", "unhashable"),
        ("a" * 100_001, "100,001 characters"),
    ],
    ids=lambda text: text[:8],
)
def test_a_description_beyond_a_limit_is_rejected(text, message):
    with pytest.raises(BadInput, match=message) as raised:
        parse_call(text)
    assert len(str(raised.value)) < 500


def test_a_path_that_holds_no_data_is_explained(capsys):
    Path("table.csv").write_text("a,b\n")
    for path, message in (("table.csv", "no rows"), ("./table.csv", "no rows"), ("no/such.csv", "no such file")):
        assert_rejected(["plan", "--data", path], message, capsys)


def test_the_reference_states_every_limit():
    numbers = set(re.findall(r"\d[\d,]*", BadInput.__doc__))
    in_words = ("MAX_FILE_B", "MAX_INTEGER", "MAX_BATCH_SIZE", "MAX_MEMORY_FRACTION")
    assert {
        f"{n:,}" for name, n in vars(number_checks).items() if name[:4] == "MAX_" and name not in in_words
    } <= numbers


def test_only_control_characters_are_escaped():
    assert escape_controls(f"{ESCAPE}\u202e\n\tµs × …") == f"{ESCAPED}\\u202e\n\tµs × …"
    assert json.loads(escape_controls(json.dumps(ESCAPE, ensure_ascii=False))) == ESCAPE


def test_a_clusters_name_is_printed_escaped(capsys):
    Path("c.toml").write_text(dumps(load("wan")).replace('name = "wan"', f"name = {json.dumps(ESCAPE)}"))
    command = "simulate --data digits --sizes --workers 2 --compute-s 1 --cluster c.toml"
    assert cli.main(command.split()) == 0
    assert ESCAPED in capsys.readouterr().out
    assert cli.main([*command.split(), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["cluster"] == ESCAPE


def raise_with_controls():
    raise ValueError(ESCAPE)


def test_a_users_exception_is_printed_escaped(capsys):
    assert cli.main(["plan", "--data", "digits", "--model", f"{__name__}:raise_with_controls"]) == 1
    assert capsys.readouterr().err.count(ESCAPED) == 2  # the message and the traceback
    with pytest.raises(mh.ManyhandsError, match=re.escape(ESCAPED)):
        mh.train(mh.Task(model=raise_with_controls, data="digits"))


@pytest.mark.parametrize("terminal", [False, True])
def test_a_studys_table_is_printed_escaped(terminal):
    file = io.StringIO()
    table = Table(head=(ESCAPE,), body=((ESCAPE,),), left=frozenset(), remarks=(ESCAPE,), title=ESCAPE)
    table.show(Console(file=file, force_terminal=terminal, width=100))
    assert file.getvalue().count(ESCAPED) == 4
