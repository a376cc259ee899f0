"""What a sweep asks of Slurm, against programs that only record it. `test_hosts` uses a real one."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.scripts.sweep.project import finish

pytestmark = pytest.mark.wide

#: It takes two tasks at most, and has the array on another cluster.
PROGRAM = """\
#!{python} -S
import json, os, sys
name = os.path.basename(sys.argv[0])
with open("{folder}/calls", "a") as calls:
    print(json.dumps([name, *sys.argv[1:], *(x for x in os.environ if x.startswith("SQUEUE"))]), file=calls)
if name == "sbatch":
    "--array=0-1" in sys.argv or sys.exit("sbatch: error: QOSMaxSubmitJobPerUserLimit")
    open("{folder}/job", "w").write(sys.stdin.read())
    print("7;other")
elif name == "squeue":
    print("CLUSTER: other")
"""


@pytest.fixture(autouse=True)
def programs(fake, tmp_path):
    for name in "sbatch", "squeue", "scontrol", "scancel":
        (tmp_path / "bin" / name).write_text(PROGRAM.format(python=sys.executable, folder=tmp_path))
        (tmp_path / "bin" / name).chmod(0o755)


def test_array_fits_the_limits_and_its_tasks_get_the_code_and_options_of_the_submission(project, tmp_path, monkeypatch):
    monkeypatch.setenv("SQUEUE_PARTITION", "mine")
    project.write("print('cuda', os.environ['MANYHANDS_CUDA_AS_CPU'], 'slot', os.environ['MANYHANDS_SLOT'])")
    options = "--slurm", "--detach", "--cuda-as-cpu", "--threads=2", "--gpus=1", "--metric=cuda", "--metric=slot"
    assert "job array 7, in which each task runs up to 3 in turn" in project.run("1..5", *options)
    original = Path("job.py").read_text()
    project.write("sys.exit(1)")
    for task in "01":
        variables = {"PATH": os.defpath, "PYTHONPATH": os.environ["PYTHONPATH"], "SLURM_ARRAY_TASK_ID": task}
        subprocess.run(["sh", tmp_path / "job"], env=variables, check=True)
    Path("job.py").write_text(original)
    assert "changed" not in finish(project.command("stop", "out"))
    assert project.read_trials("metrics") == [{"cuda": 1, "slot": number % 2} for number in range(5)]
    calls = list(map(json.loads, (tmp_path / "calls").read_text().splitlines()))
    assert [x[-1] for x in calls if x[0] == "sbatch"] == ["--array=0-4", "--array=0-1"]
    assert all({"--gres=gpu:1", "--threads-per-core=1"} < set(x) for x in calls if x[0] == "sbatch")
    assert {(x[0], x[-1]) for x in calls[3:]} == {("squeue", "--clusters=other"), ("scancel", "--clusters=other")}


def test_task_that_is_queued_again_resumes_its_trial(project, tmp_path):
    project.write("print('found', int(os.path.exists('last')))\nPath('last').touch()\npause()")
    project.run("1,2", "--slurm", "--detach", "--metric=found")
    variables = os.environ | {"SLURM_ARRAY_TASK_ID": "0", "TEST_SWEEP": str(project.control)}
    with subprocess.Popen(["sh", tmp_path / "job"], env=variables) as task:
        project.await_paused(1)
        task.kill()
    project.await_no_orphans()
    project.release()
    subprocess.run(["sh", tmp_path / "job"], env=variables, check=True)
    finish(project.command("stop", "out"))
    assert project.read_trials("metrics") == [{"found": 1}, {"found": None}]


def test_search_submits_one_array_after_another(project, tmp_path):
    (tmp_path / "bin/sbatch").write_text(r"""#!/bin/sh
cat > "$0.job"
for last; do array=${last%\%*}; done
echo "$array" >> "$0.log"
for task in $(seq 0 "${array#*0-}"); do SLURM_ARRAY_TASK_ID=$task sh "$0.job"; done
echo 7
""")
    project.write("print('loss', X)")
    options = "--search=x=0.0..1.0", "--trials=3", "--minimize=loss", "--slurm", "--at-once=2"
    finish(project.command("sweep", "--out=out", *options, "job.py", "{x}"))
    assert (tmp_path / "bin/sbatch.log").read_text().split() == ["--array=0-1", "--array=0-0"]
    assert project.read_trials("status") == ["done"] * 3
