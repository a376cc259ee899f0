"""Under `mh.train` and `mh.join`, buckets travel as rows, factors or compressed, and the training stays the same."""

import copy

import pytest
import torch
from torch import nn

from manyhands.communication.gradients import exchange, factors
from manyhands.communication.topology import Mesh
from manyhands.engine.kernels.bindings import library
from manyhands.errors import NonFiniteLoss
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.testing import run_ranks
from tests.scripts.ddp.overlap_cases import Net

pytestmark = [pytest.mark.wide, pytest.mark.skipif(library.load() is None, reason="no native library")]
STEPS = 24


def start(comm, state=None, *, overlaps=True, compress="none", factors=False, **options):
    comm.mesh, comm.overlaps = Mesh(data=comm.size), overlaps
    torch.manual_seed(0)
    model = Net()
    if state is not None:
        model.load_state_dict(state)
    sgd = torch.optim.SGD([x for x in model.parameters() if x.requires_grad], lr=0.02)
    replica = DataReplica(model, sgd, None, comm, common=False, engine="native", **options)
    return model, Synchronous(update="replicated", compress=compress, factors=factors).start(replica, comm)


def fit(worker, steps):
    """The ranks weigh the same, but for a step with a smaller share and one with an empty one."""
    for step in steps:
        count = {7: 5, 10: 0}.get(step, 8) if worker.comm.rank else 8
        generator = torch.Generator().manual_seed(100 * step + worker.comm.rank)
        worker.step(Batch(torch.randint(1024, (count, 4), generator=generator), None, count))


def flatten(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train_three_ways(comm, compress, micro_batches, allows_factors=False):
    """Return the weights with buckets, after a resume and without buckets, and what the first training has sent."""
    used, before_B = [], comm.counters.sent_B()
    options = {"compress": compress, "micro_batches": micro_batches, "factors": allows_factors}
    with pytest.MonkeyPatch.context() as patch:
        for owner, f in (factors.FactorExchange, factors.FactorExchange._average), (exchange, exchange._average_rows):
            patch.setattr(owner, f.__name__, lambda *args, f=f: (used.append(f.__name__), f(*args))[1])
        model, worker = start(comm, **options)
        fit(worker, range(5))
        saved, state = copy.deepcopy((model.state_dict(), worker.state_dict()))
        fit(worker, range(5, STEPS))
    sent_B = (comm.counters.sent_B() - before_B) / STEPS
    # A checkpoint decides how the gradient is divided for a compressor, so another transport goes on alike.
    resumed, worker = start(comm, saved, overlaps=compress == "none", **options)
    worker.load_state_dict(state)
    fit(worker, range(5, STEPS))
    plain, worker = start(comm, overlaps=False, **options)
    fit(worker, range(STEPS))
    del comm.overlaps
    weights = {"first": flatten(model), "resumed": flatten(resumed), "plain": flatten(plain)}
    return weights | {"used": sorted(set(used)), "share": sent_B / weights["first"].nbytes, "keys": list(state)}


def assert_same_training(results, atol):
    for result in results:
        assert result["first"].equal(results[0]["first"])
        assert result["resumed"].equal(result["first"])
        torch.testing.assert_close(result["first"], result["plain"], rtol=0, atol=atol)


@pytest.mark.parametrize(
    ("on", "size", "micro_batches", "used", "max_share"),
    [
        ("gloo", 2, 1, ["_average", "_average_rows"], 0.5),
        ("gloo", 2, 2, ["_average_rows"], 0.7),
        ("gloo", 3, 1, ["_average_rows"], 0.9),
        pytest.param("mpi", 2, 1, ["_average", "_average_rows"], 0.5, marks=pytest.mark.slow),
    ],
)
def test_rows_and_factors_send_less_and_resume_exactly(on, size, micro_batches, used, max_share):
    results = run_ranks(train_three_ways, size, on=on, args=("none", micro_batches, True))
    assert_same_training(results, atol=1e-6)
    assert results[0]["used"] == used
    assert results[0]["share"] < max_share


def test_factors_are_no_default():
    results = run_ranks(train_three_ways, 2, on="gloo", args=("none", 1))
    assert_same_training(results, atol=1e-6)
    assert results[0]["used"] == ["_average_rows"]


@pytest.mark.parametrize(("size", "compress", "atol"), [(2, "int8", 2e-4), (3, "int8", 2e-4), (2, "bfloat16", 0)])
def test_compressed_buckets_resume_exactly(size, compress, atol):
    """The blocks of int8 begin elsewhere in a bucket, so it rounds differently."""
    results = run_ranks(train_three_ways, size, on="gloo", args=(compress, 1))
    assert_same_training(results, atol)
    assert results[0]["keys"] == ["buckets"]


def diverge(comm, compress):
    model, worker = start(comm, compress=compress)
    fit(worker, range(6))
    with torch.no_grad():
        model.last.bias[0] += torch.inf if comm.rank else 0
    before = flatten(model)
    with pytest.raises(NonFiniteLoss):
        fit(worker, [6])
    del comm.overlaps
    return flatten(model).equal(before)


@pytest.mark.parametrize("compress", ["none", "int8"])
def test_one_ranks_infinite_loss_stops_all_before_the_update(compress):
    assert run_ranks(diverge, 2, on="gloo", args=(compress,)) == [True, True]
