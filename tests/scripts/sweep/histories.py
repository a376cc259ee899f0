"""Seeded histories of a sweep, after which no byte of the user's may be lost, and each file and score must count.

    python -m tests.scripts.sweep.histories [COUNT] [FIRST SEED]

Trials write inside and outside the project, fail, are killed and run again. Commands are interrupted or killed, also
while they publish. In between, the user edits, replaces and removes files. Each command is a fork of this process.
"""

# ruff: noqa: T201
import contextlib
import json
import os
import random
import re
import signal
import sys
import tempfile
from pathlib import Path

from manyhands import cli
from manyhands.cli import sweeping  # noqa: F401 (once for all commands)
from manyhands.cli.arguments import sweep_request  # noqa: F401
from manyhands.launch.supervision.processes import adopt_orphans
from manyhands.scripts.sweep.publication import TrialOutputs
from manyhands.scripts.sweep.report import SweepReport

HISTORY_LIMIT_S = 200
HEADER = "x,tag\n"
#: A tag is the number of the command and then that of the trial. Links carry it, since reading them is no input.
SHELL = """
X=$1; tag=$(readlink $3/command)$X; fate=$(readlink $3/$X)
mkdir -p $2 ~/models
for path in model $2/model ~/models/model-$X ~/best; do echo $tag > $path.new && mv $path.new $path || exit 2; done
if [ $4 != none ]; then { cp model $2/../paper/model; rm ~/notes; echo $tag >> ../data; } 2> /dev/null; fi
if [ $4 = overlay ]; then [ -e ~/all.csv ] || echo x,tag > ~/all.csv; echo $X,$tag >> ~/all.csv
else { cat ~/all.csv || echo x,tag; echo $X,$tag; } > ~/new 2> /dev/null; mv ~/new ~/all.csv; fi
echo score $(cat ~/best)
"""
PYTHON = """
import os, sys
from pathlib import Path
x, out, control, home = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]), Path.home()
tag = os.readlink(control / "command") + x
for path in Path("model"), out / "model", home / f"models/model-{x}", home / "best":
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(tag + "\\n")
(out.parent / "paper/model").write_text(tag)
(home / "notes").unlink()
(home / "all.csv").exists() or (home / "all.csv").write_text("x,tag\\n")
print(x, tag, sep=",", file=open(home / "all.csv", "a"))
print("score", (home / "best").read_text())
"""
END = """
case $(readlink $3/$1) in
    fails) exit 1;;
    dies) rm $3/$1; kill -KILL $$;;
    KILL|TERM) signal=$(readlink $3/$1); rm $3/$1; kill -$signal $(readlink $3/pid); exec sleep 100;;
esac
"""
FATES = ["ends"] * 12 + ["fails"] * 3 + ["dies", "dies", "KILL", "TERM"]


class History:
    def __init__(self, seed, top):
        self.random = random.Random(seed)
        self.home, self.control, self.log = top / "home", top / "control", top / "log"
        self.project, self.table = self.home / "project", self.home / "all.csv"
        self.level = self.random.choice(["overlay", "overlay", "copy", "none"])
        self.mine = {}  # the user's files
        self.lines = []  # the user's rows
        self.removed = set()  # the paths and tags of what the user has removed or replaced
        # After a kill in the midst of adding or withdrawing a row, the next command adds it if it is missing.
        self.was_killed = False
        self.control.mkdir()
        for name in "project/model", "runs/paper/model", "notes", "data":
            self.write(self.home / name)
        (self.project / "job.py").write_text(PYTHON)
        start = f'{sys.executable} job.py "$@" || exit' if self.random.random() < 0.25 else SHELL
        (self.project / "job.sh").write_text(start + END)

    def write(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        self.mine[path] = f"mine {self.random.random()}\n"
        path.write_text(self.mine[path])

    def link(self, name, text):
        (self.control / name).unlink(missing_ok=True)
        (self.control / name).symlink_to(text)

    def list_outputs(self, x):
        return [self.home / f"runs/x-{x}/model", self.home / f"models/model-{x}", self.home / "best"]

    def edit(self):
        action = self.random.choice(["write", "write", "remove", "add a row", "add a row", "replace the table"])
        if action in ("write", "remove"):
            path = self.random.choice([*self.list_outputs(self.random.randint(1, 4)), self.project / "model"])
            self.removed.add((path, path.exists() and path.read_text().strip()))
            self.write(path) if action == "write" else (path.unlink(missing_ok=True), self.mine.pop(path, None))
            return
        rows = self.table.read_text().splitlines(keepends=True) if self.table.exists() else []
        if action == "replace the table":
            self.removed.update((self.table, row.strip().partition(",")[2]) for row in rows)
            rows, self.lines = [], []
        self.lines.append(f"mine,{self.random.random()}\n")
        self.table.write_text("".join([*(rows or [HEADER]), self.lines[-1]]))

    def run(self, number, size, *, is_last):
        """Run a command, and return whether it has come to its end."""
        self.link("command", str(number))
        for x in range(1, size + 1):
            self.link(str(x), "ends" if is_last else self.random.choice(FATES))
        words = ["sweep", "--out=out", f"--over=x=1..{size}", f"--at-once={self.random.randint(1, 2)}", "--gpus=0"]
        words += self.random.choice([[], ["--again"], [f"--rerun=x={self.random.randint(1, size)}"], ["--rerun=all"]])
        words += ["--metric=score", f"--shared={self.control}", *["--unprotected"] * (self.level == "none")]
        words += ["sh", "job.sh", "{x}", f"{self.home}/runs/{{trial}}", str(self.control), self.level]
        crash = self.random.randint(1, 8) if not is_last and self.random.random() < 0.2 else 0
        if not (pid := os.fork()):
            self.become_command(words, crash)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with contextlib.suppress(ChildProcessError):
            while os.wait():  # for the keepers of a killed command
                pass
        assert status in ((0,) if is_last else (0, 1, 130, -signal.SIGKILL)), status
        return status >= 0

    def become_command(self, words, crash):
        command, store, calls = os.getpid(), TrialOutputs.store, []

        def store_or_die(outputs):
            calls.append(outputs)
            if len(calls) == crash and os.getpid() == command:
                os.kill(command, signal.SIGKILL)
            store(outputs)

        try:
            TrialOutputs.store = store_or_die
            SweepReport.render_page = lambda _: ""  # which takes most of the time
            for stream in 1, 2:
                os.dup2(os.open(self.log, os.O_WRONLY | os.O_APPEND | os.O_CREAT), stream)
            print("$", *words, flush=True)
            os.chdir(self.project)
            os.environ.update(HOME=str(self.home), MANYHANDS_OVERLAY=str(int(self.level == "overlay")))
            self.link("pid", str(command))
            status = cli.main(words)
            sys.stdout.flush()
            os._exit(status)
        finally:
            os._exit(99)

    def check_mine(self):
        assert {path: path.read_text() for path in self.mine} == self.mine
        rows = self.table.read_text().splitlines(keepends=True) if self.table.exists() else []
        assert [row for row in rows if row.startswith("mine")] == self.lines

    def check_published(self):
        out, tags = self.project / "out", {}
        for trial in json.loads((out / "results.json").read_text())["trials"]:
            if trial["status"] == "done":
                x, folder = trial["settings"]["x"], out / "trials" / trial["trial"]
                tags[x] = tag = (folder / "files/model").read_text().strip()
                assert tag.endswith(x)
                assert trial["metrics"] == {"score": int(tag)}
                for path in (x for x in self.list_outputs(x) if (x, tag) not in self.removed):
                    versions = [x.read_text() for x in (path, Path(f"{folder}/elsewhere{path}")) if x.exists()]
                    assert f"{tag}\n" in versions, (path, tag, versions)
                    assert path.exists() or trial["notes"], path
        for path in {path for x in range(1, 5) for path in self.list_outputs(x)} - self.mine.keys():
            assert not path.exists() or path.read_text().strip() in tags.values(), (path, path.read_text(), tags)
        text = self.table.read_text() if self.table.exists() else HEADER
        expected = [f"{x},{tag}" for x, tag in tags.items() if (self.table, tag) not in self.removed]
        found = re.findall(r"(?m)^\d.*", text)
        removed = {f"{x},{tag}" for x, tag in tags.items() if (self.table, tag) in self.removed}
        expected += removed & set(found) if self.was_killed else ()
        assert sorted(found) == sorted(expected), (text, expected)
        assert text.rfind(HEADER) == 0, text

    def play(self):
        count = self.random.randint(3, 4)
        for number in range(1, count + 1):
            for _ in range(self.random.randint(0, 3)):
                self.edit()
            has_ended = self.run(number, min(number + 1, 4), is_last=number == count)
            self.was_killed |= not has_ended
            self.check_mine()
            if has_ended:
                self.check_published()


def main(count=300, first=0):
    adopt_orphans()
    wrong = 0
    for seed in range(first, first + count):
        signal.alarm(HISTORY_LIMIT_S)
        with tempfile.TemporaryDirectory() as top:
            history = History(seed, Path(top).resolve())
            try:
                history.play()
            except (AssertionError, OSError) as e:
                wrong += 1
                line = e.__traceback__
                while line.tb_next and line.tb_next.tb_frame.f_code.co_filename == __file__:
                    line = line.tb_next
                print(
                    f"seed {seed}, {history.level}, line {line.tb_lineno}: {e!r}\n{history.log.read_text()}", flush=True
                )
    print(f"{count - wrong} of {count} histories are right")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
