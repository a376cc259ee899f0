"""What the source may not contain: code that unpickles or evaluates what came from outside, stray prints, and what is
special about a strategy or a transport anywhere but in its own file (it declares it, see `interfaces.Strategy` and
`communication.transport`).
"""

import ast
import functools
import gc
import re
from pathlib import Path

import pytest

from manyhands.communication import transports
from manyhands.communication.compression import compressors
from manyhands.parallel.strategies import strategies
from manyhands.parallel.strategies.robust import aggregations
from manyhands.tasks.data import datasets
from manyhands.tasks.models import models

SOURCE = Path(__file__).parent.parent / "src"
FILES = sorted(SOURCE.rglob("*.py"))

#: Reading what these wrote runs code of the writer's choice.
UNPICKLERS = {"pickle", "cPickle", "_pickle", "cloudpickle", "dill", "marshal", "shelve", "joblib"}
#: Methods that pickle what they move or store: torch.distributed's object collectives and torch's own file format.
PICKLING_CALLS = {
    "all_gather_object",
    "gather_object",
    "send_object_list",
    "recv_object_list",
    "broadcast_object_list",
    "scatter_object_list",
}


@functools.cache
def parse(source: str) -> ast.Module:
    """Parse a text once for all tests of this file."""
    return ast.parse(source)


@functools.cache
def list_examined_nodes(source: str) -> list[ast.AST]:
    """Return the imports, comparisons and calls of a text."""
    kinds = ast.Import, ast.ImportFrom, ast.Compare, ast.Call
    return [node for node in ast.walk(parse(source)) if isinstance(node, kinds)]


@pytest.fixture(scope="module", autouse=True)
def paused_collector():
    """Pause the garbage collector, which would scan the trees of all source files again and again."""
    gc.disable()
    yield
    parse.cache_clear()
    list_examined_nodes.cache_clear()
    gc.enable()


def find_violations(source: str, *, may_print: bool = False) -> list[str]:
    """List each forbidden construct of a file as ``line: description``."""
    violations = []
    for node in list_examined_nodes(source):
        match node:
            case ast.Import():
                modules = [alias.name for alias in node.names]
            case ast.ImportFrom():
                modules = [node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)]
            case _:
                modules = []
        violations += [f"{node.lineno}: imports {m}" for m in modules if UNPICKLERS & set(m.split("."))]
        comparison = ast.unparse(node) if isinstance(node, ast.Compare) else ""
        if "strategy.name" in comparison:
            violations.append(f"{node.lineno}: compares a strategy's name")
        if "transport" in comparison:
            words = {part.value for part in ast.walk(node) if isinstance(part, ast.Constant)}
            violations += [f"{node.lineno}: compares a transport's name" for _ in words & set(transports)]
        if isinstance(node, ast.Call):
            violations += [f"{node.lineno}: {what}" for what in _bad_call(node, may_print=may_print)]
    return violations


def _bad_call(call: ast.Call, *, may_print: bool) -> list[str]:
    violations = []
    name = ast.unparse(call.func)
    last = name.rpartition(".")[2]
    if name in ("eval", "exec", "compile", "builtins.eval", "builtins.exec"):
        violations.append(f"calls {name}")
    if last in PICKLING_CALLS or last.endswith("_object_list"):
        violations.append(f"calls {name}")
    if name in ("torch.load", "torch.save", "yaml.load", "yaml.unsafe_load", "yaml.full_load"):
        violations.append(f"calls {name}")
    if any(k.arg == "weights_only" and ast.unparse(k.value) != "True" for k in call.keywords):
        violations.append("weights_only is not True")
    if any(k.arg == "allow_pickle" and ast.unparse(k.value) != "False" for k in call.keywords):
        violations.append("allow_pickle is not False")
    if name in ("__import__", "importlib.import_module", "import_module") and call.args:
        argument = call.args[0]
        if isinstance(argument, ast.Constant) and str(argument.value).partition(".")[0] in UNPICKLERS:
            violations.append(f"imports {argument.value}")
    if name == "print" and not may_print:
        violations.append("prints")
    return violations


def test_multiprocessings_own_unpickler_reads_only_from_the_inherited_pipes():
    readers = {path.name for path in FILES if "ForkingPickler.loads" in path.read_text(encoding="utf-8")}
    assert readers == {"object_transfer.py"}


#: The files of tests that may sleep: the helpers for waiting, the leak guard's grace period, a transport that polls.
MAY_SLEEP = {"waiting.py", "guards.py", "communication/post.py", "test_source.py"}
#: Applied to the text, so that it also finds sleeps in the scripts that tests write.
SLEEP = re.compile(r"\bsleep\(|\btime\.sleep\b|\bfrom time import .*\bsleep\b")


def test_no_test_sleeps():
    """Wait for an event, or use `tests.waiting`."""
    tests = Path(__file__).parent
    sleeps = [
        f"{name}:{number}"
        for path in tests.rglob("*.py")
        if (name := path.relative_to(tests).as_posix()) not in MAY_SLEEP
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if SLEEP.search(line)
    ]
    assert not sleeps


@pytest.mark.parametrize(
    ("text", "is_sleep"),
    [
        ("time.sleep(1)", True),
        ("Thread(target=time.sleep)", True),
        ("from time import monotonic, sleep as pause", True),
        ("wait_until_asleep(pid)", False),
    ],
)
def test_sleeps_are_recognized(text, is_sleep):
    assert bool(SLEEP.search(text)) == is_sleep


def test_source_files_are_found():
    assert FILES


def test_every_source_file_is_safe():
    assert [f"{path}:{violation}" for path in FILES for violation in find_file_violations(path)] == []


def find_file_violations(path):
    may_print = path.relative_to(SOURCE / "manyhands").parts[0] == "cli"
    return find_violations(path.read_text(encoding="utf-8"), may_print=may_print)


@pytest.mark.parametrize(
    "text",
    [
        "import pickle",
        "import torch.pickle as p",
        "from pickle import loads",
        "from torch.distributed import _pickle",
        "import cloudpickle, dill",
        "from marshal import load",
        "import shelve",
        "importlib.import_module('pickle')",
        "__import__('dill')",
        "dist.broadcast_object_list(x)",
        "all_gather_object(out, x)",
        "safe_open(f, weights_only=False)",
        "load(f, weights_only=flag)",
        "np.load(f, allow_pickle=True)",
        "torch.load(f)",
        "torch.save(x, f)",
        "eval(text)",
        "exec(text)",
        "yaml.load(text)",
        "def f():\n    print(1)",
        "plan.strategy.name == 'ssp'",
        "strategy.name in cut_strategies",
        "plan.transport == 'gloo'",
        "given.get('transport') in ('shared', 'threads')",
    ],
)
def test_each_forbidden_construct_is_found(text):
    assert len(find_violations(text)) >= 1


@pytest.mark.parametrize(
    "text",
    ["model.eval()", "ast.literal_eval(text)", "yaml.safe_load(text)", "re.compile(text)", "torch.compile(model)"],
)
def test_similar_harmless_calls_are_accepted(text):
    assert find_violations(text) == []


def test_the_command_line_may_print():
    assert find_violations("print(1)", may_print=True) == []


#: An extra of the bare name, or an installer that is given the bare name. ``name @ URL`` and paths do not match.
INSTALL_BY_NAME = re.compile(
    r"""\bmanyhands\[[^]]*\](?!\s*@)"""
    r"""|\b(?:pip[3x]?\s+install|uv\s+(?:add|tool\s+install)|poetry\s+add)\s+(?:[\w=.-]+ +)*?"""
    r"""["']?manyhands(?![\w/\[-]|\s*@)"""
)


def test_nothing_advises_installing_the_package_by_name():
    """The name belongs to another project on PyPI."""
    root = SOURCE.parent
    folders = ("src", "docs", "examples", "benchmarks", "validation", ".github")
    paths = [*root.iterdir(), *(path for folder in folders for path in (root / folder).rglob("*"))]
    suffixes = ("", ".py", ".md", ".txt", ".toml", ".yml", ".html", ".ipynb", ".cff")
    violations = [
        f"{path.relative_to(root)}: {match[0]}"
        for path in paths
        if path.is_file() and path.suffix in suffixes
        for match in INSTALL_BY_NAME.finditer(path.read_text(encoding="utf-8", errors="replace"))
    ]
    assert not violations


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install manyhands", True),
        ("a plain `pip install manyhands` does", True),
        ("python -m pip install --upgrade torch manyhands==0.1", True),
        ("pip install 'manyhands[{extra}]'", True),
        ('the extra "manyhands[mpi]"', True),
        ("uv add manyhands", True),
        ('pip install ".[mpi]"', False),
        ("pip install ./manyhands", False),
        ("pip install manyhands/", False),
        ("pip install manyhands-0.1.0-py3-none-any.whl", False),
        ('pip install "manyhands[mpi] @ git+file:///clone"', False),
        ("pip install .\nmanyhands train", False),
    ],
)
def test_installing_by_name_is_recognized(text, is_by_name):
    assert bool(INSTALL_BY_NAME.search(text)) == is_by_name


#: Registered modules that other packages may import directly, each with its reason.
CORE = {
    "manyhands.parallel.strategies.synchronous",  # the default, and the baseline for others
    "manyhands.communication.compression.flexpoint",  # a number format, too
    "manyhands.tasks.data.built_in.mnist",  # `doctor` looks for its files
    "manyhands.tasks.models.architectures.cnn",  # its layout of images is a module that tensor parallelism handles
}


@functools.cache
def imported_from(path: Path) -> set[str]:
    """Return the modules that the ``from … import …`` statements of a file may name."""
    nodes = [node for node in list_examined_nodes(path.read_text(encoding="utf-8")) if isinstance(node, ast.ImportFrom)]
    return {name for node in nodes for alias in node.names for name in (node.module, f"{node.module}.{alias.name}")}


@pytest.mark.parametrize("table", [strategies, aggregations, compressors, models, datasets], ids=lambda t: t.kind)
def test_registered_modules_are_imported_only_through_their_registry(table):
    """So the core knows a scheme that few people use as it knows a user's own: by its name."""
    listed = {table[name].partition(":")[0] for name in table} - CORE
    homes = {module: re.sub(r"(\.built_in|\.architectures)?\.\w+$", "", module) for module in listed}
    violations = []
    for path in FILES:
        package = ".".join(path.relative_to(SOURCE).parent.parts)
        if package != "manyhands":  # whose names are looked up when asked for
            home = re.sub(r"\.(built_in|architectures|common)$", "", package)
            violations += [f"{path.name} imports {m}" for m in imported_from(path) & listed if homes[m] != home]
    assert not violations


def test_every_public_method_has_a_docstring_or_inherits_one():
    files = [path for path in FILES if path.parent.name != "integrations"]  # whose bases other libraries document
    classes = [
        node
        for path in files
        for node in parse(path.read_text(encoding="utf-8")).body
        if isinstance(node, ast.ClassDef)
    ]

    def methods(kind):
        return [node for node in kind.body if isinstance(node, ast.FunctionDef) and not node.name.startswith("_")]

    def documented(kind, seen=()):
        names = {ast.unparse(base).partition("[")[0].rpartition(".")[2] for base in kind.bases}
        bases = [base for base in classes if base.name in names and base not in (kind, *seen)]
        own = {method.name for method in methods(kind) if ast.get_docstring(method)}
        return own.union(*(documented(base, (kind, *seen)) for base in bases))

    # A class implements a protocol without naming it, and torch documents `forward` and `backward`.
    protocols = [kind for kind in classes if "Protocol" in map(ast.unparse, kind.bases)]
    known = {"forward", "backward", "extra_repr"}.union(*map(documented, protocols))
    public = [kind for kind in classes if not kind.name.startswith("_")]
    missing = {kind.name: {m.name for m in methods(kind)} - known - documented(kind) for kind in public}
    assert not {name: names for name, names in missing.items() if names}
