"""Layers and losses that need the global batch see all of it, so results match those of one worker."""

import collections
import dataclasses
import threading

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput, InvalidPlan, ManyhandsError
from manyhands.training.plan import PlanEnvironment, resolve
from manyhands.training.sampling.sampler import make_permutation
from tests.training import factories

PLACES = [
    (3, "shared"),
    (2, "gloo"),
    (3, "threads"),
]


def task(**changed):
    """50 samples: of an epoch's last batch, of two samples, the third worker has none."""
    said = {"data": f"{factories.HERE}:data", "optimizer": "sgd(lr=0.1, momentum=0.9)", "batch_size": 8, "epochs": 2}
    return mh.Task(**{**said, **changed})


def equal(what, other=None, *, workers=2, transport="shared", **plan):
    """One worker has learned the same, its buffers and losses included."""
    alone = mh.train(what, mh.Plan(workers=1, threads=1, engine="eager"), progress=False)
    plan = mh.Plan(workers=workers, transport=transport, threads=1, **plan)
    found = mh.train(other or what, plan, progress=False)
    for name, value in alone.state.items():
        torch.testing.assert_close(found.state[name], value, rtol=0, atol=1e-11)
    assert [r["train_loss"] for r in found.history] == pytest.approx([r["train_loss"] for r in alone.history])


# -- normalisation -----------------------------------------------------------------------------------------------------


def normed(inputs, classes, *, momentum=0.1, affine=True):
    norm = nn.BatchNorm1d(30, momentum=momentum, affine=affine)
    return nn.Sequential(nn.Linear(inputs[0], 30), norm, nn.Tanh(), nn.Linear(30, classes)).double()


def synchronised(inputs, classes, **options):
    return nn.SyncBatchNorm.convert_sync_batchnorm(normed(inputs, classes, **options))


@pytest.mark.covering
@pytest.mark.parametrize(("workers", "transport"), PLACES)
def test_sync_batchnorm_matches_one_worker(workers, transport):
    there, here = (task(model=f"{__name__}:{name}") for name in ("normed", "synchronised"))
    equal(there, here, workers=workers, transport=transport)


@pytest.mark.wide
@pytest.mark.parametrize("options", ["momentum=None", "affine=False"])
def test_sync_batchnorm_matches_one_worker_with_other_options(options):
    there, here = (task(model=f"{__name__}:{name}({options})") for name in ("normed", "synchronised"))
    equal(there, here, workers=3)


def images(inputs, classes):
    layers = nn.Unflatten(1, (1, 2, 3)), nn.Conv2d(1, 4, 2), nn.SyncBatchNorm(4), nn.Flatten(), nn.Linear(8, classes)
    return nn.Sequential(*layers).double()


@pytest.mark.wide
def test_sync_batchnorm_on_images_counts_every_pixel():
    equal(task(model=f"{__name__}:images"), workers=3)


def test_live_model_is_restored_after_training():
    model = synchronised((factories.INPUTS,), factories.CLASSES)
    result = mh.train(task(model=model), mh.Plan(workers=2, transport="threads", threads=1), progress=False)
    assert "forward" not in vars(result.model[1])


@pytest.mark.parametrize(
    "plan", [{"strategy": "local(every=4)"}, {"shard": 2}, {"strategy": "ssp(staleness=1)"}], ids=str
)
def test_workers_without_lockstep_are_rejected_before_they_start(plan):
    with pytest.raises(InvalidPlan, match=r"SyncBatchNorm \(1\) with .*strategy=synchronous"):
        mh.train(task(model=f"{__name__}:synchronised"), mh.Plan(workers=2, threads=1, **plan), progress=False)


class NormAndActivation(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x).tanh()


class WithSlope(nn.Sequential):
    def forward(self, x):
        y = super().forward(x := x.clone().requires_grad_())
        if not self.training:
            return y
        return y + torch.autograd.grad(y.sin().sum(), x, create_graph=True)[0][:, : y.shape[1]] / 100


def subclassed(inputs, classes, *, slope=False):
    layers = nn.Linear(inputs[0], 30), NormAndActivation(30, eps=0.1), nn.Linear(30, classes)
    return (WithSlope if slope else nn.Sequential)(*layers).double()


@pytest.mark.parametrize("model", ["normed", "subclassed", "subclassed(slope=True)"])
def test_plain_batchnorm_sees_the_global_batch_if_the_plan_says_so(model, caplog):
    equal(task(model=f"{__name__}:{model}"), workers=3, batch_norm="global")
    assert "learn much less" not in caplog.text


def in_float32(inputs, classes):
    return nn.Sequential(nn.Flatten(), normed((64,), classes).float())


@pytest.mark.wide
def test_native_engine_does_not_bypass_global_statistics():
    what = task(model=f"{__name__}:in_float32", data="digits", epochs=None, steps=30)
    alone = mh.train(what, mh.Plan(workers=1, engine="eager"), progress=False)
    found = mh.train(what, mh.Plan(workers=2, batch_norm="auto"), progress=False)
    torch.testing.assert_close(found.state, alone.state, rtol=0, atol=1e-4)


class Branching(nn.Module):
    def __init__(self, inputs, classes):
        super().__init__()
        self.branches = nn.ModuleList(normed(inputs, classes) for _ in range(2))

    def forward(self, x):
        return self.branches[int(x[0, 0] > 0)](x)


def test_statistics_of_different_layers_are_never_mixed():
    with pytest.raises(ManyhandsError, match="call different BatchNorm layers"):
        mh.train(task(model=f"{__name__}:Branching"), mh.Plan(workers=2, batch_norm="global"), progress=False)


@pytest.mark.parametrize("plan", [{"strategy": "local"}, {"shard": 2}, {"mesh": "pipeline=2"}], ids=str)
def test_only_auto_yields_to_a_plan_that_cannot_share_statistics(plan):
    assert resolve(mh.Plan(workers=2, batch_norm="auto", **plan), PlanEnvironment(2)).plan.batch_norm == "worker"
    with pytest.raises(InvalidPlan, match=r"batch_norm=global.*at the same time"):
        resolve(mh.Plan(workers=2, batch_norm="global", **plan), PlanEnvironment(2))


# -- rows of all workers -----------------------------------------------------------------------------------------------


def info_nce(z, target):
    """Each sample against all others of the batch: one noisy half of it is to find the other."""
    a, b = (F.normalize(part, dim=1) for part in z.chunk(2, 1))
    a, b = mh.gather(a), mh.gather(b)
    return F.cross_entropy(a @ b.T / 0.1, torch.arange(len(a)))


def supervised(z, target):
    """The same for a worker's own samples alone, against everybody's: whoever has the same label is near."""
    z = F.normalize(z, dim=1)
    near = (target.unsqueeze(1) == mh.gather(target)).double()
    return -(F.log_softmax(z @ mh.gather(z).T / 0.5, 1) * near).sum(1).div(near.sum(1)).mean()


def counted(z, target):
    """A mean over some of the samples."""
    kept = target != 1
    total = ((z - mh.gather(z).mean(0)).square().sum(1) * kept).sum()
    return total, kept.sum()


def added(z, target):
    return (z - mh.gather(z).mean(0)).pow(4).sum() / 100, None


added.reduction = "sum"


def encoder(inputs, classes):
    return nn.Sequential(nn.Linear(inputs[0], 20), nn.Tanh(), nn.Linear(20, 6)).double()


@pytest.mark.covering
@pytest.mark.parametrize(("workers", "transport"), PLACES)
def test_a_contrastive_loss_sees_all_negatives(workers, transport):
    equal(task(model=f"{__name__}:encoder", loss=f"{__name__}:info_nce"), workers=workers, transport=transport)


@pytest.mark.wide
@pytest.mark.parametrize("loss", ["supervised", "counted", "added"])
def test_gradients_reach_the_owner_of_each_row_for_any_loss_weighting(loss):
    """A share of two samples may count nothing by itself."""
    equal(task(model=f"{__name__}:encoder", loss=f"{__name__}:{loss}"), workers=3)


def spread(z, target):
    return (z - mh.gather(z).mean(0)).square().sum(1).mean()


@pytest.mark.wide
@pytest.mark.parametrize("loss", [spread, counted])
def test_micro_batches_are_gathered_across_workers(loss):
    """Twelve samples on three workers: each has four, in two passes of two."""
    what = task(model=f"{__name__}:encoder", loss=f"{__name__}:{loss.__name__}", optimizer="sgd(lr=0.1)", batch_size=12)
    what = dataclasses.replace(what, steps=1, epochs=None)
    found = mh.train(what, mh.Plan(workers=3, threads=1, micro_batches=2), progress=False).state
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = encoder((factories.INPUTS,), factories.CLASSES)
    x, target = factories.data().train.rows(make_permutation(50, 0, 0)[:12])
    passes = torch.arange(12).view(3, 2, 2).transpose(0, 1).flatten(1)
    results = [loss(model(x[rows]), target[rows]) for rows in passes]
    if loss is counted:
        whole = sum(total for total, _ in results) / sum(count for _, count in results)
    else:
        whole = sum(results) / 2
    whole.backward()
    for name, p in model.named_parameters():
        torch.testing.assert_close(found[name], p.detach() - 0.1 * p.grad, rtol=0, atol=1e-12)


@pytest.mark.wide
@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize("batch_size", [1, 2])
def test_fewer_samples_than_workers_are_enough_from_the_first_step_on(batch_size):
    equal(task(model=f"{__name__}:encoder", loss=f"{__name__}:added", batch_size=batch_size, epochs=1), workers=3)


class Centred(nn.Module):
    """Asks for the others' rows in its forward, of whole numbers and truth values too."""

    def __init__(self, inputs, classes):
        super().__init__()
        self.first, self.last = nn.Linear(inputs[0], 10), nn.Linear(10, classes)

    def forward(self, x):
        x = self.first(x)
        everybody = mh.gather(x)
        assert mh.gather(x > 0).equal(everybody > 0)
        assert mh.gather(x.int()).equal(everybody.int())
        assert len(everybody) == len(x) or self.training
        return self.last(x - everybody.mean(0))


def centred(inputs, classes):
    return Centred(inputs, classes).double()


@pytest.mark.wide
def test_forward_may_gather_and_sees_only_local_rows_in_evaluation():
    equal(task(model=f"{__name__}:centred"), workers=3)


def wide(inputs, classes):
    return nn.Sequential(nn.Linear(inputs[0], 100_000), nn.SyncBatchNorm(100_000), nn.Linear(100_000, classes)).double()


@pytest.mark.slow  # gradients of several buckets, which leave beside backward unless it exchanges by itself
def test_gradients_are_sent_after_the_collectives_of_backward():
    equal(task(model=f"{__name__}:wide", optimizer="sgd(lr=1e-6)", epochs=1), workers=2, transport="gloo")


def unlike(z, target):
    return mh.gather(z[:, : 1 + len(z) % 2]).mean()


@pytest.mark.parametrize("transport", ["shared", "gloo"])
def test_mismatched_rows_are_rejected_with_a_clear_error(transport):
    what = task(model=f"{__name__}:encoder", loss=f"{__name__}:unlike", batch_size=7)
    with pytest.raises(BadInput, match=r"the workers' rows have \[1, 2\] elements"):
        mh.train(what, mh.Plan(workers=2, transport=transport, threads=1), progress=False)


def test_gathering_outside_a_run_returns_its_input():
    x = torch.ones(3)
    assert mh.gather(x) is x


def test_gathering_without_lockstep_fails_in_the_first_step():
    plan = mh.Plan(workers=2, strategy="local(every=4)", threads=1)
    with pytest.raises(BadInput, match=r"mh\.gather needs the whole batch.*strategy=synchronous"):
        mh.train(task(model=f"{__name__}:encoder", loss=f"{__name__}:info_nce"), plan, progress=False)


# -- on the native engine ----------------------------------------------------------------------------------------------


def gathering_late(z, target):
    """Gathers from the fourth call on, when the engine replays a recorded step."""
    CALLS[threading.get_ident()] += 1
    return F.cross_entropy(z, target) + (info_nce(z, target) if CALLS[threading.get_ident()] > 3 else 0)


CALLS = collections.Counter()


@pytest.mark.wide
@pytest.mark.skipif(library.load() is None, reason=library.explain_missing())
@pytest.mark.parametrize(
    ("norm", "loss"), [(nn.SyncBatchNorm, "cross_entropy"), (nn.LayerNorm, counted), (nn.LayerNorm, gathering_late)]
)
def test_the_native_engine_learns_what_eager_does_from_the_whole_batch(norm, loss):
    def train(engine):
        CALLS.clear()
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(6, 8, bias=False), norm(8), nn.Tanh(), nn.Linear(8, 4))
        what = task(model=model, data=(torch.randn(48, 6), torch.arange(48) % 4), loss=loss, epochs=1)
        return mh.train(what, mh.Plan(workers=2, transport="threads", threads=1, engine=engine), progress=False).state

    torch.testing.assert_close(train("native"), train("eager"), rtol=1e-4, atol=1e-5)  # float32 sums in another order
