"""What README.md and the pages of docs/ show is there and works: links, commands, options, names and examples.

On every commit each command line is read by the parser, each name and argument of the library looked up, and each link
followed. `make test-all` runs everything, page by page in an empty folder, as somebody would who begins at the top:

    python    one script a page; a block that begins with a comment such as ``# my_models.py`` is that file instead
    toml      likewise, such as ``# grid.toml``
    sh        its commands, one after the other

Long runs are made short, and what cannot run here stands in `ELSEWHERE` with the reason.
"""

import ast
import importlib
import inspect
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest

import manyhands
from manyhands import cli
from manyhands.cli import options

ROOT = Path(__file__).parents[1]
MAIN = [ROOT / name for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md")]
PAGES = [*MAIN, *sorted((ROOT / "docs").glob("*.md"))]
#: It needs files and models, which tests/api/trained/test_manual.py provides. test_readme.py runs the tutorial.
FILES_PAGE = ROOT / "docs" / "files.md"
SELF_CONTAINED_PAGES = [page for page in PAGES if page.name not in (FILES_PAGE.name, "tutorial.md")]


#: How a command begins that no test runs, and why.
ELSEWHERE = {
    "python3 -m venv": "installs",
    ". .venv/bin/activate": "installs",
    "pip install": "installs",
    ".venv/bin/pre-commit install": "changes the repository",
    "make": "runs these tests, or takes much longer than they do",
    "srun": "needs Slurm",
    "torchrun --nproc-per-node 4 --nnodes 2": "needs two machines",
}
#: Programs that start ranks of ours: what follows the word manyhands is for us.
LAUNCHERS = ("torchrun", "mpirun", "srun")
#: Options of other programs that the text names.
OTHERS = {"--mpi", "--nnodes", "--node-rank", "--rdzv-backend", "--shm-size", "--write"}
#: Options of benchmarks/commands/user_files.py.
BENCHMARKS = {"--images", "--lora", "--tables", "--text"}
#: As quick as digits, with the shapes of what it stands for.
SMALL = {
    "mnist": "synthetic(samples=400, inputs=(1, 28, 28))",
    "tinyshakespeare": "markov(characters=20000)",
}


class Block(NamedTuple):
    page: str
    line: int
    language: str
    text: str

    @property
    def file(self) -> str | None:
        """The name of the file that this is, if its first line tells one."""
        named = re.match(r"# ([\w./-]+\.\w+)\n", self.text)
        return named and named[1]


def blocks(page):
    text = page.read_text(encoding="utf-8")
    for found in re.finditer(r"^```(\w*)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE):
        yield Block(page.name, text.count("\n", 0, found.start()) + 1, found[1], found[2])


def commands(block):
    """The command lines of a block, each as it is typed, without comments."""
    for line in block.text.replace("\\\n", " ").splitlines():
        for command in re.sub(r"(^|\s)#.*", "", line).split(" && "):
            if command.strip():
                yield command.strip()


BLOCKS = [block for page in PAGES for block in blocks(page)]
COMMANDS = {
    f"{block.page}:{block.line}: {command}": command
    for block in BLOCKS
    if block.language == "sh"
    for command in commands(block)
}
PYTHON = {f"{b.page}:{b.line}": b for b in BLOCKS if b.language == "python"}


def elsewhere(command):
    if "--hosts" in command or "--slurm" in command:
        return "needs other machines"
    if "--cuda-as-cpu" in command:
        return "tests/scripts/cuda_as_cpu/test_commands.py runs it, and checks what it learns"
    return next((why for begin, why in ELSEWHERE.items() if command.startswith(begin)), None)


# -- on every commit ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
def test_a_command_has_the_options_that_it_is_shown_with(command):
    words = shlex.split(command)
    program = Path(words[0]).name
    if program == "manyhands" or (program in LAUNCHERS and "manyhands" in words):
        options.parse(words[words.index("manyhands") + 1 :])
    elif program in LAUNCHERS and words[-1].endswith(".py"):
        assert any(b.file == words[-1] for b in BLOCKS)
    elif program == "make":
        targets = re.findall(r"^([a-z0-9%-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
        assert re.sub(r"-[1-8]$", "-%", next(word for word in words[1:] if "=" not in word)) in targets
    elif program == "pip":
        extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
        assert {e for word in words for e in ",".join(re.findall(r"\[(.+)\]", word)).split(",") if e} <= {*extras}
    elif program.startswith("python"):
        if words[1] == "-m":
            assert importlib.util.find_spec(words[2]) is not None
        else:
            assert (ROOT / words[1]).is_file() or any(b.file == words[1] for b in BLOCKS)
    else:
        assert elsewhere(command), "teach this test what that command is"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_an_option_that_the_text_names_exists(page):
    text = re.sub(r"^```.*?^```$", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.MULTILINE)
    _, parsers = options.build_parsers()
    takes = {name: {*parser._option_string_actions} for name, parser in parsers.items()}
    for code in re.findall(r"`([^`]+)`", text):
        first, *words = code.partition(" && ")[0].split()
        if first == "manyhands" and words and not words[0].startswith("-"):
            assert {word for word in words if word.startswith("--")} <= takes[words[0]], code
        elif first.startswith("--"):
            assert first.partition("=")[0] in OTHERS.union(BENCHMARKS, *takes.values()), code


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_a_file_that_the_text_names_exists(page):
    """Beside the repository's root the text counts from the package's folder."""
    for path in re.findall(r"`([\w./]+/[\w./]*\.(?:py|cpp|md))`", page.read_text(encoding="utf-8")):
        assert (ROOT / path).exists() or (ROOT / "src" / "manyhands" / path).exists(), path


@pytest.mark.parametrize("block", PYTHON.values(), ids=PYTHON)
def test_an_example_names_what_the_library_has(block):
    tree, names = ast.parse(block.text), {"mh": manyhands}

    def meant(node):
        """The thing of the library that an expression such as ``mh.Task`` is, or None."""
        if isinstance(node, ast.Name):
            return names.get(node.id)
        if isinstance(node, ast.Attribute) and inspect.ismodule(owner := meant(node.value)):
            return getattr(owner, node.attr)
        return None

    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                module = getattr(node, "module", None) or alias.name
                if module.partition(".")[0] == "manyhands":
                    exec(ast.unparse(type(node)(**{**vars(node), "names": [alias]})), names)
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            meant(node)
        elif isinstance(node, ast.Call) and callable(called := meant(node.func)):
            takes = inspect.signature(called).parameters
            if not any(p.kind is p.VAR_KEYWORD for p in takes.values()):
                assert {k.arg for k in node.keywords if k.arg} <= {*takes}


def anchors(page):
    """What a link into a page can name, as GitHub and the site derive it from headings."""
    for heading in re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE):
        yield re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-")


@pytest.mark.parametrize("page", [*PAGES, ROOT / "CHANGELOG.md"], ids=lambda page: page.name)
def test_a_link_leads_somewhere(page):
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
        if "://" in target:
            continue
        path, _, anchor = target.partition("#")
        there = (page.parent / path).resolve() if path else page
        assert there.exists(), target
        assert not anchor or anchor in anchors(there), target


def test_the_results_and_the_readmes_figures_are_the_stored_ones():
    script = runpy.run_path(str(ROOT / "docs" / "results.py"))
    page, readme = (path.read_text(encoding="utf-8") for path in (script["PAGE"], ROOT / "README.md"))
    assert script["fill_tables"](page) == page, "run python docs/results.py"
    assert set(re.findall(r"<!-- generated: (.+) -->", page)) == set(script["TABLES"])
    picture = script["PICTURE"].read_text(encoding="utf-8")
    for name in script["PICTURED"]:
        cases = [x for title, x in script["load"](name)["figures"].items() if script["MEAN"] not in title]
        assert all(script["format_ratio"](script["get_median"](case["plain / ours"])) in picture for case in cases)
    for name in ("programs", "applications"):
        assert f"{script['load'](name)['figures']['geometric mean']['plain / ours']:.2f} times" in readme


def test_the_results_name_the_compressors_that_fall_behind_or_diverge():
    describe = runpy.run_path(str(ROOT / "docs" / "results.py"))["describe_compressors"]
    figures = {
        "cnn, int8, sgd(lr=0.05, momentum=0.9)": {"behind dense": 0.005},
        "cnn, entropy(of='strom(threshold=0.1)'), sgd": {"behind dense": 0.006},
        "cnn, one_bit, sgd": {},
        "gpt, none, adamw": {"behind dense": 0.0, "score": 2.0},
        "gpt, none, sgd": {"behind dense": 0.0, "score": 2.2},
        "gpt, top_k, sgd": {"behind dense": 0.006},
    }
    describe.__globals__["load"] = lambda _: {"figures": figures}
    assert ": on the `cnn`, `entropy`, `one_bit`; on the `gpt`, none. " in describe()
    assert describe().endswith(" 10 % behind AdamW.")


def test_the_staged_site_has_every_page_link_and_option(tmp_path):
    site = tmp_path / "site"
    runpy.run_path(str(ROOT / "docs" / "pages.py"))["stage"](site)
    navigation = (ROOT / "mkdocs.yml").read_text(encoding="utf-8").partition("\nnav:")[2].partition("\n\n")[0]
    assert {page.name for page in site.glob("*.md")} == set(re.findall(r"[\w-]+\.md", navigation))
    for page in site.glob("*.md"):
        for path in re.findall(r"\]\(([^)#:\s]+)[)#]", page.read_text(encoding="utf-8")):
            assert (site / path).is_file(), f"{page.name}: {path}"
    train = (site / "commands.md").read_text(encoding="utf-8").partition("## train\n")[2].partition("\n## ")[0]
    in_tables = set(re.findall(r"--?[\w-]+", " ".join(re.findall(r"^\| `(.+?)` \|", train, re.MULTILINE))))
    _, parsers = options.build_parsers()
    assert in_tables == {*parsers["train"]._option_string_actions} - {"-h", "--help"}


def test_the_design_lists_the_layers_that_are_enforced():
    config = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    table = (ROOT / "docs" / "design.md").read_text(encoding="utf-8").partition("## Layers")[2].partition("\n## ")[0]
    shown = [set(re.findall(r"\w+", cell)) for cell in re.findall(r"(?m)^\| (`.*?) \|", table)]
    (layers,) = [x["layers"] for x in config["tool"]["importlinter"]["contracts"] if x["id"] == "layers"]
    packages = {path.parent.name for path in (ROOT / "src" / "manyhands").glob("*/__init__.py")}
    assert shown == [names for layer in layers if (names := set(layer.split(" | ")) & packages)]


# -- slow: run it all --------------------------------------------------------------------------------------------------


def shorter_command(words):
    """A few steps on little data, in place of what a reader would wait for."""
    command, *rest = words
    if command in ("train", "simulate", "predict", "plan", "search"):
        for name in ("--epochs", "--steps"):
            if name in rest:
                at = rest.index(name)
                del rest[at : at + 2]
        rest += ["--steps", "8" if "--resume" in rest else "4"]
    if "--time-limit" in rest:
        rest[rest.index("--time-limit") + 1] = "3"
    if command == "study":
        rest += ["--steps", "4", "--repeats", "1", "--no-predict"]
    if command == "calibrate" or (command == "study" and not any(word.endswith(".toml") for word in rest)):
        rest.append("--quick")
    return [command, *(SMALL.get(word, word) for word in rest)]


def shorter_script(text):
    text = re.sub(r"\bepochs=\d+", "steps=4", text)
    for name, small in SMALL.items():
        text = text.replace(f'"{name}"', repr(small))
    return text


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Where a reader stands, with a home of its own for what is measured."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def write_files(page, folder):
    for block in blocks(page):
        if block.file:
            (folder / block.file).write_text(shorter_script(block.text), encoding="utf-8")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "page", [pytest.param(PAGES[0], marks=pytest.mark.e2e), *SELF_CONTAINED_PAGES[1:]], ids=lambda page: page.name
)
def test_the_examples_of_a_page_run(page, folder):
    write_files(page, folder)
    script = "\n".join(b.text for b in blocks(page) if b.language == "python" and not b.file)
    if not script:
        pytest.skip("no examples")
    (folder / "example.py").write_text(shorter_script(script), encoding="utf-8")
    done = subprocess.run([sys.executable, "example.py"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("page", SELF_CONTAINED_PAGES, ids=lambda page: page.name)
def test_the_commands_of_a_page_run(page, folder, capfd, monkeypatch):
    write_files(page, folder)
    # As in an activated environment, which has its own python and mpirun.
    monkeypatch.setenv("PATH", os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]))
    mine = [c for b in blocks(page) if b.language == "sh" for c in commands(b) if not elsewhere(c)]
    if not mine:
        pytest.skip("no commands")
    shutil.copytree(ROOT / "examples", folder / "examples")
    for command in mine:
        program, *words = shlex.split(command)
        if program == "manyhands" and words[0] not in ("accelerate", "sweep"):  # which replace or fork their process
            status = cli.main(shorter_command(words))
        elif "manyhands" not in words:
            status = subprocess.run([program, *words], check=False).returncode
        else:
            at = words.index("manyhands") + 1
            own = [program, *words[:at], *shorter_command(words[at:])]
            status = subprocess.run(own, check=False).returncode
        assert status == 0, f"{command}\n{capfd.readouterr().err}"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_readmes_first_example_learns(folder):
    first, *_ = (b for b in blocks(ROOT / "README.md") if b.language == "python")
    (folder / "example.py").write_text(first.text, encoding="utf-8")
    done = subprocess.run([sys.executable, "example.py"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    accuracy, step_s = map(float, done.stdout.split())
    assert accuracy > 0.36  # of three classes drawn by chance: better than guessing on what it was trained on
    assert step_s > 0
    assert (folder / "runs" / "first" / "summary.json").is_file()
