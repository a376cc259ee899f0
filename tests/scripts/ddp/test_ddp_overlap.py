"""Between machines, DDP's gradients leave early and in their smallest form, and the weights are torch's."""

import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from manyhands.engine.kernels.bindings import library
from tests.scripts.ddp import overlap_cases
from tests.scripts.user_loop.launching import command, run

pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(library.load() is None, reason="no native library")]

#: Each case, and the forms that its gradients have to take.
CASES = {
    "plain": "stages rows factors",
    "accumulated": "stages rows factors",
    "uneven": "stages rows factors",
    "left_to_torch": "stages rows factors",
    "other_bits": "stages rows",
    "tied": "stages factors",
    "unused": "rows",
    "bucket_views": "stages rows factors",
    "kept_gradients": "stages rows",
    "channels_last": "stages rows factors",
    "penalized": "stages rows factors",
    "frozen_later": "rows",
    "joined": "stages rows factors",
    "other_threads": "stages rows",
}
#: A form that is only tried is used at most so often.
MAX_TRIES = 4


def train(folder, cases, workers, **options):
    Path(folder).mkdir()
    run(overlap_cases.__file__, folder, *cases, workers=workers, **options)
    return {case: [load_file(f"{folder}/{case}-{rank}") for rank in range(workers)] for case in cases}


@pytest.mark.parametrize(
    ("cases", "workers"),
    [pytest.param([*CASES][:7], 2, marks=pytest.mark.wide), pytest.param([*CASES][7:], 3, marks=pytest.mark.slow)],
)
def test_replicas_are_equal_and_have_torchs_weights(tmp_path, monkeypatch, cases, workers):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]), prepend=":")
    expected = train("torch", cases, workers, engine="eager")
    # With this transport each rank counts as a machine.
    actual = train("ours", cases, workers, transport="gloo", strategy="synchronous(factors=True)")
    used = {}
    for case, ranks in actual.items():
        counts = [{form: int(own.pop(form)) for form in ("stages", "rows", "factors")} for own in ranks]
        used[case] = " ".join(form for form, uses in counts[0].items() if uses > MAX_TRIES)
        for own in ranks:
            assert all(own[name].equal(x) for name, x in ranks[0].items()), case
        reference = {name: expected[case][0][name] for name in ranks[0]}
        torch.testing.assert_close(ranks[0], reference, rtol=0, atol=2e-6, msg=lambda x, case=case: f"{case}: {x}")
    assert used == {case: CASES[case] for case in cases}


OWN_RANKS = """
import os, signal, sys, torch, torch.distributed as dist
from tests.scripts.ddp import overlap_cases as cases

def work(rank, machines, accident):
    from manyhands.engine.tape.compile.executable import Executable
    from manyhands.scripts.ddp import groups
    groups.identify_machine = lambda: machines[rank]
    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=len(machines))
    stages, run_stage = [], Executable.run_stage
    def fail_between_stages(self, stage):
        stages.append(stage)
        if (rank, stage, stages.count(0)) == (1, 2, 6):
            exec(accident)
        run_stage(self, stage)
    Executable.run_stage = fail_between_stages
    cases.count_replays()
    torch.manual_seed(0)
    weights = torch.nn.utils.parameters_to_vector(cases.plain().parameters()).detach()
    dist.broadcast(first := weights.clone(), 0)
    assert stages and first.equal(weights)
    dist.barrier()

if __name__ == "__main__":
    context = torch.multiprocessing.get_context("fork")
    ranks = [context.Process(target=work, args=(rank, *sys.argv[1:])) for rank in range(len(sys.argv[1]))]
    [x.start() for x in ranks], [x.join() for x in ranks]
    print("statuses", *(x.exitcode for x in ranks))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machines", "accident", "status"),
    [("aab", "pass", 0), ("ab", "1 / 0", 1), ("aab", "os.kill(os.getpid(), signal.SIGKILL)", -9)],
)
def test_rank_that_ends_inside_a_backward_pass_ends_all_without_a_launcher(
    tmp_path, monkeypatch, machines, accident, status
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]), prepend=":")
    Path("train.py").write_text(OWN_RANKS)
    words = sys.executable, "-m", "manyhands", "accelerate", "train.py", machines, accident
    _, out, err = command(*words, GLOO_SOCKET_IFNAME="lo", OMP_NUM_THREADS="1")
    assert out.split()[1:] == [str(status if rank == 1 else abs(status) and 1) for rank in range(len(machines))], err
