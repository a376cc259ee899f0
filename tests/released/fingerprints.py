"""A pytest plugin that leaves out the tests which another run has already covered, in this release or another.

A test case's fingerprint is a hash of its parameters' ids and its code, with all helpers, fixtures and constants that
it reaches in the tests' folder. Its name, docstrings and marks for scheduling do not count. A test that can find files
of its release has no fingerprint and always runs, unless it runs an example or a page, whose code is then hashed too.
"""

import ast
import collections
import functools
import hashlib
import re
from pathlib import Path

import pytest

from manyhands._internal.moved import update_paths

SCHEDULING_MARK = re.compile(r"pytest\.mark\.(timeout|slow|wide|covering|e2e|measures)\b")
#: The key of a module's statements that concern all of it: its marks, its hooks, and those that bind no name.
ALWAYS = ""


def pytest_addoption(parser):
    parser.addoption("--covered", type=Path, help="a file with the fingerprints of the tests to leave out")
    parser.addoption("--write-fingerprints", type=Path, help="a file for those of the selected tests")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    yield
    fingerprints = {item: take_fingerprint(item) for item in items}
    if path := config.getoption("covered"):
        covered = set(path.read_text().split())
        config.hook.pytest_deselected(items=[item for item in items if fingerprints[item] in covered])
        items[:] = [item for item in items if fingerprints[item] not in covered]
    is_first_process = getattr(config, "workerinput", {}).get("workerid", "gw0") == "gw0"
    if is_first_process and (path := config.getoption("write_fingerprints")):
        path.write_text("".join(f"{fingerprints[item]}\n" for item in items if fingerprints[item]))


def take_fingerprint(item):
    """Return a hash of all that decides what a test case does, or None if that is not known."""
    root = item.config.rootpath
    name, case = re.fullmatch(r"(\w+)(.*)", item.nodeid.partition("::")[2], re.DOTALL).groups()
    code, finds_files = read_reached_code(root, item.path, name, tuple(item.fixturenames))
    programs = []
    if finds_files:
        read = read_examples if item.path.name == "test_examples.py" else read_pages
        programs = item.get_closest_marker("slow") and (read(root, case, code) or read(root, code, code))
        if not programs:
            return None
    return hashlib.sha256(repr([code, case, programs]).encode()).hexdigest()


def read_examples(root, text, _code):
    """Return the files of the examples that a text names, and their lines in the examples' README."""
    folder, found = root / "examples", []
    for example in sorted(folder.glob("[a-z]*")):
        if re.search(rf"\b{example.name}\b", text):
            files = filter(Path.is_file, [example, *sorted(example.glob("*"))])
            found += [(path.name, path.read_bytes()) for path in files]
            found += re.findall(rf"^\| \[{example.name}\b.*", (folder / "README.md").read_text("utf-8"), re.MULTILINE)
    return found


def read_pages(root, text, code):
    """Return the blocks of the pages that a text names: those that are files, and those in a language of ``code``."""
    pages = [page for page in sorted([*root.glob("*.md"), *root.glob("docs/*.md")]) if page.name in text]
    pattern = re.compile(r"^```(\w*)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
    blocks = [block for page in pages for block in pattern.findall(page.read_text("utf-8"))]
    return [page.name for page in pages] + [(kind, x) for kind, x in blocks if x.startswith("# ") or repr(kind) in code]


@functools.cache
def read_reached_code(root, path, test, fixtures):
    """Return the code of a test with all top-level statements that it reaches, and whether it uses ``__file__``."""
    conftests = [folder / "conftest.py" for folder in path.parents if folder.is_relative_to(root)]
    waiting = [(path, test), *((file, name) for file in (path, *conftests) if file.exists() for name in fixtures)]
    reached, texts = set(), set()
    while waiting:
        file, name = place = waiting.pop()
        if place in reached:
            continue
        reached.add(place)
        for text, places in describe_name(root, file, name):
            # The automatic fixtures of all tests guard against leaks and save time.
            if not (file == root / "tests/conftest.py" and "autouse=True" in text):
                texts.add(text.replace(f" {test}(", " test(") if place == (path, test) else text)
                waiting += places + [(file, ALWAYS)] * (file != root / "tests/conftest.py")
    return "\n".join(sorted(texts)), any(name == "__file__" for _, name in reached)


@functools.cache
def describe_name(root, path, name):
    """Return the code of each statement that binds a name in a module, with the files and names that it may use."""
    return [(format_code(node), list(iter_uses(root, path, node))) for node in index_module(path).get(name, ())]


def format_code(node):
    """Return a statement in a form that stays the same when a module moves. The tests' own code is hashed anyway."""
    text = ast.unparse(node)
    text = re.sub(r"\bfrom ([\w.]+) import (\w+)(?: as (\w+))?", lambda m: f"{m[3] or m[2]} = {m[1]}.{m[2]}", text)
    return re.sub(r"\btests(?:\.(\w+))+", r"tests.\1", update_paths(text))


def iter_uses(root, path, statement):
    for node in ast.walk(statement):
        if isinstance(node, ast.Name):
            yield path, node.id
        elif isinstance(node, ast.ImportFrom | ast.Import):
            for alias in node.names:
                yield from iter_imported(root, ".".join(filter(None, [getattr(node, "module", ""), alias.name])))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):  # a spec, or a script's text
            yield from ((path, word) for word in re.findall(r"\b(?!__)\w+", node.value))
            for dotted in re.findall(r"\btests(?:\.\w+)+", node.value):
                yield from iter_imported(root, dotted)


def iter_imported(root, dotted):
    """Yield the file and name that a dotted name stands for among the tests. For a module, yield all its names."""
    parts = dotted.split(".")
    if parts[0] != "tests" or parts[1:2] == ["guards"]:  # which only look for leaks
        return
    for length in range(len(parts), 0, -1):
        place = root.joinpath(*parts[:length])
        if (path := place / "__init__.py" if place.is_dir() else place.with_suffix(".py")).exists():
            yield from ((path, name) for name in parts[length : length + 1] or index_module(path))
            return


class Normalizer(ast.NodeTransformer):
    """Drops docstrings and marks for scheduling, and gives each imported name a statement of its own."""

    def generic_visit(self, node):
        if isinstance(node, ast.Module | ast.FunctionDef | ast.ClassDef) and ast.get_docstring(node):
            node.body = node.body[1:]
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            node.decorator_list = drop_scheduling_marks(node.decorator_list)
        if isinstance(node, ast.keyword) and node.arg == "marks":
            node.value = ast.List(drop_scheduling_marks(getattr(node.value, "elts", [node.value])))
        if isinstance(node, ast.Import | ast.ImportFrom):
            aliases = [ast.alias(x.name, None if x.asname == x.name else x.asname) for x in node.names]
            return [type(node)(**vars(node) | {"names": [alias]}) for alias in aliases]
        return super().generic_visit(node)


@functools.cache
def index_module(path):
    """Return a module's top-level statements by the names that they bind."""
    statements = collections.defaultdict(list)
    for node in Normalizer().visit(ast.parse(path.read_text("utf-8"))).body:
        if (names := list_bound_names(node)) == ["pytestmark"]:
            statements[ALWAYS] += drop_scheduling_marks(getattr(node.value, "elts", [node.value]))
        else:
            for name in names or [ALWAYS]:
                statements[name].append(node)
    return dict(statements)


def list_bound_names(statement):
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return [alias.asname or alias.name.partition(".")[0] for alias in statement.names]
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [] if statement.name.startswith("pytest_") else [statement.name]
    if isinstance(statement, ast.Assign | ast.AnnAssign | ast.AugAssign):
        targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
        return [node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name)]
    return []


def drop_scheduling_marks(marks):
    return [mark for mark in marks if not SCHEDULING_MARK.match(ast.unparse(mark))]
