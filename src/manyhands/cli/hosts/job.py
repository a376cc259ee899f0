"""Turn a command line with ``--hosts`` into a `HostJob`: what the ranks run, and which files they need.

These are sent to the hosts:

- the script, the modules of each ``module:factory``, and the user's own modules that they import, with the other Python
  files of their packages
- ``--config``, and all that ``--send`` names
- up to a limit: the files and folders that other options name, and the files, not folders, among a script's arguments
- up to the same limit: the images that a table of training names
"""

import argparse
import contextlib
import itertools
import json
import logging
import math
import os
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands._internal import files, local_imports
from manyhands._internal.host.link_timeout import LINK_TIMEOUT_VARIABLE, read_link_timeout_s
from manyhands._internal.host_paths import LINKS_VARIABLE, get_host_path, get_local_path
from manyhands._internal.model_names import find_export, find_export_fingerprints, name_model_folder, read_export
from manyhands.communication.topology import parse_mesh
from manyhands.errors import BadInput
from manyhands.launch.hosts.checks import WorkerRequest
from manyhands.launch.hosts.files.names import format_names, is_below, is_private, iter_parents
from manyhands.launch.hosts.files.start import MAX_DATA_FILES
from manyhands.launch.hosts.job import (
    PYTHON_OPTIONS_VARIABLE,
    TORCHRUN_VARIABLE,
    HostJob,
    InputFiles,
    iter_path_candidates,
)
from manyhands.launch.script.launcher import check_program, list_python_options
from manyhands.planning.cluster.file import check_calibration_file
from manyhands.scripts.run.source import ScriptSource, check_script
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.tasks.data.user_files.spec import is_path, parse_file_spec
from manyhands.training.logging.trace import check_replaceable
from manyhands.training.task import Task

log = logging.getLogger(__name__)

MAX_RANKS = 2**16
#: The fields of a task that decide how its table is read.
_TABLE_SETTINGS = ("model", "data", "target_column", "test_data")
_QUOTED_PATH = re.compile(r"""["']([\w.][\w ./+-]{0,200})["']""")
_FACTORY_MODULE = re.compile(r"(?<![\w./-])([A-Za-z_][\w.]*):[A-Za-z_]")
#: Folders that all link to each other have a factorial number of paths.
MAX_PATHS_PER_FOLDER = 100
_TOOL_ENTRY = re.compile(r"\.(?:git|hg|svn|idea|vscode|[nt]ox|ipynb_checkpoints|(?:mypy|pytest|ruff)_cache|DS_Store)")
_PERSONAL_ENTRY = re.compile(
    r"\.(?:env(?:rc|\..*)?|.*(?:secret|credential|token|_history).*|netrc|npmrc|pgpass|pypirc"
    r"|aws|azure|cache|config|docker|gnupg|kaggle|kube|ssh)"
)
#: A read of a variable by its literal name; not an assignment to it.
_READ = re.compile(
    rb"""(?:getenv\(|environ(?:\[|\.(?:get|pop|setdefault)\())\s*["'](\w+)["'](?!]\s*=[^=])"""
    rb"""|["'](\w+)["'] (?:not )?in (?:os\.)?environ"""
)
#: These describe a machine or a login, so each host has its own; or manyhands sets them.
_OWN_TO_HOSTS = re.compile(
    r"HOME|USER|LOGNAME|SHELL|PWD|HOSTNAME|TMPDIR|TERM|DISPLAY|LANG|(?:PYTHON|LD_LIBRARY_)?PATH|VIRTUAL_ENV"
    r"|PYTHONHASHSEED|(?:LC|SSH|XDG|CONDA|MANYHANDS)_\w+"
)


def build_job(args: argparse.Namespace, words: Sequence[str]) -> tuple[HostJob, WorkerRequest]:
    """Return the job of a command line, given parsed and as its words, and what it says about the number of ranks."""
    options = vars(args)
    script_words = list(options.get("arguments", ()))
    own_words = _remove_hosts(words[words.index(args.command) + 1 : len(words) - len(script_words)])
    own_words = _remove_variable_values(own_words)
    if "cluster" in options:
        raise BadInput("--cluster with --hosts: the first describes machines, the second measures them. Choose one.")
    grace_s = _read_grace_s(options)
    if "is_module" in options:
        check_program(args.program, is_module=True)
    elif "script" in options:
        check_script(args.script)
    variables = read_variables(options)
    if args.command == "run":
        if ScriptSource(args.program, is_module="is_module" in options).is_for_torchrun:
            variables[TORCHRUN_VARIABLE] = "1"
        if python_options := list_python_options():
            variables[PYTHON_OPTIONS_VARIABLE] = json.dumps(python_options)
        variables |= _list_links(options)
    if args.command == "calibrate" and "out" not in options:
        options["out"] = Path("cluster.toml")
        own_words += ["--out", "cluster.toml"]
    if args.command == "calibrate":
        check_calibration_file(Path(options["out"]))
    task, plan = _read_tables(options)
    if "data" not in options and isinstance(data := task.get("data"), str) and (spec := _localize_data(data)):
        options["data"] = spec  # a path in a file cannot be replaced for each host
        own_words += ["--data", spec]
    if "trace" in options:  # rank 0 may not see the file here, which its own replaces
        check_replaceable(Path(options["trace"]))
    written = {name: Path(options[name]) for name in ("out", "trace") if name in options}
    placed = {name: _place_output(path) for name, path in written.items()}
    out = placed.pop("out", None) if args.command != "calibrate" else None
    collector = _InputCollector([*own_words, *script_words], list(written.values()))
    collector.add_command(options, own_words, [value for value in (task | plan).values() if isinstance(value, str)])
    if "data" in options:
        collector.add_table_images(options if "resume" in options else task | options)
    inputs = collector.build()
    if out is not None and any(p.resolve().is_relative_to(out.resolve()) for p in (Path(), *inputs.code.values())):
        raise BadInput(
            f"--out {options['out']} with --hosts: that folder is copied between machines, so it must not hold the "
            "current folder or the code. Name a folder of its own, such as runs/first."
        )
    job = HostJob(
        command=args.command,
        arguments=(*own_words, *script_words),
        out=out,
        hosts=args.hosts,
        outputs=tuple(placed.values()),
        renamed={t: str(_place_output(path)) for path in written.values() for t in collector.find_spellings(path)},
        inputs=inputs,
        variables=variables,
        resumes="resume" in options,
        shows_all_output="all_output" in options or TORCHRUN_VARIABLE in variables,
        grace_s=grace_s,
        any_network="any_network" in options,
    )
    return job, _build_request(args.command, task | plan | options)


def build_sweep_job(options: Mapping[str, Any], sweep: ScriptSweep, out: Path) -> HostJob:
    """Return the job that runs a sweep's trials on each host. The sweep fetches its results itself."""
    filled = (word for settings in sweep.outline for word in (*sweep.fill(settings), *sweep.list_edits(settings)))
    words = list(dict.fromkeys(x for x in filled if any(map(os.path.exists, iter_path_candidates(x)))))
    named = {"send": [*options.get("send", ()), *map(Path, sweep.code)], "arguments": words}
    collector = _InputCollector(words, [out])
    if sweep.is_module:
        collector.add_command({**named, "is_module": True, "program": sweep.words[0]}, (), ())
    else:
        script = next((Path(x) for x in sweep.words if x.endswith(".py") and os.path.isfile(x)), None)
        collector.add_command({**named, "script": script}, (), ())
    return HostJob(
        command="sweep",
        arguments=tuple(words),
        hosts=options["hosts"],
        inputs=collector.build(),
        variables=dict(sweep.variables) | read_variables(options) | _list_links(options),
        entry="manyhands.scripts.sweep.spool",
        grace_s=_read_grace_s(options),
        has_peers=False,
    )


def _read_grace_s(options: Mapping[str, Any]) -> float:
    if options.get("grace", 0) < 0:
        raise BadInput(f"--grace {options['grace']:g}: a duration is 0 or more. Use e.g. --grace 3600.")
    if "detach" in options and options.get("grace") == 0:
        raise BadInput("--grace 0 with --detach: the workers would stop as soon as the command has left. Leave it out.")
    return float(options.get("grace", math.inf if "detach" in options else HostJob.grace_s))


def _list_links(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the variable by which a script finds what ``--send`` names above the current folder."""
    sent = [os.path.normpath(path) for path in options.get("send", ())]
    links = {path: get_host_path(path) for path in sent if Path(path).parts[:1] == (os.pardir,)}
    return {LINKS_VARIABLE: json.dumps(links)} if links else {}


def list_unsent_files(job: HostJob) -> list[str]:
    """Return the files and folders here that a script's code or arguments name, and that hosts do not get."""
    texts = {typed for word in job.arguments for typed in iter_path_candidates(word)}
    for file in (file for file in job.inputs.code.values() if file.suffix == ".py"):
        with contextlib.suppress(OSError):  # sending it reports that
            texts.update(_QUOTED_PATH.findall(file.read_text(errors="replace")))
    out = job.out_name
    sent = {*job.inputs.code, *(name for files in job.inputs.data.values() for name in files), f"{out}/"}
    sent |= {folder for name in sent for folder in iter_parents(name)}
    paths = {path for path in map(os.path.normpath, texts) if is_below(path, os.curdir)} - sent
    return sorted(path for path in paths if os.path.exists(path) and not is_below(path, out))


def _remove_hosts(words: Sequence[str]) -> list[str]:
    pairs = itertools.pairwise(["", *words])
    return [word for before, word in pairs if "--hosts" not in (before, word.partition("=")[0])]


def _remove_variable_values(words: Sequence[str]) -> list[str]:
    """Leave only the names in ``--env``. Messages repeat the arguments, and the run's folder keeps some messages."""
    return [
        word.partition("=")[0] if before == "--env" else re.sub(r"(?s)^(--env=\w+)=.*", r"\1", word)
        for before, word in itertools.pairwise(["", *words])
    ]


def _read_tables(options: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the task and the plan in ``--config``, or in the folder of a resumed run. The ranks report mistakes."""
    is_stored = "config" not in options and "resume" in options and "out" in options
    file = options["out"] / "plan.toml" if is_stored else options.get("config")
    if file is None:
        return {}, {}
    with contextlib.suppress(OSError, ValueError, TypeError):
        tables = files.parse_toml(files.read(file))
        task, plan = dict(tables.get("task", {})), dict(tables.get("plan", {}))
        decided = ("workers", "mesh", "threads", "device", "shares") if is_stored else ()
        if is_stored:
            plan["stored_workers"] = plan.get("workers")
        return task, {name: value for name, value in plan.items() if name not in decided}
    return {}, {}


def _localize_data(spec: str) -> str | None:
    """Return a data spec that names a file, with the path that it has here; None if there is no such file.

    A run stores the path on rank 0's host, which may lie in a working folder.
    """
    if parse_file_spec(spec) is None:
        return None
    found = {typed: local for typed in iter_path_candidates(spec) if os.path.exists(local := get_local_path(typed))}
    for typed, local in found.items():  # the data, and any test file
        spec = (
            local
            if typed == spec
            else spec.replace(repr(typed), repr(local))
            if repr(typed) in spec
            else spec.replace(typed, local)
        )
    return spec if found else None


def _place_output(path: Path) -> Path:
    """Return the path of an output on all hosts: in their working folders if it lies in the current folder here."""
    relative = Path(os.path.relpath(path))
    return Path(os.path.abspath(path)) if relative.parts[:1] == (os.pardir,) else relative


def _build_request(command: str, settings: Mapping[str, Any]) -> WorkerRequest:
    def get_count(name: str) -> int | None:
        value = settings.get(name)
        return value if isinstance(value, int) and value > 0 else None

    if isinstance(settings.get("workers"), int) and not 0 < settings["workers"] <= MAX_RANKS:
        raise BadInput(f"--workers {settings['workers']}: it is the number of workers on all hosts, such as 4.")
    total, option = get_count("workers"), "--workers"
    if total is None and "=" in str(settings.get("mesh", "")):
        total, option = parse_mesh(str(settings["mesh"])).size, "--mesh"
    elif total is None and "," in str(settings.get("shares", "")):
        total, option = str(settings["shares"]).count(",") + 1, "--shares"
    # The model is unknown here, and so is whether more workers would learn the same. Each host gets one.
    limit = {"check": 2, "advise": 1, "run": 1, "train": 1, "predict": 1, "search": 1}.get(command)
    if command == "search" and "batch_per_worker" not in settings:  # which compares more with one on each host
        from manyhands.training.plan.placement import MIN_SAMPLES_PER_WORKER

        batch_size = get_count("batch_size") or Task(model=settings.get("model", Task.model)).batch_size
        limit = batch_size // MIN_SAMPLES_PER_WORKER
    return WorkerRequest(
        total,
        option,
        limit=limit,
        threads=get_count("threads") or 1,
        uses_gpus=settings.get("device") != "cpu",
        least=_count_least_ranks(settings, get_count("stored_workers")),
    )


def _count_least_ranks(settings: Mapping[str, Any], stored_workers: int | None) -> int:
    """Return the workers and servers that a plan has on any machine. The ranks report mistakes."""
    if named := {name: settings[name] for name in ("strategy", "compress", "shard") if name in settings}:
        from manyhands.training.plan import Plan, PlanEnvironment, parse_strategy  # which imports torch
        from manyhands.training.plan.placement import count_default_workers

        with contextlib.suppress(BadInput):
            plan = Plan(**named)
            workers = stored_workers or count_default_workers(plan, PlanEnvironment(cores=1))
            return workers + (parse_strategy(plan.strategy).count_server_ranks(in_memory=False) if workers > 1 else 0)
    return stored_workers or 1


class _InputCollector:
    """Collects the `InputFiles` of a command line with these ``words``. Folders in ``outputs`` are left out."""

    def __init__(self, words: Sequence[str], outputs: Sequence[Path]) -> None:
        self._words = words
        self._outputs = outputs
        self._left_out: dict[Path, str] = {}  # with the reason
        self._code: dict[str, Path] = {}
        self._data: dict[str, dict[str, Path]] = {}
        self._relocated: dict[str, str] = {}
        self._import_paths: list[str] = []

    def build(self) -> InputFiles:
        """Return what has been added, and warn of what its folders lack."""
        sent = set(self._code).union(*self._data.values())
        sent |= {folder for name in sent for folder in iter_parents(name)}
        unsent = {str(path): reason for path, reason in self._left_out.items() if get_host_path(path) not in sent}
        for reason in dict.fromkeys(unsent.values()):
            log.warning("hosts do not get %s (%s)", format_names(x for x in unsent if unsent[x] == reason), reason)
        return InputFiles(self._code, self._data, self._import_paths, self._relocated)

    def find_spellings(self, path: Path) -> list[str]:
        """Return the ways in which the command line writes a path."""
        return [typed for word in self._words for typed in iter_path_candidates(word) if Path(typed) == path]

    def add_command(self, options: Mapping[str, Any], own_words: Sequence[str], stored: Sequence[str]) -> None:
        """Add all that a command names; ``stored`` are the specs in its configuration file."""
        script, modules = (None, [options["program"]]) if "is_module" in options else (options.get("script"), [])
        modules += [f"{name}.__main__" for name in modules]
        self._add_modules(
            script, modules + [x for text in (*own_words, *stored) for x in _FACTORY_MODULE.findall(text)]
        )
        if script is not None:
            self._relocate(self.find_spellings(script), script.resolve())
        for path in [*options.get("send", ()), *filter(None, [options.get("config")])]:
            if not path.exists():
                raise BadInput(f"There is no {path} to send to the hosts. Name a file or folder on this machine.")
            self._code |= {get_host_path(entry): entry for entry in self._walk(path)}
            self._relocate(self.find_spellings(path), path)
        named = [
            typed for name in ("data_dir", "study") if name in options for typed in self.find_spellings(options[name])
        ]
        named += [options[name] for name in ("data", "test_data") if is_path(options.get(name))]
        if isinstance(model := options.get("model"), str) and name_model_folder(model) != model:
            named.append(model)
        for spec in [*(value for name, value in options.items() if isinstance(value, str) and name != "out"), *stored]:
            # Not "." or "/", which are more likely separators.
            named += [typed for typed in list(iter_path_candidates(spec))[1:] if typed.strip("./~")]
        for word in options.get("arguments", ()):
            named += filter(os.path.isfile, iter_path_candidates(word))
        for typed in named:
            path = Path(os.path.expanduser(typed))
            listed = filter(os.path.isfile, self._walk(path)) if os.path.exists(path) else ()
            if os.path.isdir(path) and (beside := find_export_fingerprints(path)):
                self._code[get_host_path(path / os.pardir / beside.name)] = beside
            if found := {get_host_path(file): file for file in itertools.islice(listed, MAX_DATA_FILES + 1)}:
                self._relocate([typed], path)
                if not found.keys() <= self._code.keys():
                    self._data[typed] = found

    def add_table_images(self, settings: Mapping[str, Any]) -> None:
        """Add the images that the table of ``--data``, and that of ``--test-data``, names for training."""
        if parse_file_spec(data := settings["data"]) is None:
            return
        from manyhands.tasks.data.user_files.image_paths import list_named_images  # which imports pyarrow

        task = Task(**{name: settings[name] for name in _TABLE_SETTINGS if name in settings})
        known: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            if "resume" in settings:
                known = dict(json.loads(Path(settings["out"], "data.json").read_bytes()))
            elif export := find_export(task.model):
                known = read_export(Path(export))["data"]
        is_absolute = any(os.path.isabs(os.path.expanduser(typed)) for typed in iter_path_candidates(data))
        for named in (named for named in list_named_images(task.data, known) if named.files):
            folder = os.path.commonpath([os.path.dirname(os.path.abspath(file)) for file in named.files])
            typed = folder if is_absolute or named.are_absolute else os.path.relpath(folder)
            found = {get_host_path(file): Path(file) for file in named.files}
            if not found.keys() <= self._code.keys():
                self._data[typed] = self._data.get(typed, {}) | found

    def _relocate(self, spellings: Sequence[str], path: Path) -> None:
        place = get_host_path(path)
        self._relocated |= {typed: place for typed in spellings if Path(typed) != Path(place)}

    def _walk(self, path: Path) -> Iterable[Path]:
        return [path] if path.is_file() else walk_folder(path, self._outputs, self._left_out.__setitem__)

    def _add_modules(self, script: Path | None, names: Sequence[str]) -> None:
        """Add a script, the modules with these names, and all of the user's own modules that they may import."""
        modules = [] if script is None else [script.resolve()]
        current, *others = local_imports.list_own_roots()
        others = [root for root in others if not any(root.glob("*.dist-info"))]  # pip install --target
        roots = list(dict.fromkeys([*(module.parent for module in modules), current, *others]))
        for name in names:
            if name.partition(".")[0] != "manyhands":
                modules += local_imports.find_modules(name.split("."), roots)
        list(local_imports.follow_imports(modules, roots, local_imports.MAX_COPIED_MODULES))
        # A package may import its modules by computed names. Parsing all of them would take seconds.
        for package in [module.parent for module in modules if module.name == "__init__.py"]:
            modules += (file for file in walk_folder(package, self._outputs, lambda *_: None) if file.suffix == ".py")
        self._code |= {get_host_path(module): module for module in modules}
        self._import_paths = [
            get_host_path(root) for root in others if root != current and any(m.is_relative_to(root) for m in modules)
        ]


def walk_folder(top: Path, outputs: Sequence[Path], report: Callable[[Path, str], None]) -> Iterator[Path]:
    """Yield the files and the empty folders of ``top``, and ``report`` each entry that is left out with the reason.

    The folders of development tools, virtual environments and the command's ``outputs`` are left out without that.
    """
    written, home = set(map(os.path.realpath, outputs)), os.path.realpath(Path.home())
    visits: Counter[str] = Counter()

    def walk(folder: Path, parents: tuple[str, ...]) -> Iterator[Path]:
        real = os.path.realpath(folder)
        visits[real] += 1
        if any(Path(parent).is_relative_to(real) for parent in parents):
            return report(folder, "a link to a folder that holds it")
        if visits[real] > MAX_PATHS_PER_FOLDER and folder.is_symlink():
            return report(folder, f"more than {MAX_PATHS_PER_FOLDER} paths lead to that folder")
        try:
            with os.scandir(folder) as entries:
                is_plain = {entry.name: entry.is_file(follow_symlinks=False) for entry in entries}
            names = sorted(name for name in is_plain if not (is_private(name) or _TOOL_ENTRY.fullmatch(name)))
        except OSError as e:
            return report(folder, str(e.strerror))
        if real in written or (parents and "pyvenv.cfg" in names):
            return None
        if not names and real != os.getcwd():
            yield folder
        for name in names:
            path = folder / name
            if _PERSONAL_ENTRY.fullmatch(name) or (real == home and name.startswith(".")):
                report(path, "it may hold credentials; to send it, name it with --send")
            elif is_plain[name] or os.path.isfile(path):
                yield path
            elif os.path.isdir(path):
                yield from walk(path, (*parents, real))
            else:
                report(path, "a broken link, or not a regular file")
        return None

    return walk(top, ())


def read_variables(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables for all hosts: those of ``--env``, and the options for messages to repeat."""
    variables = {}
    for entry in options.get("env", ()):
        name, has_value, value = entry.partition("=")
        if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII) or not (has_value or name in os.environ):
            raise BadInput(f"--env {name}: give NAME=VALUE, or the NAME of a variable that is set here.")
        variables[name] = value if has_value else os.environ[name]
    # For messages that suggest a command; the values of variables may be secret.
    repeated = [f"--send={path}" for path in options.get("send", ())] + [f"--env={name}" for name in variables]
    repeated += [f"--hosts={options['hosts']}"] if os.path.isfile(options["hosts"]) else []
    repeated += ["--any-network"] * ("any_network" in options)
    if timeout_s := read_link_timeout_s(dict(os.environ) | variables):
        variables[LINK_TIMEOUT_VARIABLE] = str(timeout_s)
    return variables | {"MANYHANDS_HOST_OPTIONS": shlex.join(repeated)}


def list_unsent_variables(code: Iterable[Path], sent: Mapping[str, str]) -> list[str]:
    """Return the variables that are set here and read by the user's code, but are not among the ``sent`` ones."""
    names: set[str] = set()
    for file in (file for file in code if file.suffix == ".py"):
        with contextlib.suppress(OSError):  # sending it reports that
            names.update(b"".join(groups).decode() for groups in _READ.findall(file.read_bytes()))
    return sorted(name for name in names - sent.keys() if name in os.environ and not _OWN_TO_HOSTS.fullmatch(name))
