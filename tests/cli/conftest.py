import sys
import textwrap

import pytest

from manyhands import cli


@pytest.fixture
def run(capsys):
    """Provide ``run("train", …)``, which runs a command in this process and returns status, stdout and stderr."""

    def run(*arguments):
        capsys.readouterr()
        status = cli.main([str(a) for a in arguments])
        captured = capsys.readouterr()
        return status, captured.out, captured.err

    return run


@pytest.fixture
def module(tmp_path, monkeypatch):
    """Provide ``module(text)``, which writes an importable module to the working directory and returns its name."""
    names = []

    def write(text):
        name = f"users_{tmp_path.name}_{len(names)}".replace("-", "_")
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(text))
        names.append(name)
        return name

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield write
    for name in names:
        sys.modules.pop(name, None)
