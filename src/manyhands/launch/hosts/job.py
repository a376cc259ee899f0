"""What a command runs on its hosts, and the files that it needs and writes."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manyhands._internal.host.link_timeout import read_link_timeout_s

#: Set for the ranks of a script that is written for torchrun.
TORCHRUN_VARIABLE = "MANYHANDS_FOR_TORCHRUN"
#: The folder in which such ranks of one host leave their reports.
REPORTS_VARIABLE = "MANYHANDS_REPORTS"
#: As JSON, the options of the Python that runs the command.
PYTHON_OPTIONS_VARIABLE = "MANYHANDS_PYTHON_OPTIONS"


@dataclass(frozen=True)
class InputFiles:
    """The files that a command reads on every host. Keys are paths from the host's working folder.

    code           scripts, modules and configuration, which are always sent
    data           for each file or folder as the user named it, its files; they are sent up to a limit
    import_paths   further folders in which modules are found
    relocated      for each path that leads out of the current folder, as it was typed, the path of its copy
    """

    code: Mapping[str, Path] = field(default_factory=dict)
    data: Mapping[str, Mapping[str, Path]] = field(default_factory=dict)
    import_paths: Sequence[str] = ()
    relocated: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class HostJob:
    """What every rank runs.

    command     the name of a command of manyhands, such as ``train`` or ``run``
    arguments   the command line after that name, without ``--hosts``
    out         the run's folder, if the command has one; a relative one lies in each host's working folder
    hosts       the value of ``--hosts``, for messages
    outputs     other files that rank 0 writes
    renamed     for outputs whose path, as it was typed, does not suit all hosts: the one to use
    variables   environment variables for every host
    entry       the module with ``preload(command)``, and with ``main(arguments)``, which each rank calls
    any_network whether ranks may use other addresses than those by which ssh reaches their hosts
    grace_s     how long ranks go on while the supervisor is silent
    has_peers   whether the ranks of different hosts talk to each other
    """

    command: str
    arguments: tuple[str, ...]
    out: Path | None = None
    hosts: str = ""
    outputs: tuple[Path, ...] = ()
    renamed: Mapping[str, str] = field(default_factory=dict)
    inputs: InputFiles = field(default_factory=InputFiles)
    variables: Mapping[str, str] = field(default_factory=dict)
    resumes: bool = False
    shows_all_output: bool = False
    entry: str = "manyhands.cli.hosts.rank"
    any_network: bool = False
    grace_s: float = 3600.0
    has_peers: bool = True

    @property
    def link_timeout_s(self) -> int:
        """How long the user lets a host be silent; 0 for the default."""
        return read_link_timeout_s(self.variables)

    @property
    def out_name(self) -> str | None:
        """The run's folder as text."""
        return None if self.out is None else str(self.out)

    def get_host_arguments(self, relocated: Mapping[str, str]) -> list[str]:
        """Return the arguments for a host on which some paths, as they were typed, have to be replaced."""
        paths = {**relocated, **self.renamed}
        return [replace_paths(word, paths) for word in self.arguments]


def iter_path_candidates(word: str) -> Iterator[str]:
    """Yield the parts of an argument that may be paths: all of it, its value, a model's folder, and quoted text.

    >>> list(iter_path_candidates("--data=file('a.csv')"))
    ["--data=file('a.csv')", "file('a.csv')", 'a.csv']
    """
    value = word.partition("=")[2] if re.match(r"[\w.-]+=", word) else word
    models = re.findall(r"^(?:hf|timm):([^(]+)", value)
    quoted = [single or double for single, double in re.findall(r"'([^']+)'|\"([^\"]+)\"", value)]
    nested = [path for text in quoted if text.startswith("file(") for path in iter_path_candidates(text)]
    yield from filter(None, dict.fromkeys([word, value, *models, *quoted, *nested]))


def replace_paths(word: str, paths: Mapping[str, str]) -> str:
    """Return an argument with other ``paths`` for those that it has."""
    for typed in iter_path_candidates(word):
        if typed in paths:
            word = paths[typed].join(word.rsplit(typed, 1))
    return word
