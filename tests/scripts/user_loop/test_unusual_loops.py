"""Loops that convert, edit or draw weights, or compute gradients in other ways: exact, or warned of with the cause."""

import copy
import functools
import random
import tempfile
import warnings

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import clip_grad_norm_, prune
from torch.optim import LBFGS, SGD, Adam, swa_utils
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.tasks.data.loaders.random_state import seed_all
from tests.scripts.user_loop.running import (
    assert_all_equal,
    epochs,
    network,
    on_workers,
    one_step,
    plain,
    samples,
    unexpected,
    usual,
    warnings_logged,
    weights,
)


def train(model, optimizer, loader, count=1):
    for x, y in epochs(loader, count):
        one_step(model, optimizer, x, y)
    return weights(model)


def prepare(worker, model, data=None, optimizer=SGD):
    loader = DataLoader(samples() if data is None else data, 13)
    return worker.prepare(model, optimizer(model.parameters(), 0.1), loader)


def with_edit(edit, loss=F.cross_entropy):
    """A loop that calls ``edit`` between backward and the step."""

    def loop(worker):
        model, optimizer, loader = usual(worker)
        for x, y in epochs(loader, 2):
            optimizer.zero_grad()
            loss(model(x), y).backward()
            edit(worker=worker, model=model, x=x, y=y)
            optimizer.step()
        return weights(model)

    return loop


# -- exact -------------------------------------------------------------------------------------------------------------


def assign_data(model, **_):
    for p in model.parameters():
        p.grad.data = p.grad.data.clamp(-0.05, 0.05)


def add_own_gradients(model, x, **_):
    parameters = list(model.parameters())
    for p, gradient in zip(parameters, torch.autograd.grad(model(x).square().mean(), parameters), strict=True):
        p.grad += gradient


def converted_and_back(worker):
    model, optimizer, loader = usual(worker)
    for _ in range(3):
        train(model, optimizer, loader)
        model._apply(torch.clone)  # as cpu() and cuda() do
    return weights(model)


def converted_for_good(worker):
    model, optimizer, loader = prepare(worker, network().float())
    model(torch.zeros(2, 8).float()).sum().mul(0).backward()
    return train(model.double(), optimizer, loader, 2)


def by_hand(worker):
    model, loader = worker.prepare(network(), DataLoader(samples(), 13))
    for x, y in epochs(loader, 2):
        model.zero_grad()
        F.cross_entropy(model(x), y).backward()
        with torch.no_grad():
            for p in model.parameters():
                p -= 0.1 * p.grad
    return weights(model)


def never_prepared_optimizer(worker):
    model, loader = worker.prepare(network(), DataLoader(samples(), 13))
    return train(model, SGD(model.parameters(), 0.1, 0.9), loader, 2)


def later_lbfgs(worker):
    model, optimizer, loader = usual(worker)
    train(model, optimizer, loader)
    later = LBFGS(model.parameters(), max_iter=2, line_search_fn="strong_wolfe")

    def closure(x, y):
        later.zero_grad()
        (loss := F.cross_entropy(model(x), y) + model(x).square().mean()).backward()
        return loss

    for x, y in loader:
        later.step(functools.partial(closure, x, y))
    return weights(model)


class Sharpness(torch.optim.Optimizer):
    """Climbs along the gradient that is there, calls the closure, goes back and descends."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure):
        climbs = {p: 0.5 * p.grad for p in self.param_groups[0]["params"]}
        for p, climb in climbs.items():
            p += climb
        self.zero_grad()
        with torch.enable_grad():
            loss = closure()
        for p, climb in climbs.items():
            p -= climb + self.defaults["lr"] * p.grad / (1 + loss)


def sharpness(worker):
    model, optimizer, loader = prepare(worker, network(), optimizer=Sharpness)

    def closure(x, y):
        (loss := F.cross_entropy(model(x), y)).backward()
        return loss

    for x, y in epochs(loader, 2):
        optimizer.zero_grad()
        with worker.accumulate():
            closure(x, y)
        optimizer.step(functools.partial(closure, x, y))
    return weights(model)


class Wrapper(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        self.inner = SGD(parameters, lr)
        self.param_groups, self.state, self.defaults = self.inner.param_groups, self.inner.state, self.inner.defaults

    def zero_grad(self):
        self.inner.zero_grad()

    def step(self, closure=None):
        return self.inner.step(closure)


def wrapped_optimizer(worker):
    return train(*prepare(worker, network(), optimizer=Wrapper))


def inner_optimizer(worker):
    model, optimizer, loader = prepare(worker, nn.Sequential(nn.SyncBatchNorm(8), network()), samples(52), Wrapper)
    return train(model, optimizer.inner, loader, 2)


def assigned_and_clipped(worker, reduction="mean"):
    model, optimizer, loader = usual(worker)
    parameters = list(model.parameters())
    for x, y in epochs(loader, 2):
        loss = F.cross_entropy(model(x), y, reduction=reduction)
        for p, gradient in zip(parameters, torch.autograd.grad(loss, parameters), strict=True):
            p.grad = gradient
        clip_grad_norm_(parameters, 0.5 if reduction == "mean" else 8)
        optimizer.step()
    return weights(model)


def assigned_and_clamped(worker, by_hand=False):
    model, optimizer, loader = usual(worker)
    parameters = list(model.parameters())
    for x, y in loader:
        for p, gradient in zip(parameters, torch.autograd.grad(F.cross_entropy(model(x), y), parameters), strict=True):
            p.grad = gradient.clamp(-0.02, 0.02) if by_hand else gradient
        nn.utils.clip_grad_value_(parameters, 0.02)
        optimizer.step()
    return weights(model)


def functional_gradients(worker):
    model, optimizer, loader = usual(worker)

    def loss(parameters, x, y):
        return 0.1 * F.cross_entropy(torch.func.functional_call(model, parameters, x), y, reduction="sum")

    for x, y in loader:
        for name, gradient in torch.func.grad(loss)(dict(model.named_parameters()), x, y).items():
            model.get_parameter(name).grad = gradient.detach()
        optimizer.step()
    return weights(model)


def saliency_on_main(worker):
    model, optimizer, loader = usual(worker)
    temperature = nn.Parameter(torch.ones(()))
    for x, y in loader:
        one_step(model, optimizer, x, y)
        if worker.is_main:
            model(x.requires_grad_()).sum().backward(inputs=[x])
            F.cross_entropy(model(x).detach() / temperature, y).backward()
            model.eval()
            model(torch.ones(1, 8))[0, 0].backward()
            model.train()
    return weights(model)


def trained_in_eval_mode(worker):
    model, optimizer, loader = usual(worker)
    train(model, optimizer, loader)
    model.eval()
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y, ignore_index=0).backward()
        optimizer.step()
    return weights(model)


def gradient_penalty(worker):
    model, optimizer, loader = usual(worker)
    for x, y in loader:
        optimizer.zero_grad()
        out = model(x.requires_grad_())
        (slope,) = torch.autograd.grad(out.sum(), x, create_graph=True)
        (F.cross_entropy(out, y) + 0.1 * (slope.norm(dim=1) - 1).square().mean()).backward()
        optimizer.step()
    return weights(model)


def with_hook(hook, post=False):
    def loop(worker):
        model, optimizer, loader = usual(worker)
        (model[0].weight.register_post_accumulate_grad_hook if post else model[0].weight.register_hook)(hook)
        return train(model, optimizer, loader)

    return loop


def max_norm(worker):
    tokens = torch.randint(60, (53, 2))
    model = nn.Sequential(nn.Embedding(60, 4, max_norm=1.0), nn.Flatten(), nn.Linear(8, 4))
    return train(*prepare(worker, model, TensorDataset(tokens, tokens[:, 0] % 4)), 2)


def drawn_between_epochs(worker):
    model, optimizer, loader = usual(worker)
    train(model, optimizer, loader)
    model[0].reset_parameters()
    prune.random_unstructured(model[2], "weight", 0.5)
    return train(model, optimizer, loader)


def random_search(worker):
    results = []
    for _ in range(2):
        optimizer = functools.partial(SGD, momentum=random.random())
        results.append(train(*prepare(worker, nn.Linear(8, 4), optimizer=optimizer)))
    return torch.cat(results)


def averaged_weights(worker):
    model, optimizer, loader = prepare(worker, nn.Sequential(nn.SyncBatchNorm(8), network()), samples(52))
    train(model, optimizer, loader)
    averaged = copy.deepcopy(model)
    swa_utils.update_bn(loader, averaged)
    return weights(averaged)


def synchronized_norm(worker):
    model = nn.Sequential(nn.Linear(8, 8), nn.SyncBatchNorm(8), nn.Tanh(), nn.Linear(8, 4))
    model, optimizer, loader = prepare(worker, model, samples(54))  # the last batch leaves a worker a filler
    for i, (x, y) in enumerate(epochs(loader, 2)):
        with worker.accumulate():
            F.cross_entropy(model(x), y, ignore_index=0).backward()
        if i % 2:
            optimizer.step()
            optimizer.zero_grad()
    return weights(model)


def saved_by_safetensors(worker):
    model, optimizer, loader = usual(worker)
    with tempfile.TemporaryDirectory() as folder:
        safetensors.torch.save_model(model, f"{folder}/model.safetensors")
        train(model, optimizer, loader)
        safetensors.torch.load_model(model, f"{folder}/model.safetensors")
    return train(model, optimizer, loader)


EXACT = {
    "grad.data assigned": with_edit(assign_data),
    "own gradients added": with_edit(add_own_gradients),
    "sum assigned and clipped": functools.partial(assigned_and_clipped, reduction="sum"),
    "assigned and clamped": assigned_and_clamped,
    "masking hook": with_hook(lambda gradient: gradient.tril()),
    "scaling hook": with_hook(lambda gradient: 0.3 * gradient),
    "reading hook": with_hook(lambda p: None, post=True),
} | {
    loop.__name__: loop
    for loop in (
        *(converted_and_back, converted_for_good, by_hand, never_prepared_optimizer, later_lbfgs, sharpness),
        *(wrapped_optimizer, inner_optimizer, assigned_and_clipped, functional_gradients, saliency_on_main),
        *(trained_in_eval_mode, gradient_penalty, max_norm, drawn_between_epochs, random_search, averaged_weights),
        *(synchronized_norm, saved_by_safetensors),
    )
}


# -- repaired: exact, with a warning -----------------------------------------------------------------------------------


def add_noise(model, **_):
    model[2].weight.grad += torch.randn(4, 24) / 10


def pruned_after_prepare(worker):
    model, optimizer, loader = usual(worker)
    prune.random_unstructured(model[2], "weight", 0.5)
    return train(model, optimizer, loader)


def loaded_on_main(worker):
    model, optimizer, loader = usual(worker)
    train(model, optimizer, loader)
    if worker.is_main:
        model[2].weight.data.fill_(0.1)
    return train(model, optimizer, loader)


def drawn_options(worker):
    model, optimizer, loader = usual(worker)
    optimizer.param_groups[0]["weight_decay"] = random.random() / 10
    return train(model, optimizer, loader)


class Langevin(SGD):
    @torch.no_grad()
    def step(self):
        super().step()
        self.param_groups[0]["params"][0] += torch.randn(24, 8) / 100


REPAIRED = {
    "(2.weight), so all take worker 0's. The loop has changed its gradient": with_edit(add_noise),
    "2.weight_mask differs between workers": pruned_after_prepare,
    "(2.weight), so all take worker 0's. Only worker 0 has changed it": loaded_on_main,
    "optimizer options (weight_decay) differ": drawn_options,
    "(0.weight), so all take worker 0's. The optimizer's step": lambda worker: train(
        *prepare(worker, network(), optimizer=Langevin)
    ),
}


# -- inexact -----------------------------------------------------------------------------------------------------------


def reset_within_an_epoch(worker):
    model, optimizer, loader = usual(worker, n=130)
    for i, (x, y) in enumerate(loader):
        if i == 4:
            model[0].reset_parameters()
        one_step(model, optimizer, x, y)
    return weights(model)


def parameter_outside(worker):
    model, optimizer, loader = usual(worker)
    scale = torch.ones((), requires_grad=True)
    other = Adam([scale])
    for x, y in loader:
        other.zero_grad()
        one_step(lambda x: model(x) * scale, optimizer, x, y)
        other.step()
    return weights(model)


def clipped_samples(worker):
    model, optimizer, loader = usual(worker, n=12)
    for x, y in loader:
        for sample, label in zip(x.split(1), y.split(1), strict=True):
            F.cross_entropy(model(sample), label).backward()
            clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
    return weights(model)


def penalty_on_a_means_gradient(worker):
    model, optimizer, loader = usual(worker)
    for x, y in loader:
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x.requires_grad_()), y, reduction="none").mean()
        (slope,) = torch.autograd.grad(loss, x, create_graph=True)
        (loss + slope.square().sum(1).mean()).backward()
        optimizer.step()
    return weights(model)


def second_order(worker):
    model, optimizer, loader = usual(worker, n=13)
    parameters = list(model.parameters())
    for x, y in loader:
        with warnings.catch_warnings(action="ignore"):  # torch's own, about a reference cycle
            F.cross_entropy(model(x), y).backward(create_graph=True)
        curvatures = torch.autograd.grad([p.grad.sum() for p in parameters], parameters)
        for p, curvature in zip(parameters, curvatures, strict=True):
            p.grad = p.grad.detach() / (1 + worker.mean(curvature.abs()))
        optimizer.step()
    return weights(model)


def without_loader(worker):
    data, model = samples(), network()
    model, optimizer = worker.prepare(model, SGD(model.parameters(), 0.1))
    for _ in range(4):
        one_step(model, optimizer, *data[torch.randint(53, (8,))])
    return weights(model)


def sum_over_a_zipped_batch_of_one(worker):
    singles = worker.prepare(DataLoader(samples(4), 1))
    model, optimizer, loader = usual(worker, n=52)
    for (single, _), (x, y) in zip(singles, loader, strict=True):
        optimizer.zero_grad()
        (F.cross_entropy(model(x), y) + model(single).sum()).backward()
        optimizer.step()
    return weights(model)


def divided_after_backward(worker):
    model, optimizer, loader = usual(worker, n=12)
    for x, y in loader:
        F.cross_entropy(model(x), y, reduction="sum").backward()
        for p in model.parameters():
            p.grad /= len(x)
        optimizer.step()
    return weights(model)


def line_search_with_a_sum(worker):
    optimizer = functools.partial(LBFGS, max_iter=3, line_search_fn="strong_wolfe")
    model, optimizer, loader = usual(worker, optimizer)

    def closure(x, y):
        optimizer.zero_grad()
        (loss := F.cross_entropy(model(x), y) + 0.1 * model(x).square().sum()).backward()
        return loss

    for x, y in loader:
        optimizer.step(functools.partial(closure, x, y))
    return weights(model)


INEXACT = {
    "changes them before workers exchange them": functools.partial(assigned_and_clamped, by_hand=True),
    "is divided by 4 after backward()": divided_after_backward,
    "the line search sees another value": line_search_with_a_sum,
    "at step 5 (0.weight and 1 more), so all take worker 0's. Each worker has changed it": reset_within_an_epoch,
    "a Tensor of shape () in the loss at running.py": parameter_outside,
    "several parts of one batch": clipped_samples,
    "is differentiated with create_graph=True": penalty_on_a_means_gradient,
    "its derivative covers only this worker's samples": second_order,
    "a hook changes the gradient of 0.weight": with_hook(lambda gradient: gradient.clamp(-0.01, 0.01)),
    "hooks see only this worker's part": with_hook(lambda p: setattr(p, "grad", p.grad.sign()), post=True),
    "3 times those of one process": without_loader,
    "every worker has all of": sum_over_a_zipped_batch_of_one,
}
LOOPS = EXACT | REPAIRED | INEXACT


def run_each(worker, names):
    results = {}
    for name in names:
        seed_all(0)
        with warnings_logged() as messages:
            result = LOOPS[name](worker)
            worker.reset()
        results[name] = [result, unexpected(messages)]
    return results


@pytest.fixture(scope="module")
def of_workers():
    return on_workers(run_each, 3, names=tuple(LOOPS))


def compare(results, name):
    """Return the workers' weights, those of one process, and worker 0's warnings."""
    return [r[name][0] for r in results], plain(run_each, names=(name,))[name][0], results[0][name][1]


@pytest.mark.wide
@pytest.mark.parametrize("name", EXACT)
def test_loop_equals_one_process_without_a_warning(of_workers, name):
    results, expected, messages = compare(of_workers, name)
    assert messages == []
    assert_all_equal(results, expected)


@pytest.mark.parametrize("cause", REPAIRED)
def test_replicas_are_repaired_and_the_cause_is_named(of_workers, cause):
    results, expected, (message,) = compare(of_workers, cause)
    assert cause in message
    assert_all_equal(results, expected)


@pytest.mark.parametrize("cause", INEXACT)
def test_inexact_loop_gets_one_warning_with_its_cause(of_workers, cause):
    results, expected, (message,) = compare(of_workers, cause)
    assert cause in message
    assert not torch.allclose(results[0], expected, rtol=0, atol=1e-9)
    assert_all_equal(results, results[0], tolerance=0)


@pytest.mark.parametrize("name", ["sharpness", "its derivative covers only this worker's samples"])
def test_one_worker_is_the_plain_loop(name):
    ((result, messages),) = on_workers(run_each, 1, names=(name,))[0].values()
    assert_all_equal([result], plain(run_each, names=(name,))[name][0], tolerance=1e-15)
    assert messages == []


def test_closures_work_under_a_strategy_that_averages_weights():
    results = on_workers(run_each, 1, "local(every=2)", names=("sharpness",))
    assert_all_equal([results[0]["sharpness"][0]], plain(run_each, names=("sharpness",))["sharpness"][0])


class Lookback(SGD):
    def step(self, closure):
        super().step()
        return closure()


def late_closure(worker):
    model, optimizer, loader = prepare(worker, network(), optimizer=Lookback)
    for x, y in loader:
        optimizer.step(lambda x=x, y=y: F.cross_entropy(model(x), y).backward())


def test_update_before_the_closure_is_rejected_with_micro_batches():
    with pytest.raises(BadInput, match="Lookback calls its closure again, or after it has changed weights"):
        on_workers(late_closure, 2, {"micro_batches": 2})


def same_work(worker):
    data, model = samples(), network()
    model, optimizer = worker.prepare(model, SGD(model.parameters(), 0.1))
    with warnings_logged() as messages:
        train(model, optimizer, [data[:8]], 4)
    return messages


def test_duplicated_work_gets_a_warning():
    assert "all workers compute the same loss and gradient" in on_workers(same_work)[0][-1]


def by_hand_with_an_optimizer(worker):
    model, _, loader = usual(worker)
    with warnings_logged() as messages:
        train(model, SGD(model.parameters(), 0.1), loader)
    return messages


def test_manual_updates_are_detected_under_other_strategies():
    assert "parameters change without a step" in on_workers(by_hand_with_an_optimizer, 2, "local")[0][0]


def by_hand_from_grad(worker):
    model, loader = worker.prepare(network(), DataLoader(samples(), 13))
    with warnings_logged() as messages:
        for x, y in loader:
            gradient = torch.autograd.grad(F.cross_entropy(model(x), y), model[0].weight)[0]
            model[0].weight.data -= 0.1 * gradient
    model[0].weight.data.zero_()  # or closing rejects the replicas
    return messages


def test_updates_from_gradients_that_were_never_exchanged_are_noticed():
    assert "parameters change without a step" in on_workers(by_hand_from_grad)[0][0]


def wrapper_with_a_skipped_batch(worker):
    model, optimizer, loader = prepare(worker, network(), optimizer=Wrapper)
    for i, (x, y) in enumerate(loader):
        if worker.is_main or i < 3:
            one_step(model, optimizer, x, y)
    return weights(model), worker.step


def test_an_idle_worker_steps_with_a_wrapping_optimizer():
    first, second = on_workers(wrapper_with_a_skipped_batch)
    assert torch.equal(first[0], second[0])
    assert first[1] == second[1] == 5


def frozen_later(worker):
    model, optimizer, loader = usual(worker)
    train(model, optimizer, loader)
    before = weights(model[0].requires_grad_(False))
    train(model, optimizer, loader)
    return torch.equal(weights(model[0]), before)


def test_error_feedback_does_not_move_a_frozen_layer():
    assert on_workers(frozen_later, 2, {"compress": "int8"}) == [True, True]


def drawn_numbers(worker, seeds_by_rank):
    model, optimizer, loader = usual(worker)
    if seeds_by_rank:
        torch.manual_seed(worker.rank)
    within, between = [], []
    for _ in range(2):
        for x, y in loader:
            within.append(torch.rand(()).item())
            one_step(model, optimizer, x, y)
        between.append(torch.rand(()).item())
    return within, between


@pytest.mark.parametrize("seeds_by_rank", [False, True])
def test_random_numbers_match_only_between_epochs_with_equal_seeds(seeds_by_rank):
    first, second = on_workers(drawn_numbers, seeds_by_rank=seeds_by_rank)
    assert set(first[0]).isdisjoint(second[0])
    assert set(first[1]).isdisjoint(second[1]) if seeds_by_rank else first[1] == second[1]


def gathers(worker):
    model, optimizer, loader = usual(worker)
    for x, y in loader:
        one_step(lambda x: mh.gather(model(x)), optimizer, x, mh.gather(y))
    return weights(model)


def test_gather_supports_sharded_updates_and_rejects_other_plans():
    assert_all_equal(on_workers(gathers, 3, {"shard": 1}), plain(gathers))
    with pytest.raises(BadInput, match="whole models together"):
        on_workers(gathers, 2, "local")


def three_folds(worker):
    with warnings_logged() as messages:
        for _ in range(3):
            train(*usual(worker, n=13))
    return unexpected(messages)


def test_third_training_warns_and_suggests_reset():
    (message,) = on_workers(three_folds)[0]
    assert "worker.reset()" in message


def compiled_step(worker):
    model, optimizer, loader = usual(worker, n=26)
    step = torch.compile(functools.partial(one_step, model, optimizer), backend="eager")
    with warnings.catch_warnings(action="ignore"):
        for x, y in loader:
            step(x, y)
    return weights(model)


@pytest.mark.slow
def test_a_compiled_step_equals_one_process():
    assert_all_equal(on_workers(compiled_step), plain(compiled_step))
