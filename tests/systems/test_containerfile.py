"""The Containerfile agrees with the Makefile and the package. It is only read: building it needs an engine."""

import fnmatch
import json
import re
import tomllib

from packaging.specifiers import SpecifierSet

from manyhands.research.studies.runner.rounds import DEFAULT_OUTPUT_DIR
from tests.systems.lowest import ROOT

TEXT, MAKEFILE = (ROOT / "Containerfile").read_text(), (ROOT / "Makefile").read_text()
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
STEPS = [line.split(maxsplit=1) for line in TEXT.replace("\\\n", "").splitlines() if line and not line.startswith("#")]


def arguments(instruction, steps=STEPS):
    return [rest for word, rest in steps if word == instruction]


def prerequisites(target):
    return re.search(rf"^{re.escape(target)}:([^#\n]*)", MAKEFILE, re.MULTILINE)[1].split()


def test_the_image_has_a_supported_python_make_and_a_compiler():
    assert re.search(r"python:([\d.]+)", arguments("FROM")[0])[1] in SpecifierSet(PROJECT["requires-python"])
    assert {"make", "g++"} <= set(arguments("RUN")[0].split())


def test_image_prebuilds_the_prerequisites_of_the_study():
    assert json.loads(*arguments("CMD")) == ["make", "study"]
    assert arguments("RUN")[-1].partition("make ")[2].split() == prerequisites("study")


def test_an_ordinary_user_owns_the_folder_and_runs_make():
    (uid,), (folder,) = arguments("USER"), arguments("WORKDIR")
    name = re.search(rf"useradd --create-home --uid {uid} (\w+)", TEXT)[1]
    as_user = arguments("RUN", STEPS[STEPS.index(["USER", uid]) :])
    assert int(uid) >= 1000
    assert folder.startswith(f"/home/{name}/")
    assert as_user == [f"mkdir {folder}", arguments("RUN")[-1]]
    assert all(copy.startswith(f"--chown={name}:{name} ") for copy in arguments("COPY"))
    assert f":{folder}/{DEFAULT_OUTPUT_DIR} " in TEXT


def test_all_that_the_build_reads_is_copied():
    copied = {name for copy in arguments("COPY") for name in copy.split()[1:-1]}
    needed = {"Makefile", "hatch_build.py", "src", PROJECT["readme"], *PROJECT["license-files"]}
    assert copied == needed | set(prerequisites(".venv/.library"))
    assert all((ROOT / name).exists() for name in copied)
    assert not any(fnmatch.filter(copied, line) for line in (ROOT / ".dockerignore").read_text().splitlines())
