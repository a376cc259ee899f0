"""Sharded gradients and parameters: equivalence to one worker, traffic, and memory."""

from itertools import pairwise

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F

from manyhands.communication.reduction import compute_slice_bounds
from manyhands.communication.topology import split_evenly
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput, NonFiniteLoss
from manyhands.launch.worker_group import start_worker_group
from manyhands.parallel.interfaces import Batch, Block, slice_samples
from manyhands.parallel.partitions.sharded.replica import ShardedReplica
from manyhands.parallel.partitions.sharded.units import compute_step_traffic_B, find_shard_units
from manyhands.parallel.partitions.sharded.vector import GatherBuffer
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.tasks.data.dataset import count_batch_rows
from manyhands.tasks.models.factory import copy_to_meta
from manyhands.tasks.models.hooks import unpack_inputs
from manyhands.testing import run_ranks
from manyhands.training.checkpoints.whole_model import gather_state_dict
from tests.engine.test_native_products import TOKENS, TiedModel
from tests.parallel.strategies import jobs
from tests.parallel.strategies.jobs import problem

#: Why 1e-12: as in the contract test.
EXACT = {"rtol": 1e-12, "atol": 1e-12}
#: So small that every layer of the models here is a unit.
SMALL_B = 64


def train_rank(comm, stage, spec, one_copy=True):
    """Train on all batches; return this rank's parameter elements, the losses, and counted and declared bytes.

    ``stage`` 0 shards nothing. ``one_copy`` treats memory as shared, whatever the transport.
    """
    model, optimizer = jobs.build(spec)
    loss, batches = jobs.LOSSES[spec["loss"]], jobs.batches(spec)
    options = {"common": True, "clip": spec["clip"], "micro_batches": spec["micro_batches"]}
    shared_memory_before, comm.shares_memory = comm.shares_memory, one_copy
    try:
        if stage:
            sample = jobs.rows(batches[0][0], 0, 1), batches[0][1][:1]
            replica = ShardedReplica(
                model, optimizer, loss, comm, stage=stage, sample=sample, unit_B=SMALL_B, **options
            )
        else:
            replica = DataReplica(model, optimizer, loss, comm, **options)
        worker = Synchronous(update="sharded").start(replica, comm)
        before, losses = comm.counters.sent_B("cut"), []
        for step, (inputs, target) in enumerate(batches):
            comm.step = step
            lo, hi = jobs.cut(len(target), comm.size, spec["shares"])[comm.rank]
            share = Batch(jobs.rows(inputs, lo, hi), target[lo:hi], hi - lo, len(target))
            losses.append(float(worker.step(share)))
    finally:
        comm.shares_memory = shared_memory_before
    parts = []
    for name, p in model.named_parameters():
        whole = torch.zeros(replica.blocks[name].shape, dtype=p.dtype) if name in replica.blocks else p.detach().clone()
        if name in replica.blocks:
            replica.blocks[name].put(p.detach(), whole)
        elif comm.rank:
            whole.zero_()
        parts.append(whole)
    declared = replica.sent_B() * len(batches) if stage else 0
    return jobs.vector(parts), losses, comm.counters.sent_B("cut") - before, declared


def join_parameters(results):
    return torch.stack([parameters for parameters, *_ in results]).sum(0)


CASES = {
    "clip": problem(optimizer="adam", clip=0.05),
    "decay": problem(optimizer="adamw", shares="uneven"),
    "two groups": problem(optimizer="nesterov"),
    "state before the first step": problem("conv", "adagrad"),
    "micro-batches": problem(optimizer="momentum", micro_batches=3),
    "more of them than samples": problem(optimizer="adam", micro_batches=4, shares="uneven"),
    "tied": problem("tied", "momentum", clip=0.1),
    "frozen": problem("frozen", "adamw"),
    "unused": problem("unused", "decay", clip=0.1),
    "used later": problem("used_later", "momentum"),
    "used by one": problem("routed", "adamw"),
    "two precisions": problem("mixed", "sgd", dtype="float32"),
    "counts for itself": problem(optimizer="adam", loss="tokens", micro_batches=2),
    "a sum": problem("regression", "small_sgd", "sum_l2"),
    "its own loss": problem("own_loss", "adam", "own"),
}


#: The quick tests run stage 2 for cases about gradients and updates, and stage 3 for those about parameters too.
QUICK_STAGE_2 = ("clip", "decay", "two groups", "micro-batches", "used later", "used by one", "two precisions", "a sum")
QUICK_STAGE_3 = (
    *("clip", "state before the first step", "micro-batches", "more of them than samples", "tied", "frozen", "unused"),
    *("used later", "counts for itself", "its own loss"),
)


@pytest.mark.parametrize(
    ("case", "stage", "one_copy"),
    [
        pytest.param(case, *stage, marks=[] if case in quick else [pytest.mark.slow])
        for case in CASES
        for *stage, quick in ((2, True, QUICK_STAGE_2), (3, False, QUICK_STAGE_3))
    ],
)
def test_workers_match_one_worker_on_the_joined_batch(case, stage, one_copy):
    assert_equal_to_one(SimulatedWorld(3).run(train_rank, stage, CASES[case], one_copy), CASES[case])


@pytest.mark.parametrize(("stage", "one_copy"), [(2, False), (3, True)], ids=str)
@pytest.mark.parametrize("size", [2, 9])  # with nine some hold nothing
def test_matches_one_worker_with_private_or_shared_parameters(size, stage, one_copy):
    spec = CASES["more of them than samples"]
    assert_equal_to_one(SimulatedWorld(size).run(train_rank, stage, spec, one_copy), spec)


@pytest.mark.parametrize(
    ("on", "stage"),
    [
        ("gloo", 3),
        pytest.param("shared", 3, marks=pytest.mark.slow),
        *(pytest.param(on, stage, marks=pytest.mark.slow) for on in ("threads", "mpi") for stage in (2, 3)),
        *(pytest.param(on, 2, marks=pytest.mark.slow) for on in ("shared", "gloo")),
    ],
)
def test_matches_one_worker_on_other_transports(on, stage):
    for spec in (CASES["clip"], CASES["used by one"]):
        one_copy = on in ("shared", "threads")
        assert_equal_to_one(run_ranks(train_rank, 2, on=on, args=(stage, spec, one_copy)), spec)


def assert_equal_to_one(results, spec):
    expected = jobs.plain({**spec, "micro_batches": 1, "shares": "even", "delays": None})
    tolerance = 1e-6 if spec["model"] == "mixed" else 1e-12  # which is partly float32
    torch.testing.assert_close(join_parameters(results), expected["parameters"][-1], rtol=tolerance, atol=tolerance)
    for _, losses, counted, declared in results:
        assert losses == pytest.approx(results[0][1], rel=1e-12), "every worker knows the loss of all"
        assert counted == declared


def test_batch_norm_matches_data_parallelism():
    spec = problem("norm", "adam")
    plain = SimulatedWorld(2).run(train_rank, 0, spec)[0][0]
    for stage in (2, 3):
        torch.testing.assert_close(
            join_parameters(SimulatedWorld(2).run(train_rank, stage, spec, False)), plain, **EXACT
        )


@pytest.mark.parametrize("stage", [2, 3])
def test_nonfinite_loss_stops_every_worker_at_the_same_step(stage):
    def run(comm):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))
        optimizer, sample = torch.optim.SGD(model.parameters(), lr=0.1), (torch.zeros(1, 4), torch.zeros(1, 2))
        replica = ShardedReplica(model, optimizer, F.mse_loss, comm, stage=stage, sample=sample, common=True)
        worker = Synchronous(update="sharded").start(replica, comm)
        x = torch.ones(2, 4) if comm.rank else torch.full((2, 4), torch.nan)
        before = [p.detach().clone() for p in model.parameters()]
        with pytest.raises(NonFiniteLoss):
            worker.step(Batch(x, torch.zeros(2, 2), 2))
        return all(torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True))

    assert SimulatedWorld(2).run(run) == [True, True], "and nobody has applied anything"


# -- frozen parameters and the native engine ---------------------------------------------------------------------------


def train_with_sgd(comm, model, batches, **options):
    """Train in stage 3, with a unit for nearly each layer; return the replica and the whole parameters."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    sample = slice_samples(batches[0], 0, 1), None
    replica = ShardedReplica(
        model, optimizer, None, comm, stage=3, sample=sample, unit_B=SMALL_B, common=True, **options
    )
    worker, before_B = Synchronous(update="sharded").start(replica, comm), comm.counters.sent_B("cut")
    for batch in batches:
        count = count_batch_rows(batch)
        lo, hi = split_evenly(count, comm.size)[comm.rank]
        worker.step(Batch(slice_samples(batch, lo, hi), None, hi - lo, count))
    assert comm.counters.sent_B("cut") - before_B == replica.sent_B() * len(batches)
    comm.barrier()
    parameters = dict(model.named_parameters())
    return replica, gather_state_dict(parameters, replica.blocks, parameters, comm)


def train_alone(model, batches):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    for batch in batches:
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
    return dict(model.named_parameters())


@pytest.mark.parametrize("one_copy", [False, True])
@pytest.mark.parametrize("reentrant", [None, False, True])
def test_native_layers_match_one_process(reentrant, one_copy):
    """Of the large weights, one is tied, one frozen, and one has a hook, which must see its whole gradient."""

    def build():
        model = TiedModel(reentrant)
        model.up.weight.requires_grad_(False)
        if one_copy:
            model.down.weight.register_hook(lambda gradient: 3 * gradient)
        return model

    def run(comm):
        comm.shares_memory = one_copy
        replica, parameters = train_with_sgd(comm, models[comm.rank], [TOKENS] * 3, engine="native", micro_batches=2)
        assert "up.weight" in replica.blocks
        return parameters

    models = [build(), build()]
    torch.testing.assert_close(SimulatedWorld(2).run(run)[0], train_alone(build(), [TOKENS] * 3), rtol=0, atol=1e-5)


class FrozenLayers(nn.Module):
    """Three frozen layers, of which the forward pass writes to two."""

    def __init__(self):
        super().__init__()
        self.first, self.read, self.scaled, self.replaced = (nn.Linear(8, 8, bias=False) for _ in range(4))
        for layer in (self.read, self.scaled, self.replaced):
            layer.requires_grad_(False)
        self.scaled.register_forward_pre_hook(lambda layer, _: layer.weight.numpy().fill(0.5))
        self.replaced.register_forward_pre_hook(lambda layer, _: setattr(layer.weight, "data", torch.eye(8)))

    def forward(self, x):
        return self.replaced(self.scaled(self.read(self.first(x)))).square().mean()


def test_only_frozen_weights_that_are_never_written_are_sharded():
    def list_sharded(**options):
        units = find_shard_units(FrozenLayers(), (torch.ones(1, 8),), unit_B=SMALL_B, **options)
        return [name for unit in units.units for name in unit.parameters] + list(units.kept)

    assert list_sharded(frozen=True) == ["first.weight", "read.weight"]
    assert list_sharded() == ["first.weight"]


def train_architectures(member):
    from tests.parallel.partitions import architectures

    comm = member.comm
    for name, reentrant in [*((name, None) for name in architectures.NAMES), ("gpt2", True), ("lora", False)]:
        model, batches = architectures.build_model(name).train(), architectures.list_batches(name)
        if reentrant is not None:
            model.config.use_cache = False
            model.activation_checkpointing_enable({"use_reentrant": reentrant})
        unpack_inputs(model, batches[0], None, loss=None)
        replica, parameters = train_with_sgd(comm, model, batches)
        assert len(replica.units.units) >= (5 if reentrant is None else 2), name
        if comm.rank == 0:
            expected = dict(architectures.train_in_one_process(name, comm.size).named_parameters())
            torch.testing.assert_close(parameters, expected, rtol=0, atol=architectures.TOLERANCE)


@pytest.mark.slow
@pytest.mark.parametrize("on", ["gloo", "shared"])
def test_hugging_face_models_in_many_units_match_one_process(on):
    with start_worker_group(on, 2, threads=1) as workers:  # not cached, since transformers stays imported
        workers.run(f"{__name__}:train_architectures", deadline_s=170.0)


# -- what is in memory -------------------------------------------------------------------------------------------------


def build_deep_model(layers=6):
    torch.manual_seed(1)
    return nn.Sequential(*(m for _ in range(layers) for m in (nn.Linear(32, 32), nn.Tanh())))


def test_only_one_unit_is_gathered_at_a_time(monkeypatch):
    """Also while autograd has a graph that was made with all of them: they all take turns in one storage."""
    storages = []
    take = GatherBuffer.take

    def record_storage(self, numel, like):
        buffer = take(self, numel, like)
        storages.append(buffer.untyped_storage())
        return buffer

    monkeypatch.setattr(GatherBuffer, "take", record_storage)

    def run(comm):
        comm.shares_memory = False
        model = build_deep_model()
        sample = torch.zeros(1, 32), torch.zeros(1, 32)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        replica = ShardedReplica(
            model, optimizer, F.mse_loss, comm, stage=3, sample=sample, unit_B=SMALL_B, common=True
        )
        assert len(replica.units.units) == 6
        replica.gradients(Batch(torch.ones(4, 32), torch.zeros(4, 32), 4))
        return sum(p.numel() for p in model.parameters()), [p.flat.numel() for p in replica.pieces]

    ((held, pieces),) = SimulatedWorld(1).run(run)
    assert held == sum(pieces)
    assert len(storages) == 2 * 6, "each before its forward and before its backward"
    assert {(storage.data_ptr(), storage.nbytes()) for storage in storages} == {(storages[0].data_ptr(), 4 * 33 * 32)}


def test_view_of_a_parameter_outlives_its_unit():
    class Positions(nn.Linear):
        def forward(self, x):
            return self.weight[: len(x)]

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.positions, self.layer = Positions(8, 8), nn.Linear(8, 8)

        def forward(self, x):
            positions = self.positions(x[:1])
            return (self.layer(x) + positions).square().mean()

    def run(comm):
        comm.shares_memory = False
        return train_with_sgd(comm, models[comm.rank], batches)[1]

    models, batches = [Model(), Model()], [torch.linspace(-1, 1, 32).view(4, 8)] * 2
    torch.testing.assert_close(SimulatedWorld(2).run(run)[0], train_alone(Model(), batches))


def test_weights_that_forward_clamps_in_place_stay_clamped():
    class Clamped(nn.Linear):
        def forward(self, x):
            self.weight.data.clamp_(-0.1, 0.1)
            return super().forward(x).sum()

    def run(comm):
        comm.shares_memory = False
        return train_with_sgd(comm, models[comm.rank], batches)[1]

    models, batches = [Clamped(8, 8) for _ in range(3)], [torch.linspace(-1, 2, 8).expand(4, 8)] * 3
    for model in models[1:]:
        model.load_state_dict(models[0].state_dict())
    for model in models:
        model.register_forward_hook(lambda _, args, loss: loss / len(args[0]))
    torch.testing.assert_close(SimulatedWorld(2).run(run)[0], train_alone(models[2], batches))


def test_forward_that_gives_a_weight_other_memory_is_rejected():
    class Constrained(nn.Linear):
        def forward(self, x):
            self.bias.data = self.bias.data.to(x.dtype)  # changes nothing
            self.weight.data = self.weight.data.renorm(2, 0, 0.1)
            return super().forward(x)

    layer = Constrained(8, 8)
    weight = layer.weight.detach().clone()
    with pytest.raises(BadInput, match=r"assigns to weight\.data.*shard=1"):
        find_shard_units(layer, (torch.ones(1, 8),))
    assert torch.equal(layer.weight, weight)


@given(numel=st.integers(0, 400), size=st.integers(1, 7))
def test_shards_tile_a_tensor_in_any_memory_order(numel, size):
    columns = max(1, numel // 7)
    for whole in (torch.arange(7.0 * columns).view(7, columns), torch.arange(7.0 * columns).view(columns, 7).t()):
        rebuilt, places = torch.full((7, columns), -1.0), []
        for lo, hi in compute_slice_bounds(whole.numel(), size):
            block = Block.from_flat_range(whole, lo, hi, axis="data")
            part = block.take(whole)
            assert part.shape == (hi - lo,)
            assert block.numel == block.owned_numel == hi - lo
            assert block.compute_flat_indices().tolist() == list(range(lo, hi)), "one run in memory"
            block.put(part, rebuilt)
            places += block.compute_flat_indices().tolist()
        assert torch.equal(rebuilt, whole)
        assert len(places) == whole.numel()


def test_scalar_keeps_its_shape_on_its_owner():
    number = torch.tensor(3.0)
    assert Block.from_flat_range(number, 0, 1, axis="data").take(number).shape == ()
    assert Block.from_flat_range(number, 0, 0, axis="data").take(number).shape == (0,)


# -- bytes -------------------------------------------------------------------------------------------------------------


@given(size=st.integers(2, 8), units=st.lists(st.integers(1, 50), min_size=1, max_size=6), passes=st.integers(1, 4))
def test_stage_2_sends_as_data_parallelism_and_stage_3_half_more(size, units, passes):
    units_B = [n * size for n in units]
    once = sum(units_B) * (size - 1) // size
    assert compute_step_traffic_B(2, units_B, [], size) == compute_step_traffic_B(2, [], units_B, size) == 2 * once
    assert compute_step_traffic_B(3, units_B, [], size) == 3 * once
    assert compute_step_traffic_B(3, units_B, [], size, passes) == passes * 3 * once
    assert compute_step_traffic_B(2, units_B, [], size, passes) == (1 + passes) * once


# -- units -------------------------------------------------------------------------------------------------------------


def find_units(model, *args, unit_B=SMALL_B, **options):
    division = find_shard_units(model, args, unit_B=unit_B, **options)
    named = [name for unit in division.units for name in unit.parameters] + list(division.kept)
    assert sorted(named) == sorted(n for n, p in model.named_parameters() if p.requires_grad), "each exactly once"
    return [unit.modules for unit in division.units], set(division.kept)


@given(widths=st.lists(st.integers(1, 20), min_size=2, max_size=6), unit_B=st.integers(1, 4000))
def test_units_are_consecutive_and_within_the_size_limit(widths, unit_B):
    layers = [nn.Linear(a, b) for a, b in pairwise(widths)]
    model = nn.Sequential(*layers)
    size = {str(k): 4 * (layer.in_features + 1) * layer.out_features for k, layer in enumerate(layers)}
    size[""] = sum(size.values())
    modules, kept = find_units(model, torch.zeros(1, widths[0]), unit_B=unit_B)
    assert not kept
    order = [path for unit in modules for path in unit]
    assert order in ([""], [str(k) for k in range(len(layers))])
    assert all(len(unit) == 1 or sum(size[path] for path in unit) <= max(unit_B, size[""] // 16) for unit in modules)


class Custom(nn.Module):
    """A table that is used again as the last layer, a layer called twice, a list of modules, and a parameter around."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(10, 8)
        self.position = nn.Embedding(4, 8)
        self.twice = nn.Linear(8, 8)
        self.scale = nn.Parameter(torch.ones(8))
        self.layers = nn.ModuleList([nn.TransformerEncoderLayer(8, 2, 16, batch_first=True) for _ in range(2)])
        self.recurrent = nn.LSTM(8, 8, batch_first=True)
        self.never = nn.Linear(8, 8)

    def forward(self, x):
        h = self.table(x) + self.position.weight[: x.shape[1]]
        h = self.twice(self.twice(h))
        for layer in self.layers:
            h = layer(h)
        return F.linear(self.recurrent(h)[0] * self.scale, self.table.weight)


def test_parameters_used_by_several_modules_stay_gathered():
    modules, kept = find_units(Custom(), torch.zeros(1, 4, dtype=torch.int64), unit_B=2400)
    assert modules == [("layers.0",), ("layers.1",), ("recurrent",)]
    assert kept == {
        *("table.weight", "position.weight", "twice.weight", "twice.bias", "scale"),
        *("never.weight", "never.bias"),
    }


def test_model_on_the_meta_device_has_the_same_units():
    tokens = torch.zeros(1, 4, dtype=torch.int64)
    assert find_units(copy_to_meta(TiedModel()), tokens) == ([("up",), ("down",)], {"table.weight"})


def test_finding_units_leaves_model_and_rng_unchanged():
    model = Custom().train()
    buffers = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.5))
    state, before = {n: value.clone() for n, value in buffers.state_dict().items()}, torch.get_rng_state()
    find_units(model, torch.zeros(1, 4, dtype=torch.int64))
    find_units(buffers, torch.ones(1, 3))
    assert torch.equal(before, torch.get_rng_state()), "dropout has drawn, from numbers that were put back"
    assert all(torch.equal(value, buffers.state_dict()[name]) for name, value in state.items())
    assert not any(module._forward_pre_hooks for module in (*model.modules(), *buffers.modules()))


class DataDependentOrder(nn.Module):
    """The order of its layers depends on the data."""

    def __init__(self):
        super().__init__()
        self.one, self.other = nn.Linear(8, 8), nn.Linear(8, 8)

    def forward(self, x):
        return self.one(self.other(x)) if x.sum() > 5 else self.other(self.one(x))


def test_data_dependent_module_order_is_rejected():
    def run(comm):
        model = DataDependentOrder()
        optimizer, sample = torch.optim.SGD(model.parameters(), lr=0.1), (torch.zeros(1, 8), torch.zeros(1, 8))
        replica = ShardedReplica(
            model, optimizer, F.mse_loss, comm, stage=3, sample=sample, unit_B=SMALL_B, common=True
        )
        with pytest.raises(BadInput, match="one is called again after other"):
            replica.gradients(Batch(torch.ones(1, 8), torch.zeros(1, 8), 1))
        assert [tuple(p.shape) for p in model.parameters()] == [(64,), (8,), (64,), (8,)], "as between steps"

    SimulatedWorld(1).run(run)


def test_recomputed_layer_is_gathered_in_backward():
    """torch's checkpointing calls modules again in the middle of a backward."""

    class Checkpointed(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = build_deep_model(3)

        def forward(self, x):
            for layer in self.layers:
                x = torch.utils.checkpoint.checkpoint(layer, x, use_reentrant=False)
            return x

    def run(comm, stage):
        comm.shares_memory = False
        model = Checkpointed()
        sample, x = (torch.zeros(1, 32), torch.zeros(1, 32)), torch.linspace(-1, 1, 64).view(2, 32)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        replica = ShardedReplica(
            model, optimizer, F.mse_loss, comm, stage=stage, sample=sample, unit_B=SMALL_B, common=True
        )
        replica.gradients(Batch(x, torch.zeros(2, 32), 2))
        return [p.grad.clone() for p in model.parameters()]

    plain, x = Checkpointed(), torch.linspace(-1, 1, 64).view(2, 32)
    F.mse_loss(plain(x), torch.zeros(2, 32)).backward()
    for stage in (2, 3):
        (grads,) = SimulatedWorld(1).run(run, stage)
        for grad, p in zip(grads, plain.parameters(), strict=True):
            torch.testing.assert_close(grad, p.grad.view(-1))
