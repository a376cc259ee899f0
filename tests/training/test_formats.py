"""A stored run resumes with the values that it ran with, whichever format it has and whatever the defaults are now."""

import dataclasses
import shutil
import tomllib
from pathlib import Path

import pytest
import tomli_w
import torch

import manyhands as mh
from manyhands import cli
from manyhands.cli import options
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.communication.compression.random_k import RandomK
from manyhands.tasks.models.architectures.perceptron import perceptron
from manyhands.training.checkpoints import checkpoint, migrations
from manyhands.training.plan.defaults import ROLES, OptionKey, fill_defaults, iter_options, parse_defaults

#: The plan's field, its text in a run of format 1, and what that meant.
FORMAT_1 = [
    ("compress", "dgc", "dgc(ratio=0.001)"),
    ("strategy", "elastic", "elastic(centre_first=False)"),
    *(
        pytest.param(*row, marks=pytest.mark.slow)
        for row in [
            ("compress", "random_k(seed=1)", "random_k(ratio=0.01, seed=1)"),
            ("compress", "strom", "strom(threshold=0.001)"),
            ("compress", "strom_adaptive", "strom_adaptive(threshold=0.001)"),
            ("compress", "two_bit", "two_bit(threshold=0.5)"),
            ("compress", "entropy", "entropy(of=strom(threshold=0.001))"),
            ("compress", "random_k(ratio=0.1)", "random_k(ratio=0.1)"),  # not the default then, but now
            ("strategy", "local(every=2, compress='two_bit')", "local(every=2, compress=two_bit(threshold=0.5))"),
        ]
    ),
]


def train(steps, plan, model="perceptron(hidden=8)", **run_options):
    task = mh.Task(model=model, data="digits(limit=200)", steps=steps)
    plan = mh.Plan(**{"workers": 2, "transport": "threads", "engine": "eager"} | plan)
    return mh.train(task, plan, progress=False, log="none", evaluate="never", **run_options)


def resume_in_cli(folder, steps, *arguments):
    return cli.main(["train", "--resume", "--out", str(folder), "--steps", str(steps), "-q", *arguments])


def read_plan(folder):
    return tomllib.loads((folder / "plan.toml").read_text())


def rewrite_state(folder, change):
    saved = checkpoint.load_newest(folder / "checkpoints")
    checkpoint.save(folder / "checkpoints", saved.step, model=saved.model, state=change(saved.state))


def downgrade(folder, number, field, text):
    """Rewrite a run as format 1 or 2 stored it, with ``text`` in the plan's ``field``."""
    tables = read_plan(folder)
    del tables["format"], tables["defaults"]
    if number == 1:
        for key in ("shares", "engine", "fetchers"):
            del tables["plan"][key]
        tables["asked"].pop("engine", None)
        tables["plan"]["buffers"] = "average"
    if field == "compress":
        tables["plan"]["strategy"] = f"synchronous(update='replicated', compress={text!r})"
    tables["plan"][field] = tables["asked"][field] = text
    (folder / "plan.toml").write_text(tomli_w.dumps(tables))
    strategy = {"strategy": tables["plan"]["strategy"]}
    rewrite_state(folder, lambda state: {k: v for k, v in state.items() if k not in ("format", "defaults")} | strategy)


def assert_same_model(folder, expected):
    torch.testing.assert_close(checkpoint.load_newest(folder / "checkpoints").model, dict(expected), rtol=0, atol=0)


@pytest.mark.wide
@pytest.mark.parametrize(("field", "text", "meant"), FORMAT_1)
def test_format_1_resumes_exactly_from_the_command_line(tmp_path, field, text, meant):
    train(3, {field: meant}, out=tmp_path)
    downgrade(tmp_path, 1, field, text)
    for steps in (3, 6, 9):  # the first rewrites the plan, but not the checkpoint
        assert resume_in_cli(tmp_path, steps) == 0
    assert resume_in_cli(tmp_path, 12, f"--{field}", text) == 0
    assert_same_model(tmp_path, train(12, {field: meant}).state)
    tables = read_plan(tmp_path)
    assert tables["format"] == migrations.FORMAT
    assert (tables["plan"]["engine"], tables["plan"]["buffers"]) == ("eager", "average")


@pytest.mark.parametrize(("field", "text", "meant"), FORMAT_1)
def test_format_1_resumes_exactly_from_an_unchanged_script(tmp_path, field, text, meant):
    train(3, {field: meant}, out=tmp_path)
    downgrade(tmp_path, 1, field, text)
    for steps in (6, 9):
        result = train(steps, {field: text, "engine": "auto"}, out=tmp_path, resume=True)
        assert any(f"continues with {field}=" in note for note in result.notes) == (text != meant)
        stored = text if field == "strategy" else f"synchronous(update='replicated', compress={text!r})"
        assert text == meant or result.summary.strategy == stored
        assert (result.plan.engine, result.plan.buffers) == ("eager", "average")
    assert_same_model(tmp_path, train(9, {field: meant}).state)


def test_format_2_resumes_with_the_corrected_default(tmp_path):
    train(3, {"compress": "dgc"}, out=tmp_path)
    downgrade(tmp_path, 2, "compress", "dgc")
    assert resume_in_cli(tmp_path, 6) == 0
    assert_same_model(tmp_path, train(6, {"compress": "dgc"}).state)


def test_config_has_the_defaults_of_the_run_that_wrote_it(tmp_path):
    def read_config(*arguments):
        return build_task_and_plan(options.parse(["train", "--config", str(tmp_path / "plan.toml"), *arguments]))[1]

    train(1, {"compress": "random_k"}, out=tmp_path)
    downgrade(tmp_path, 1, "compress", "random_k")
    plan = read_config()
    assert plan.compress == plan.strategy.compress == "random_k(ratio=0.01)"
    assert plan.engine == "eager"
    assert read_config("--compress", "dgc").compress == "dgc"
    (tmp_path / "plan.toml").write_text("[plan]\ncompress = 'random_k'")  # written by hand
    assert read_config() == mh.Plan(compress="random_k")


def test_command_line_can_switch_to_the_current_default(tmp_path):
    train(1, {"compress": "random_k(ratio=0.01)"}, out=tmp_path)
    downgrade(tmp_path, 1, "compress", "random_k")
    assert resume_in_cli(tmp_path, 2, "--compress", "random_k(ratio=0.1)", "--buffers", "auto") == 0
    assert resume_in_cli(tmp_path, 3) == 0
    plan = read_plan(tmp_path)["plan"]
    assert (plan["compress"], plan["buffers"]) == ("random_k", "auto")


@pytest.mark.wide
def test_run_resumes_exactly_after_defaults_have_changed(tmp_path, monkeypatch):
    plan = {"compress": "random_k"}
    expected = train(9, plan, model="perceptron").state
    train(3, plan, model="perceptron", out=tmp_path / "cli")
    shutil.copytree(tmp_path / "cli", tmp_path / "script")
    monkeypatch.setattr(perceptron, "__defaults__", (20, "tanh"))
    monkeypatch.setattr(RandomK.__init__, "__defaults__", (0.5, *RandomK.__init__.__defaults__[1:]))
    monkeypatch.setattr(next(f for f in dataclasses.fields(RandomK) if f.name == "ratio"), "default", 0.5)
    assert mh.Plan(compress="random_k(ratio=0.5)").compress == "random_k"
    for steps in (6, 9):
        assert resume_in_cli(tmp_path / "cli", steps) == 0
        train(steps, plan, model="perceptron", out=tmp_path / "script", resume=True)
    assert_same_model(tmp_path / "cli", expected)
    assert_same_model(tmp_path / "script", expected)


def test_run_stores_every_option_that_was_left_out(tmp_path):
    train(1, {"strategy": "local(every=2, compress=entropy)"}, out=tmp_path)
    stored = read_plan(tmp_path)["defaults"]
    assert stored["model"] == ["perceptron(activation='relu')"]
    assert stored["strategy"] == ["local(state='local', warmup=0, switch=0, overlap=False)"]
    assert stored["compress"] == ["entropy(of='strom', feedback=True)", "strom(threshold=None, feedback=True)"]
    assert parse_defaults(stored)[OptionKey("optimizer", "sgd", "momentum")] == 0
    assert parse_defaults(stored)[OptionKey("plan", "plan", "precision")] == "float32"


def test_no_default_changes_without_a_migration():
    """If this fails, runs that did not record the option would learn something else: see `formats.OLDER_DEFAULTS`."""
    frozen = parse_defaults(tomllib.loads(Path(__file__).with_name("format_2_defaults.toml").read_text()))
    current = {OptionKey("plan", "plan", name): value for name, value in mh.Plan().as_table().items()}
    for role, name in {key[:2] for key in frozen if key.role != "plan"}:
        assert name in ROLES[role].registry
        current |= {o.key: o.value for o in iter_options({role: name}) if o.key[:2] == (role, name)}
    assert current | migrations._get_older_defaults(2) == frozen


@pytest.mark.parametrize(
    ("role", "text", "filled"),
    [
        ("compress", "dgc(0.5)", "dgc(0.5)"),
        ("compress", "dgc(ratio=None)", "dgc(ratio=None)"),
        ("compress", "entropy(strom)", "entropy(of='strom(threshold=0.001)')"),
        ("compress", "auto", "auto"),
        ("strategy", "elastic(0.1, compress=dgc)", "elastic(0.1, compress='dgc(ratio=0.001)', centre_first=False)"),
        ("model", "absent_module:dgc", "absent_module:dgc"),
        ("tensor", "strom=column", "strom=column"),
    ],
)
def test_only_options_that_are_left_out_are_filled_in(role, text, filled):
    assert fill_defaults({role: text}, migrations.OLDER_DEFAULTS[1]) == {role: filled}


@pytest.mark.parametrize("engine", ["eager", "tests.planning.prediction.fakes:Alike"])
def test_run_resumes_on_the_engine_that_auto_chose(tmp_path, engine):
    train(1, {"engine": engine}, out=tmp_path)
    tables = read_plan(tmp_path)
    del tables["asked"]["engine"]
    (tmp_path / "plan.toml").write_text(tomli_w.dumps(tables))
    assert resume_in_cli(tmp_path, 2) == 0
    assert train(3, {"engine": "auto"}, out=tmp_path, resume=True).plan.engine == engine


@pytest.mark.parametrize("newer", ["plan", "config", "checkpoint"])
def test_newer_format_is_rejected_in_one_message(tmp_path, capsys, newer):
    train(1, {"workers": 1, "transport": "single"}, out=tmp_path)
    file = tmp_path / "plan.toml"
    if newer == "checkpoint":
        rewrite_state(tmp_path, lambda state: state | {"format": 99})
    else:
        file.write_text(tomli_w.dumps(read_plan(tmp_path) | {"format": 99, "new_table": {}}))
    before = file.read_text()
    capsys.readouterr()
    assert (cli.main(["plan", "--config", str(file)]) if newer == "config" else resume_in_cli(tmp_path, 2)) == 2
    (message,) = [line for line in capsys.readouterr().err.splitlines() if not line.startswith("manyhands: data:")]
    assert f"has format 99, and this manyhands reads formats up to {migrations.FORMAT}. Upgrade manyhands." in message
    assert file.read_text() == before
