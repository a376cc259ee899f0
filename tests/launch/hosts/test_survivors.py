"""The workers of a script go on without those that die, and learn what one process would from the same samples."""

import itertools
import json
import subprocess
import sys
from collections import defaultdict

import pytest
import torch

from manyhands import cli
from tests.launch.hosts import dying_workers
from tests.launch.hosts.dying_workers import BATCH_SIZE, SAMPLES, WORKERS
from tests.launch.hosts.fake_ssh import CHECKOUT, FakeHosts, write_files

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="forks"), pytest.mark.slow, pytest.mark.timeout(400)]


def run_cases(folder, cases):
    """Return for each pair of a variant and deaths the notes of each rank."""
    words = [sys.executable, "-m", dying_workers.__name__, str(folder), json.dumps(cases)]
    subprocess.run(words, cwd=CHECKOUT, check=True, timeout=380)
    files = [[folder / f"{number}/notes-{rank}" for rank in range(WORKERS)] for number in range(len(cases))]
    return [[list(map(json.loads, file.read_text().splitlines())) for file in case] for case in files]


def check_survivors(variant, notes, deaths):
    last = [own[-1] for rank, own in enumerate(notes) if rank not in deaths]
    assert not [note["traceback"] for note in last if "error" in note], (variant, deaths)
    assert [note.pop("rank") for note in last] == list(range(len(last))), (variant, deaths)
    assert last == last[:1] * len(last), (variant, deaths)
    assert last[0]["size"] == len(last)
    assert last[0]["evaluated"] == list(range(SAMPLES))


def count_affected_steps(variant, notes, deaths):
    """Count the steps that are not a plain one on a whole batch. Of a mean, each is on the samples of some ranks."""
    with torch.random.fork_rng():
        model, optimizer, data = dying_workers.make_task(variant)
    dtype, affected, samples = data.tensors[0].dtype, 0, defaultdict(dict)
    for rank, own in enumerate(notes):
        for note in own[: None if rank in deaths else -1]:
            samples[note["step"]][rank] = note["samples"]
    weights = torch.tensor([note.get("weights") or note["final"] for note in notes[0]], dtype=dtype)

    def find_stepped(step, without):
        """Return for each weight whether it has taken a step on the samples of the other ranks."""
        torch.nn.utils.vector_to_parameters(weights[step].clone(), model.parameters())
        batch = [index for rank, own in samples[step].items() if rank not in without for index in own]
        optimizer.zero_grad()
        dying_workers.compute_loss(variant, model, *data[batch][:2]).backward()
        optimizer.step()
        # Sums in another order. One sample more or less changes a weight by 1e-4.
        return (dying_workers.get_weights(model) - weights[step + 1]).abs() < 4 * torch.finfo(dtype).eps

    for step, of_ranks in samples.items():
        if len({index for own in of_ranks.values() for index in own}) < BATCH_SIZE or not find_stepped(step, ()).all():
            affected += 1
            stepped = torch.stack([find_stepped(step, gone) for gone in (deaths, *zip(deaths))])
            if variant == "buckets":  # each has the samples of the ranks that were alive when it left
                subsets = (gone for size in range(4) for gone in itertools.combinations(deaths, size))
                stepped = torch.stack([find_stepped(step, gone) for gone in subsets]).any(0, keepdim=True)
            assert variant == "sum" or stepped.all(1).any(), (variant, step, deaths)
    return affected


VARIANTS = ("plain", "native", "buckets", "sum", "len", "accumulate", "prefetch", "list", "shares", "saves")
SEVERAL_DEATHS = [{1: 2, 3: 2}, {2: 1, 1: 9}, {1: 3, 2: 8, 3: 40}]


def list_cases(variant, moments, more=()):
    """Return a case for each moment, in which the ranks take turns to die, and one for each of ``more``."""
    return [(variant, deaths) for deaths in (*({1 + moment % 3: moment} for moment in moments), *more)]


def search(variant):
    moments = {"plain": range(24), "buckets": range(24), "saves": range(26, 60, 5)}.get(variant, (0, 3, 4))
    return pytest.param(list_cases(variant, moments, SEVERAL_DEATHS), id=f"search-{variant}", marks=pytest.mark.extra)


SAMPLE = [
    *list_cases("buckets", (3, 4, 7)),
    *list_cases("saves", (31, 36)),
    *((variant, {1: 3}) for variant in ("native", "len", "accumulate", "list")),
    *((variant, {2: 4}) for variant in ("sum", "prefetch", "shares")),
]


@pytest.mark.parametrize(
    "cases",
    [
        pytest.param(list_cases("plain", (0, 1, 2), SEVERAL_DEATHS), id="plain", marks=pytest.mark.e2e),
        pytest.param(SAMPLE, id="variants"),
        *map(search, VARIANTS),
    ],
)
def test_a_death_in_any_collective_affects_at_most_one_step(tmp_path, cases):
    for (variant, deaths), notes in zip(cases, run_cases(tmp_path, cases), strict=True):
        check_survivors(variant, notes, deaths)
        assert count_affected_steps(variant, notes, deaths) <= len(deaths), (variant, deaths)


@pytest.mark.parametrize(
    "moments",
    [pytest.param((), id="sample"), pytest.param((0, 1, 3, 4, 9, 24), id="search", marks=pytest.mark.extra)],
)
def test_strategies_for_slow_links_go_on_too(tmp_path, moments):
    variants = "compressed", "local", "diloco"
    cases = [case for variant in variants for case in list_cases(variant, moments, [{}, {1: 3, 2: 8, 3: 30}])]
    runs = run_cases(tmp_path, cases)
    for (variant, deaths), notes in zip(cases, runs, strict=True):
        check_survivors(variant, notes, deaths)
        own = runs[cases.index((variant, {}))][0]
        first, undisturbed = torch.tensor(own[0]["weights"]), torch.tensor(own[-1]["final"])
        distance = (torch.tensor(notes[0][-1]["final"]) - undisturbed).norm()
        # Up to 6 of 16 steps lack some samples, and residuals are dropped.
        assert distance < 0.25 * (first - undisturbed).norm(), (variant, deaths)


def test_all_end_where_going_on_would_be_wrong_or_a_restart_is_exact(tmp_path):
    cases = [("resumable", {2: 0}), ("sharded", {2: 0}), ("error", {2: 0}), ("plain", {0: 0})]
    for (variant, deaths), notes in zip(cases, run_cases(tmp_path, cases), strict=True):
        errors = [own[-1].get("error") for rank, own in enumerate(notes) if rank not in deaths]
        assert errors == ["PeerLost"] * (WORKERS - 1), variant


def test_no_script_goes_on_with_a_partial_result_or_a_stale_rank_or_size(tmp_path):
    """The loss of the last worker leaves the ranks that were read right."""
    variants = [*dying_workers.USES_BEFORE, *dying_workers.USES_AFTER]
    cases = [("all uses", {}), ("rank", {3: 0}), *((variant, {1: 0}) for variant in variants)]
    undisturbed, without_last, *disturbed = run_cases(tmp_path, cases)
    check_survivors("all uses", undisturbed, {})
    check_survivors("rank", without_last, {3: 0})
    for variant, notes in zip(variants, disturbed, strict=True):
        assert not [own for own in notes if "final" in own[-1]], variant
        assert all("error" in own[-1] for own in notes[2:]), variant


SCRIPT = """
import json, os, sys, torch, manyhands as mh
worker = mh.join(engine="eager")
model = torch.nn.Linear(2, 2)
batches = list(torch.randn(8, 6, 2))
model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), batches)
attempt, state = json.loads(os.environ["MANYHANDS_ATTEMPT"])["number"], 0
for x in loader:
    if (attempt, os.environ["RANK"], worker.step) == (0, "1", 2):
        os.kill(os.getpid(), 15 if sys.argv[1] == "files" else 9)
    state = x + state if sys.argv[1] == "state" else x
    model(state).square().mean().backward()
    optimizer.step()
assert sys.argv[1] != "bug"
torch.save(worker.rank, f"out/{worker.rank}.pt")
worker.barrier()
print(attempt, [torch.load(f"out/{rank}.pt") for rank in range(worker.size)])
"""


@pytest.mark.parametrize(
    ("kind", "status", "printed"), [("files", 0, "0 [0, 1]\n"), ("state", 0, "1 [0, 1, 2]\n"), ("bug", 1, "")]
)
@pytest.mark.sampled
def test_the_command_restarts_only_if_the_script_fails_on_its_new_shares(
    tmp_path, monkeypatch, capfd, kind, status, printed
):
    FakeHosts(tmp_path, monkeypatch)
    write_files({"job.py": SCRIPT})
    found = cli.main(["run", "--hosts", "a:1,b:2", "--out", "out", "job.py", kind])
    out, err = capfd.readouterr()
    assert (found, out) == (status, printed), err
    assert "lost worker 1 on b at step 3" in err
    assert ("restart 1" in err) == (kind == "state")


def test_a_barrier_of_torch_shows_the_files_too(tmp_path, monkeypatch, capfd):
    FakeHosts(tmp_path, monkeypatch)
    script = "import torch, torch.distributed as dist\ndist.init_process_group('gloo')\n"
    script += "dist.get_rank() and torch.save(7, 'x.pt')\ndist.barrier()\ndist.barrier()\n"
    script += "print(str(torch.load('x.pt')) + '\\n', end='')"  # in one write, so that the ranks' lines stay whole
    write_files({"job.py": script})
    assert cli.main(["run", "--hosts", "a:1,b:1", "job.py"]) == 0
    assert capfd.readouterr().out == "7\n7\n"
