"""One weird trick: equivalence to one worker, passes, traffic and rejected models."""

import functools
from itertools import pairwise

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import manyhands as mh
from manyhands.api import outline_plan
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput, InvalidPlan, NonFiniteLoss, UnknownName
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.research.literature.one_weird_trick.network import SCHEMES, find_dense_layers, split_network
from manyhands.research.literature.one_weird_trick.passes import dense_traffic_B, gradient_traffic_B, plan_passes
from manyhands.research.literature.one_weird_trick.replica import SplitNetworkReplica
from manyhands.tasks.data.dataset import Arrays
from manyhands.tasks.models import losses
from manyhands.training.evaluation.evaluator import MAX_CHUNK_SIZE, evaluate
from manyhands.training.plan import parse_strategy
from manyhands.training.plan.partitioning import build_cut
from tests.matrices import halved

EXACT = {"rtol": 1e-12, "atol": 1e-12}
WIDTHS = [48, 13, 11, 5]  # of the features and of each dense layer
STEPS = 3

counts_of_workers = st.lists(st.integers(0, 9), min_size=2, max_size=5)


def build_model():
    torch.manual_seed(3)
    return nn.Sequential(
        *(nn.Conv2d(2, 3, 3), nn.ReLU(), nn.Flatten()),
        *(nn.Linear(WIDTHS[0], WIDTHS[1]), nn.Tanh(), nn.Linear(WIDTHS[1], WIDTHS[2]), nn.ReLU()),
        nn.Linear(WIDTHS[2], WIDTHS[3]),
    ).double()


def batch(step, samples):
    generator = torch.Generator().manual_seed(step)
    x = torch.randn(samples, 2, 6, 6, dtype=torch.float64, generator=generator)
    return x, torch.randint(0, WIDTHS[-1], (samples,), generator=generator)


def dry_run(model, option):
    """Dry-run the partition of ``model`` on two workers."""
    return build_cut(mh.Plan(mesh="data=2", tensor=option)).dry_run(model.float(), torch.zeros(1, 2, 6, 6))


def train_rank(comm, how, counts, *, update="replicated", loss=F.cross_entropy, clip=None, poison=None):
    """Train on shares of ``counts`` samples; return this rank's parameters, blocks, losses and counters."""
    model, strategy = build_model(), parse_strategy(f"synchronous(update='{update}')")
    network = split_network(model, comm, **how)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    options = {"common": strategy.parameters == "common", "blocks": network.blocks, "clip": clip}
    kind, more = (DataReplica, {}) if comm.size == 1 else (SplitNetworkReplica, {"network": network})
    worker = strategy.start(kind(model, optimizer, loss, comm, **options, **more), comm)
    lo, own, step_losses = sum(counts[: comm.rank]), counts[comm.rank], []
    for step in range(STEPS):
        comm.step = step
        x, y = batch(step, sum(counts))
        if step == poison:
            x[0] = float("nan")
        x, y = (x[lo : lo + own], y[lo : lo + own]) if own else (None, None)  # what a share of no samples may be
        step_losses.append(float(worker.step(Batch(x, y, own, sum(counts)))))
    return {n: v.clone() for n, v in model.state_dict().items()}, network.blocks, step_losses, comm.counters


def compare_with_one_worker(how, counts, **options):
    """Return the largest parameter difference from one worker, that worker's losses, and each rank's results."""
    run = functools.partial(train_rank, **options)
    ((whole, _, losses_, _),) = SimulatedWorld(1).run(run, {}, [sum(counts)])
    results = SimulatedWorld(len(counts)).run(run, how, counts)
    largest = 0.0
    for parameters, blocks, _, _ in results:
        for name, value in parameters.items():
            expected = blocks[name].take(whole[name]) if name in blocks else whole[name]
            largest = max(largest, float((value - expected).abs().max()))
    return largest, losses_, results


# -- equal to one worker -----------------------------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize(
    ("counts", "update", "scheme"),
    halved([[4, 6], [5, 0, 3, 2], [10, 0], [1, 0, 1]], ["replicated", "sharded"], SCHEMES),
    ids=str,
)
def test_workers_match_one_worker_on_the_joined_batch(scheme, update, counts):
    largest, expected, results = compare_with_one_worker({"scheme": scheme}, counts, update=update)
    assert largest < 1e-12
    for _, blocks, step_losses, _ in results:
        assert len(blocks) == 6, "weights and biases of three layers"
        assert step_losses == pytest.approx(expected, rel=1e-12), "every worker knows the loss of all"


LOSSES = {
    "kept rows": losses.CrossEntropy(ignore_index=2),
    "a sum with L2": losses.SquaredError(l2=0.3),
    "marked as a sum": losses.build(nn.CrossEntropyLoss(reduction="sum")),
}


@pytest.mark.covering
@pytest.mark.parametrize(("clip", "loss", "scheme"), halved([None, 0.2], LOSSES, SCHEMES))
def test_counting_and_sum_losses_match_one_worker(scheme, loss, clip):
    assert compare_with_one_worker({"scheme": scheme}, [4, 0, 3], loss=LOSSES[loss], clip=clip)[0] < 1e-12


@pytest.mark.parametrize("scheme", ["b", "c"])
def test_updates_after_each_pass_differ_and_are_noted(scheme):
    how = {"scheme": scheme, "updates": "each"}
    largest, _, results = compare_with_one_worker(how, [4, 6])
    assert largest > 1e-3
    convolutions = [parameters["0.weight"] for parameters, *_ in results]
    assert torch.equal(*convolutions), "which are averaged all the same"
    option = f"one_weird_trick(scheme={scheme}, updates=each)"
    assert "unlike on one worker" in str(dry_run(build_model(), option))


def test_update_after_each_pass_is_sgd_on_its_rows():
    """Two workers under b: the dense layers take two steps, on the first share and then on the second."""

    def run(comm):
        model = build_model()
        network = split_network(model, comm, "b", "each")
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        replica = SplitNetworkReplica(
            model, optimizer, F.cross_entropy, comm, network=network, common=False, blocks=network.blocks
        )
        worker = parse_strategy("synchronous(update='replicated')").start(replica, comm)
        x, y = batch(0, 5)
        lo, hi = [(0, 2), (2, 5)][comm.rank]
        worker.step(Batch(x[lo:hi], y[lo:hi], hi - lo, 5))
        return {n: v.clone() for n, v in model.state_dict().items()}, network.blocks

    model = build_model()
    front, dense = model[:3], model[3:]
    x, y = batch(0, 5)
    features = front(x)
    leaf, gradients = features.detach(), []
    optimizer = torch.optim.SGD(dense.parameters(), lr=0.1)
    for lo, hi in ((0, 2), (2, 5)):
        part = leaf[lo:hi].requires_grad_()
        optimizer.zero_grad()
        F.cross_entropy(dense(part), y[lo:hi]).backward()
        gradients.append(part.grad * (hi - lo) / 5)
        optimizer.step()
    features.backward(torch.cat(gradients))
    torch.optim.SGD(front.parameters(), lr=0.1).step()
    for parameters, blocks in SimulatedWorld(2).run(run):
        for name, value in model.state_dict().items():
            torch.testing.assert_close(parameters[name], blocks[name].take(value) if name in blocks else value, **EXACT)


@pytest.mark.parametrize("update", ["replicated", "sharded"])
@pytest.mark.parametrize("how", [{"scheme": "a"}, {"scheme": "b", "updates": "each"}], ids=str)
def test_nonfinite_loss_stops_every_worker_at_the_same_step(how, update):
    def run(comm):
        with pytest.raises(NonFiniteLoss):
            train_rank(comm, how, [2, 0, 3], update=update, poison=1)
        return comm.step

    assert SimulatedWorld(3).run(run) == [1, 1, 1]


def test_one_worker_is_left_whole():
    ((_, blocks, _, counters),) = SimulatedWorld(1).run(train_rank, {"scheme": "b"}, [4])
    assert not blocks
    assert counters.sent_B("cut") == 0


# -- passes ------------------------------------------------------------------------------------------------------------


@given(scheme=st.sampled_from(SCHEMES), counts=counts_of_workers)
def test_each_row_passes_exactly_once_and_no_pass_is_empty(scheme, counts):
    planned = plan_passes(scheme, counts)
    assert len(planned) <= (1 if scheme == "a" else len(counts))
    assert all(sum(hi - lo for lo, hi in rows) for rows in planned)
    for rank, n in enumerate(counts):
        bounds = [rows[rank] for rows in planned if rows[rank][0] < rows[rank][1]]
        assert [0, *(hi for _, hi in bounds)] == [*(lo for lo, _ in bounds), n]
        assert all(a[1] == b[0] for a, b in pairwise(bounds))


def test_scheme_b_passes_by_worker_and_c_mixes_workers():
    assert plan_passes("b", [2, 1]) == [[(0, 2), (0, 0)], [(0, 0), (0, 1)]]
    assert plan_passes("c", [4, 4]) == [[(0, 2), (0, 2)], [(2, 4), (2, 4)]]


# -- bytes -------------------------------------------------------------------------------------------------------------


@pytest.mark.covering
@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("counts", [[4, 4], [5, 0, 3, 2], [7, 3], [1, 0]], ids=str)
def test_traffic_matches_the_closed_form(scheme, counts):
    for rank, (*_, counters) in enumerate(SimulatedWorld(len(counts)).run(train_rank, {"scheme": scheme}, counts)):
        assert counters.sent_B("cut") == STEPS * sum(dense_traffic_B(scheme, counts, WIDTHS, rank, itemsize=8))
        averaged = counters.tallies["step"]["all_reduce"].sent_B
        assert averaged == STEPS * gradient_traffic_B(2 * 3 * 9 + 3, len(counts), itemsize=8), "convolutions alone"


@given(size=st.integers(2, 8), each=st.integers(1, 5), widths=st.lists(st.integers(1, 5), min_size=3, max_size=5))
def test_all_schemes_send_the_same_for_even_shares(size, each, widths):
    widths, counts = [size * n for n in widths], [size * each] * size
    (sent,) = {dense_traffic_B(scheme, counts, widths, rank) for scheme in SCHEMES for rank in range(size)}
    once = 4 * sum(counts) * (size - 1) // size
    assert sent.boundary == 2 * once * widths[0]
    assert sent.hidden == 2 * once * sum(widths[1:-1])
    assert sent.outputs == 2 * once * widths[-1] // size


def test_on_eight_workers_alexnet_sends_a_third_of_what_data_parallelism_does():
    """Krizhevsky's net in the shape of arXiv:1404.5997, 128 images a worker, float32."""
    convolutions, whole = 2_469_696, 61_100_840
    sent = dense_traffic_B("a", [128] * 8, [9216, 4096, 4096, 1000])
    boundary = gradient_traffic_B(convolutions, 8) + sent.boundary
    assert gradient_traffic_B(whole, 8) / 1e6 == pytest.approx(427.7, abs=0.05)
    assert boundary / 1e6 == pytest.approx(83.3, abs=0.05)
    assert (boundary + sent.hidden) / 1e6 == pytest.approx(142.1, abs=0.05)
    assert gradient_traffic_B(whole, 8) / (boundary + sent.hidden) == pytest.approx(3.0, abs=0.05)
    assert sent.outputs / 1e6 == pytest.approx(0.9, abs=0.05)


# -- which layers ------------------------------------------------------------------------------------------------------


def test_the_dense_layers_at_the_end_are_found():
    model = nn.Sequential(
        nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 6), nn.Dropout(0.5), nn.Linear(6, 5), nn.LogSoftmax(1)
    )
    assert [path for path, _ in find_dense_layers(model, "", 2)] == ["2", "4"]
    assert [path for path, _ in find_dense_layers(model, "4", 2)] == ["4"]


class Named(nn.Module):
    """A forward of its own, as torchvision's AlexNet has it."""

    def __init__(self):
        super().__init__()
        self.features = nn.Sequential(nn.Conv2d(2, 3, 3), nn.ReLU())
        self.classifier = nn.Sequential(nn.Linear(48, 8), nn.ReLU(), nn.Linear(8, 5))

    def forward(self, x):
        return self.classifier(torch.flatten(self.features(x), 1))


def test_dense_option_names_the_layers_of_a_custom_model():
    option = "one_weird_trick(dense=classifier)"
    assert dry_run(Named(), option).changes == {
        "classifier.0": "neurons 8 → 4",
        "classifier.2": "neurons 5 → 3",
    }


class WithTail(Named):
    def forward(self, x):
        features = self.features(x)
        return F.log_softmax(2 * self.classifier(features.view(len(features), -1)), 1)


class WithSkip(Named):
    def forward(self, x):
        features = self.features(x).flatten(1)
        return self.classifier(features.tanh()) + features[:, :5]


@pytest.mark.parametrize(("scheme", "samples"), [("a", 7), ("b", 7), ("c", 7), ("b", 1)])
def test_a_model_with_its_own_forward_trains_like_one_worker(scheme, samples):
    def train(**plan):
        torch.manual_seed(0)
        data = batch(0, samples)
        task = mh.Task(WithTail().double(), (data, data), loss=F.nll_loss, steps=3, batch_size=7)
        return mh.train(task, mh.Plan(transport="threads", **plan), progress=False, evaluate="end")

    split = train(mesh="data=2", tensor=f"one_weird_trick(dense=classifier, scheme={scheme})")
    torch.testing.assert_close(split.model.state_dict(), train(workers=1).model.state_dict(), rtol=1e-12, atol=1e-14)


@pytest.mark.parametrize(
    ("model", "option", "error", "message"),
    [
        (Named, "", BadInput, "one_weird_trick.dense=classifier"),
        (WithSkip, "dense=classifier", BadInput, "uses a tensor from before classifier.0 after it"),
        (Named, "dense=middle", UnknownName, "middle"),
        (build_model, "dense='9'", UnknownName, "module for dense="),
        (build_model, "dense='0', scheme=d", UnknownName, "scheme of one_weird_trick"),
        (build_model, "scheme=a, updates=each", BadInput, "scheme a has only one pass"),
        (build_model, "updates=never", UnknownName, "updates of one_weird_trick"),
        (lambda: nn.Sequential(nn.Conv2d(2, 3, 3)), "", BadInput, "no Linear layer"),
        (lambda: nn.Sequential(nn.Flatten(), nn.Linear(72, 5)), "", BadInput, "no gradient to average"),
        (lambda: nn.Sequential(nn.Conv2d(2, 3, 3), nn.Flatten(), nn.Linear(48, 1)), "", BadInput, "1 neurons"),
        (
            lambda: nn.Sequential(nn.Conv2d(2, 3, 3), nn.Linear(4, 5)),
            "",
            BadInput,
            "receives 4 dims.*nn.Flatten before it",
        ),
        (
            lambda: nn.Sequential(nn.Conv2d(2, 3, 3), nn.Flatten(), nn.Linear(48, 5), nn.LayerNorm(5), nn.Linear(5, 5)),
            "dense='2'",
            BadInput,
            "3 is a LayerNorm",
        ),
    ],
)
def test_unsupported_model_or_option_is_rejected(model, option, error, message):
    with pytest.raises(error, match=message):
        dry_run(model(), f"one_weird_trick({option})")


# -- evaluation --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("samples", [1, 7, 2 * MAX_CHUNK_SIZE + 1])
def test_evaluation_with_unequal_shares_matches_one_worker(samples):
    """With one sample the second worker has none, with 2 · 500 + 1 the first has a chunk more."""
    x, y = batch(0, samples)

    def run(comm):
        model = build_model()
        if comm.size > 1:
            split_network(model, comm)
        return evaluate(model, F.cross_entropy, Arrays(x, y), comm)

    (expected,) = SimulatedWorld(1).run(run)
    for metrics in SimulatedWorld(2).run(run):
        assert metrics == pytest.approx(expected, rel=1e-12)


# -- from a user's side ------------------------------------------------------------------------------------------------

TRICK = "one_weird_trick(scheme=c)"


def run(mesh, transport="threads", *, out=None, resume=False, how=(), **changes):
    task = mh.Task(
        **{"model": "cnn", "data": "digits", "steps": 8, "batch_size": 20, "optimizer": "sgd(lr=0.1, momentum=0.9)"}
        | changes
    )
    plan = mh.Plan(mesh=mesh, transport=transport, threads=1, **dict(how))
    return mh.train(task, plan, out=out, resume=resume, progress=False, evaluate="end")


def assert_same_parameters(a, b):
    for name, value in a.model.state_dict().items():
        torch.testing.assert_close(value, b.model.state_dict()[name], rtol=1e-4, atol=1e-5)  # float32


@pytest.mark.parametrize(("transport", "workers", "part"), [("threads", 3, 4), ("shared", 2, 5)])
def test_training_matches_one_worker(transport, workers, part):
    one, several = run("data=1"), run(f"data={workers}", transport, how={"tensor": TRICK})
    assert_same_parameters(one, several)
    assert several.summary.test_accuracy == pytest.approx(one.summary.test_accuracy, abs=0.01)
    assert several.summary.train_loss == pytest.approx(one.summary.train_loss, rel=1e-4)
    assert several.summary.parameters == one.summary.parameters
    assert several.notes[-1] == f"cut among {workers} workers: output neurons 10 → {part}"


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "scheme"), [("gloo", "a"), ("gloo", "b"), ("gloo", "c"), ("mpi", "b")])
def test_training_matches_one_worker_on_gloo_and_mpi(transport, scheme):
    assert_same_parameters(run("data=1"), run("data=3", transport, how={"tensor": f"one_weird_trick(scheme={scheme})"}))


@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize(("first", "then", "update"), halved([(3, 2), (2, 1), (1, 2)], ["sharded", "replicated"]))
def test_run_resumes_on_another_number_of_workers(tmp_path, first, then, update):
    how = {"tensor": TRICK, "strategy": f"synchronous(update={update})"}
    run(f"data={first}", out=tmp_path, steps=5, how=how)
    assert_same_parameters(run("data=1"), run(f"data={then}", out=tmp_path, resume=True, how=how))


def test_outline_matches_measured_traffic():
    """Includes the dense layers' exchanges and the averaging of the convolutions' gradients."""
    how = {"tensor": TRICK, "strategy": "synchronous(update=replicated)"}
    counted = run("data=2", how=how).summary.sent_B_per_step
    task = mh.Task(model="cnn", data="digits", steps=8, batch_size=20)
    parts = outline_plan(task, mh.Plan(mesh="data=2", transport="threads", **how)).parts
    assert parts[0].sent_B + parts[0].cut_B == counted
    assert [part.parameters for part in parts] == [416 + 12_832 + 5 * (32 * 4 + 1)] * 2


def test_a_resume_on_as_many_workers_is_exact(tmp_path):
    how = {"tensor": "one_weird_trick(scheme=b, updates=each)"}
    once = run("data=2", how=how).model.state_dict()
    run("data=2", how=how, out=tmp_path, steps=5)
    resumed = run("data=2", how=how, out=tmp_path, resume=True).model.state_dict()
    assert all(torch.equal(value, resumed[name]) for name, value in once.items())


@pytest.mark.parametrize(
    ("plan", "task", "message"),
    [
        ({"mesh": "data=2,tensor=2"}, {}, "Use a mesh with a data axis only, e.g. mesh=data=4"),
        ({"mesh": "data=2", "strategy": "local"}, {}, "Use strategy=synchronous"),
        ({"mesh": "data=2", "strategy": "synchronous(aggregate=median)"}, {}, "Use strategy=synchronous"),
        ({"mesh": "data=2", "micro_batches": 2}, {}, "Leave micro_batches out"),
        ({"mesh": "data=2", "tensor": "one_weird_trick(scheme=b, updates=each)"}, {"clip": 1.0}, "Leave clip out"),
    ],
)
def test_invalid_plan_is_rejected(plan, task, message):
    with pytest.raises(InvalidPlan, match=message):
        mh.train(
            mh.Task(model="cnn", data="digits", steps=2, **task),
            mh.Plan(**{"tensor": TRICK} | plan, transport="threads"),
        )
