"""The list of commands in ``manyhands --help``, and tab completion."""

import re
import shlex
import shutil
import subprocess

import pytest

from manyhands import cli
from manyhands.cli import options
from tests.test_documentation import ROOT


@pytest.fixture
def printed(capsys):
    """``printed("--help")`` is the standard output of an option that prints and exits."""

    def printed(*arguments):
        with pytest.raises(SystemExit) as exited:
            cli.main(arguments)
        assert exited.value.code == 0
        return capsys.readouterr().out

    return printed


@pytest.mark.parametrize("columns", [20, 80, 200])
def test_help_lists_each_command_once_in_its_group(printed, monkeypatch, columns):
    monkeypatch.setenv("COLUMNS", str(columns))
    opening, _, listing = printed("--help").partition("\noptions:\n")[0].partition("script.\n")
    sections = re.findall(r"^([\w ]+):\n((?:  .*\n)+)", listing, re.MULTILINE)
    groups = {title: re.findall(r"^  ([\w-]+)  ", text, re.MULTILINE) for title, text in sections}
    sentence = (ROOT / "README.md").read_text(encoding="utf-8").splitlines()[2]
    assert sentence in " ".join([*opening.split(), "script."])
    assert next(iter(groups.values())) == ["accelerate", "advise", "sweep", "run", "train", "doctor"]
    assert sorted(name for names in groups.values() for name in names) == sorted(cli.COMMANDS)
    assert max(len(line) for _, text in sections for line in text.splitlines()) <= max(columns, 42)


def test_each_help_fits_80_columns_and_has_an_example_that_parses(printed, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    for name in cli.COMMANDS:
        text = printed(name, "--help")
        assert max(map(len, text.splitlines())) <= 80, name
        example = re.search(r"example:\n\n    manyhands (.*)", text)[1]
        assert options.parse(shlex.split(example)).command == name


def test_common_options_come_first(printed):
    assert re.findall(r"^  (--[\w-]+)", printed("run", "--help"), re.MULTILINE)[:3] == ["--workers", "--hosts", "--out"]


@pytest.mark.skipif(not shutil.which("bash"), reason="bash is not installed")
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("manyhands s", {"simulate", "scale", "study", "search", "stop", "sweep"}),
        ("manyhands train --wo", {"--workers"}),
        ("manyhands accelerate my", {"my_runs", "my_script.py"}),
        ("manyhands run my", {"my_runs", "my_script.py"}),
        ("manyhands train --config my_s", {"my_script.py"}),
        ("manyhands train --out my", {"my_runs"}),
    ],
)
def test_bash_completes_commands_options_and_paths(printed, tmp_path, line, expected):
    (tmp_path / "my_runs").mkdir()
    (tmp_path / "my_script.py").touch()
    script = printed("--completion", "bash")
    (function,) = re.findall(r"^complete .*-F (\w+) manyhands$", script, re.MULTILINE)
    words = line.split()
    script += f"""
        COMP_WORDS=({line}) COMP_CWORD={len(words) - 1} COMP_LINE={shlex.quote(line)} COMP_POINT={len(line)}
        {function}
        printf '%s\\n' "${{COMPREPLY[@]}}"
    """
    done = subprocess.run(["bash"], input=script, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert {word.rstrip("/") for word in done.stdout.split()} == expected


def test_the_zsh_script_has_every_command(printed):
    script = printed("--completion", "zsh")
    assert script.startswith("#compdef manyhands\n")
    identifiers = [name.replace("-", "_") for name in cli.COMMANDS]
    assert [name for name in identifiers if f"_shtab_manyhands_{name}_options" not in script] == []


@pytest.mark.parametrize(("arguments", "message"), [(["csh"], "invalid choice: 'csh'"), ([], "expected one argument")])
def test_completion_needs_a_known_shell(run, arguments, message):
    status, out, err = run("--completion", *arguments)
    assert (status, out) == (2, "")
    assert f"--completion: {message}" in err
