"""A program named ``ssh`` that runs its command on this machine, in a home folder for each host.

As a module, this is also a mock for the entry of ranks that only runs the script, so that no process imports torch:
``python -m tests.launch.hosts.fake_ssh run --hosts a,b script.py``.
"""

import dataclasses
import itertools
import json
import os
import runpy
import sys
from pathlib import Path

from tests.waiting import hang, wait_until

CHECKOUT = Path(__file__).parents[3]

#: A host's ``.profile`` stands for whatever happens before the remote command starts.
PROGRAM = """\
#!/bin/sh
[ "$1" = -G ] && exit 255
printf '%s\\n' "$@" >> "$FAKE_HOMES/arguments"
while [ "$1" != -- ]; do shift; done
export HOME="$FAKE_HOMES/$2" SSH_CONNECTION="127.0.0.1 1 127.0.0.1 22"
mkdir -p "$HOME" && cd "$HOME"
[ ! -e .profile ] || . ./.profile
exec sh -c "$3"
"""


class FakeHosts:
    """Puts the program on the ``PATH``, and makes an empty project the current folder."""

    def __init__(self, folder, monkeypatch):
        self.homes = folder / "homes"
        for name in ("homes", "bin", "project"):
            (folder / name).mkdir()
        (folder / "bin" / "ssh").write_text(PROGRAM)
        (folder / "bin" / "ssh").chmod(0o755)
        monkeypatch.setenv("FAKE_HOMES", str(self.homes))
        monkeypatch.setenv("PATH", str(folder / "bin"), prepend=os.pathsep)
        monkeypatch.setenv("PYTHONPATH", f"{CHECKOUT / 'src'}{os.pathsep}{CHECKOUT}")
        monkeypatch.chdir(folder / "project")

    def get_folder(self, host):
        """Return a host's working folder for the current folder."""
        from manyhands._internal.host_paths import get_working_folder

        return self.homes / host / get_working_folder()

    def set_profile(self, host, text):
        """Let a host run shell commands at each login."""
        write_files({self.homes / host / ".profile": text})


def write_files(texts):
    """Write files, and create their folders."""
    for name, text in texts.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def mock_ranks(patch=setattr):
    """Make the ranks of later commands enter through this module."""
    from manyhands.cli.hosts import launch

    build_job = launch.build_job

    def build_mock_job(*arguments):
        job, request = build_job(*arguments)
        shows_all = "all_output" in arguments[0]  # as for the script with mh.join that they stand for
        return dataclasses.replace(job, entry="tests.launch.hosts.fake_ssh", shows_all_output=shows_all), request

    patch(launch, "build_job", build_mock_job)


def preload(command):
    """Import nothing."""


def make_barrier(rank, size):
    """Return what ``worker.barrier`` is to a real script. The ranks meet through files beside the hosts' homes."""
    from manyhands.launch.hosts.files.barrier import has_other_hosts, share_files

    rounds = itertools.count()

    def gather(value):
        folder = Path(os.environ["FAKE_HOMES"], f".{os.environ['MASTER_PORT']}-{next(rounds)}")
        for other in range(size):
            write_files({folder / f"new-{rank}": json.dumps(value)})
            (folder / f"new-{rank}").rename(folder / f"{rank}-to-{other}")
        received = [folder / f"{other}-to-{rank}" for other in range(size)]
        wait_until(lambda: all(path.exists() for path in received))
        values = [json.loads(path.read_text()) for path in received]
        for path in received:  # a later run may get the same port
            path.unlink()
        return values

    return lambda: gather(None) and (share_files(gather) if has_other_hosts() else [])


def main(arguments):
    """Run the first Python file among the arguments, with a few names predefined."""
    from manyhands.launch.hosts.events import notify_supervisor

    sys.argv = arguments[next(index for index, word in enumerate(arguments) if word.endswith(".py")) :]
    sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))
    notify_supervisor("progress")
    names = {"RANK": int(os.environ["RANK"]), "notify": notify_supervisor, "hang": hang, "wait_until": wait_until}
    names["barrier"] = make_barrier(names["RANK"], int(os.environ["WORLD_SIZE"]))
    try:
        runpy.run_path(sys.argv[0], names, "__main__")
    except SystemExit as e:
        return e.code
    return 0


if __name__ == "__main__":
    from manyhands import cli

    mock_ranks()
    sys.exit(cli.main())
