"""Ranks started by an external launcher share one run folder."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from manyhands.training.checkpoints import checkpoint
from tests.training.factories import HERE
from tests.waiting import HANG_GUARD_S, wait_until

ROOT = Path(__file__).parent.parent.parent
SCRIPT = """
import sys
import manyhands as mh
from manyhands.errors import BadInput
task = mh.Task(model="{here}:model", data="{here}:data", batch_size=10)
try:
    mh.train(task, out=sys.argv[1], progress=False)
except BadInput as e:
    print("refused:", e)
""".replace("{here}", HERE)


def torchrun(*arguments: object) -> subprocess.CompletedProcess[str]:
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "--no-python"]
    return subprocess.run(
        [*launcher, sys.executable, "-c", SCRIPT, *map(str, arguments)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=HANG_GUARD_S,
        check=False,
        env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": f"{ROOT}:{os.environ.get('PYTHONPATH', '')}"},
    )


@pytest.mark.slow
def test_under_a_launcher_every_rank_rejects_a_used_folder(tmp_path):
    (tmp_path / "checkpoints" / "step-00000005").mkdir(parents=True)
    (tmp_path / "summary.json").write_text("{}")
    done = torchrun(tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("already holds a run (step-00000005)") == 2
    assert sorted(p.name for p in tmp_path.iterdir()) == ["checkpoints", "summary.json"]


@pytest.mark.slow
def test_under_a_launcher_an_interrupt_saves_one_joint_checkpoint(tmp_path):
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    typed = [
        "-m",
        "manyhands",
        "train",
        "--data",
        "digits",
        "--steps",
        "100000000",
        "--out",
        str(tmp_path / "run"),
        "-q",
    ]
    process = subprocess.Popen(
        [*launcher, *typed, "--checkpoint", "end", "--evaluate", "never"],
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )
    try:
        metrics = tmp_path / "run" / "metrics.jsonl"
        wait_until(lambda: (metrics.is_file() and metrics.stat().st_size) or process.poll() is not None)
        assert process.poll() is None, process.stderr.read()
        process.terminate()
        _, stderr = process.communicate(timeout=HANG_GUARD_S)
    finally:
        process.kill()
        process.wait()
    assert (tmp_path / "run" / "checkpoints").is_dir(), stderr
    assert checkpoint.load_newest(tmp_path / "run" / "checkpoints").step > 0
    assert '"interrupted"' in (tmp_path / "run" / "events.jsonl").read_text().splitlines()[-1]
