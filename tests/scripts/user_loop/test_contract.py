"""Every strategy and compressor keeps its promises in a user's loop, and does there what it does in the library's."""

import functools

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

import manyhands as mh
from manyhands.cli.diagnostics.verify import iter_strategy_variants
from manyhands.communication.compression import compressors
from manyhands.communication.topology import split_evenly
from manyhands.errors import InvalidPlan
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies import strategies
from manyhands.training.plan import parse_strategy
from tests.scripts.user_loop.running import (
    NoWorker,
    assert_all_equal,
    epochs,
    network,
    on_workers,
    one_step,
    plain,
    samples,
    usual,
    weights,
)

#: Periods that are over several times within a test.
OFTEN = ["local(every=3)", "local(every=2, state='average')", "local(every=2, state='reset')", "diloco(inner=3)"]
OFTEN += ["elastic(every=2)", "downpour(fetch=2, push=3)", "ssp(staleness=0)", "local(every=3, compress='int8')"]
OFTEN += ["diloco(inner=4, fragments=2, delay=3, compress='sparse_loco(ratio=0.25)')"]
EVERY = (
    [str(s) for s in iter_strategy_variants() if not s.user_loop_unsupported_reason]
    + OFTEN
    + ["synchronous(aggregate='median')"]
)
EVERY += [f"synchronous(compress='{name}')" for name in compressors]
ON_ALL_TRANSPORTS = {
    *strategies,
    *OFTEN,
    "synchronous(update='sharded')",
    "synchronous(update='replicated')",
    "synchronous(compress='top_k')",
}
PER_COMMIT = {"synchronous(update='sharded')", "synchronous(compress='top_k')", "diloco(inner=3)", "gossip", "ssp"}
PER_COMMIT |= {"backup_workers", "hogwild"}
CASES = [
    pytest.param(text, on, marks=[] if on == "shared" and text in PER_COMMIT else [pytest.mark.slow])
    for text in EVERY
    for on in ("shared", "gloo", "mpi")
    if on == "shared"
    or (text in ON_ALL_TRANSPORTS and text != "hogwild" and (text, on) != ("asynchronous_gossip", "gloo"))
]
#: A compressor's state has to be in a checkpoint. In all other respects one of them stands for the rest.
OTHER_COMPRESSORS = {f"synchronous(compress='{name}')" for name in compressors} - ON_ALL_TRANSPORTS
STRATEGY_CASES = [case for case in CASES if case.values[0] not in OTHER_COMPRESSORS]


def size_for(text):
    return 4 if "torus" in text or "matching" in text else 3


def optimizer_for(worker):
    strategy = getattr(worker, "plan", mh.Plan()).strategy
    return functools.partial(torch.optim.SGD, lr=0.1, momentum=0.5 if strategy.single_worker_matches_optimizer else 0.0)


def both_loops(worker):
    """The same batches in a user's loop, and then by the strategy's worker as `mh.train` drives it."""
    strategy, comm, optimizer_of = worker.plan.strategy, worker.coordinator.comm, optimizer_for(worker)
    clip = None if strategy.name == "slice_own_batch" else 0.8  # whose norm is of all workers' slices
    model, optimizer, loader = usual(worker, optimizer_of, shuffle=False)
    x, y = loader.dataset.tensors
    result = {"loss before": F.cross_entropy(model.eval()(x), y).item(), "steps": []}
    for batch in epochs(loader, 4):
        one_step(model.train(), optimizer, *batch, clip)
        result["steps"].append(weights(model))
    declared = strategy.traffic_for_shapes([p.shape for p in model.parameters()], comm.size, 8).sent_B_in(20)
    result |= {"own": weights(model), "sent": worker.report().sent_B_per_step * 20, "declared": declared}
    result["loss"] = F.cross_entropy(model.eval()(x), y).item()
    worker.close()
    if strategy.deterministic:
        torch.manual_seed(0)
        model, optimizer, loader = usual(NoWorker(), optimizer_of, shuffle=False)
        replica = DataReplica(model, optimizer, F.cross_entropy, comm, common=False, clip=clip)
        driven = strategy.start(replica, comm)
        for comm.step, (x, y) in enumerate(epochs(loader, 4)):
            lo, hi = (0, len(x)) if strategy.uses_whole_batch else split_evenly(len(x), comm.size)[comm.rank]
            driven.step(Batch(x[lo:hi], y[lo:hi], hi - lo, len(x)))
        driven.synchronize()
        driven.finish()
        result["library's"] = weights(model)
    return result


@pytest.mark.covering(at_most=3)
@pytest.mark.parametrize(("text", "on"), STRATEGY_CASES)
def test_strategy_matches_mh_train_in_weights_and_traffic(text, on):
    strategy, results = parse_strategy(text), on_workers(both_loops, size_for(text), text, on=on)
    first = results[0]
    assert_all_equal([r["own"] for r in results], first["library's" if strategy.deterministic else "own"])
    assert strategy.deterministic or first["loss"] < 0.9 * first["loss before"]
    if strategy.identical:
        assert_all_equal([r["steps"] for r in results], first["steps"])
    assert round(first["sent"]) <= first["declared"]
    assert round(first["sent"]) == first["declared"] or strategy.traffic_is_upper_bound


def two_epochs(worker):
    model, optimizer, loader = usual(worker)
    for x, y in epochs(loader, 2):
        one_step(model, optimizer, x, y, clip=0.5)
    return weights(model)


@pytest.mark.parametrize(
    "text", [text for text in EVERY if parse_strategy(text).single_worker_matches_optimizer and "median" not in text]
)
def test_one_worker_is_plain_sgd(text):
    assert_all_equal(on_workers(two_epochs, 1, text), plain(two_epochs), 0)


def resumable(worker, folder, save_at=None, dropout=0.2):
    loader, model = DataLoader(samples(), 13, shuffle=True), nn.Sequential(nn.Dropout(dropout), *network())
    optimizer = optimizer_for(worker)(model.parameters())
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [1, 2], 0.5)
    *_, loader = worker.prepare(model, optimizer, scheduler, loader)
    values = worker.load(folder, missing_ok=True)
    at_checkpoint, first_step = weights(model), worker.step
    for epoch in range(worker.epoch, 3):
        for x, y in loader:
            one_step(model, optimizer, x, y)
            if worker.step == save_at:
                worker.save(folder, best=0.5)
                at_checkpoint = weights(model)
                worker.barrier()
        scheduler.step()
        if save_at == "epoch" and epoch == 0:
            worker.save(folder, best=0.5)
    return {"end": weights(model), "checkpoint": at_checkpoint, "steps": [first_step, worker.step], "values": values}


@pytest.mark.covering(at_most=3)
@pytest.mark.parametrize(("text", "on"), CASES)
@pytest.mark.sampled(count=12)
def test_a_resume_in_the_middle_of_an_epoch_is_exact(text, on, tmp_path):
    whole = on_workers(resumable, size_for(text), text, on=on, folder=str(tmp_path), save_at=7)[0]
    resumed = on_workers(resumable, size_for(text), text, on=on, folder=str(tmp_path))[0]
    assert (resumed["steps"], resumed["values"]) == ([7, 15], {"best": 0.5})
    assert text.startswith("hogwild") or torch.equal(resumed["checkpoint"], whole["checkpoint"])
    assert not parse_strategy(text).deterministic or torch.equal(resumed["end"], whole["end"])


def test_load_warns_once_if_the_checkpoint_has_other_options(tmp_path, caplog):
    on_workers(resumable, 1, "local(every=3)", folder=str(tmp_path), save_at=7)
    on_workers(resumable, 1, "local(every=3)", folder=str(tmp_path))
    assert "was written with" not in caplog.text
    on_workers(resumable, 1, "local", folder=str(tmp_path))
    assert caplog.text.count("was written with strategy=local(every=3), and the script continues with local.") == 1


@pytest.mark.covering(at_most=2)
@pytest.mark.parametrize(
    ("before", "after", "save_at"),
    [
        ((2, {}), (3, {}), 7),
        ((3, {}), (1, {}), 5),
        ((1, {}), (2, {"shard": 1}), "epoch"),
        ((2, {"shard": 3}), (2, {"mesh": "tensor=2"}), 7),
        ((2, {"mesh": "tensor=2"}), (3, {"shard": 2}), "epoch"),
        ((3, {"shard": 1}), (2, {}), 7),
    ],
    ids=str,
)
def test_resume_on_another_worker_count_learns_the_same(before, after, save_at, tmp_path):
    whole = on_workers(resumable, *before, folder=str(tmp_path), save_at=save_at, dropout=0.0)[0]
    resumed = on_workers(resumable, *after, folder=str(tmp_path), dropout=0.0)
    assert resumed[0]["steps"] == [5 if save_at == "epoch" else save_at, 15]
    assert_all_equal([r["end"] for r in resumed], whole["end"])
    (checkpoint,) = tmp_path.glob("checkpoints/*")
    files = {"model.safetensors", "state.safetensors", "state.json", "manifest.json"}
    assert {file.name for file in checkpoint.iterdir()} == files


def irregular(worker):
    model, optimizer, loader = usual(worker, optimizer_for(worker), n=91)
    scheduler, before, ends = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99), weights(model), []
    for epoch in range(3):
        for i, (x, y) in enumerate(loader):
            if (worker.rank, epoch, i) in ((0, 0, 1), (0, 0, 4), (2, 1, 0)):
                continue
            if (worker.rank, epoch, i) == (1, 1, 2):
                break
            one_step(model, optimizer, x, y, clip=0.5)
            scheduler.step()
        if worker.is_main:
            with torch.no_grad():
                ends.append(sum(F.cross_entropy(model(x), y) for x, y in loader))
    assert not torch.equal(before, weights(model))
    return weights(model)


@pytest.mark.parametrize(("text", "on"), [case for case in STRATEGY_CASES if "sharded" not in case.values[0]])
def test_workers_may_skip_batches_break_and_evaluate_alone(text, on):
    results = on_workers(irregular, size_for(text), text, on=on)
    assert_all_equal(results, results[0])


@pytest.mark.parametrize(
    "plan",
    [
        *({"strategy": str(s)} for s in iter_strategy_variants() if s.user_loop_unsupported_reason),
        {"strategy": "pipedream", "mesh": "pipeline=2"},
        {"strategy": "ampnet"},
        {"mesh": "pipeline=2"},
        {"mesh": "data=2", "tensor": "one_weird_trick"},
    ],
    ids=str,
)
def test_unsupported_plan_is_rejected_and_points_to_mh_train(plan):
    with pytest.raises(InvalidPlan, match=r"in a user's loop: .+\. Use mh\.train"):
        mh.join(**plan)
