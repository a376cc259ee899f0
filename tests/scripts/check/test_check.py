"""`manyhands check`."""

import json
from pathlib import Path

import pytest
import torch

from manyhands import cli
from manyhands.errors import BadInput, FactoryFailed
from manyhands.scripts.check import causes, comparison, procedure
from manyhands.scripts.check.draws import fill_from_parts
from manyhands.scripts.check.recorder import create_update
from manyhands.scripts.check.trace import MAX_ELEMENTS, Trace, take_excerpt
from manyhands.scripts.dry_run import protection

UNPROTECTED = protection.find_protection_gap() is not None
CHECK = ["check", "-q", *["--unprotected"] * UNPROTECTED]

#: It seeds nothing. An epoch has four steps, so the fifth needs the same second shuffle.
SCRIPT = """
import os, random, sys
import numpy as np, torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Dataset, TensorDataset
import manyhands as mh
worker = mh.join({join})
x = torch.randn(45, 6)
data, options, epochs = TensorDataset(x, x[:, :3].argmax(1)), dict(batch_size=12, shuffle=True), 3
model = nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 3))
make_optimizer = lambda: torch.optim.Adam(model.parameters(), 0.01)
loss_of = lambda x, y: F.cross_entropy(model(x), y)
def train(x, y):
    optimizer.zero_grad()
    loss_of(x, y).backward()
    optimizer.step()
{setup}
optimizer = make_optimizer()
model, optimizer, loader = worker.prepare(model, optimizer, DataLoader(data, **options))
{prepared}
for epoch in range(worker.epoch, epochs):
    for batch in loader:
        train(*batch)
    worker.save("runs")
    torch.save(model.state_dict(), "model.pt")
"""
EVERYTHING_RANDOM = """
class Augmented(Dataset):
    def __len__(self): return 45
    def __getitem__(self, i): return x[i] * random.uniform(0.5, 2) + np.random.rand(), i % 3
data, options = Augmented(), options | dict(num_workers=1, multiprocessing_context="fork")
model = nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(), nn.Linear(16, 3))
def loss_of(x, y):
    x = torch.stack([row * random.random() for row in x]) + torch.randn_like(x)
    mix, other = np.random.beta(1, 1), torch.randperm(len(x))
    return F.cross_entropy(F.dropout(model(mix * x + (1 - mix) * x[other])), y)
"""
#: The gradient of the keys' bias is zero but for rounding, which Adam turns into whole steps.
ATTENTION = """
data = TensorDataset(torch.randn(45, 5, 8), data.tensors[1])
model = nn.Sequential(nn.TransformerEncoderLayer(8, 2, 16, batch_first=True), nn.Flatten(), nn.Linear(40, 3))
"""
LINE_SEARCH = """
make_optimizer = lambda: torch.optim.LBFGS(model.parameters(), max_iter=5, line_search_fn="strong_wolfe")
def train(x, y):
    def closure():
        optimizer.zero_grad()
        (loss := loss_of(x, y)).backward()
        return loss
    optimizer.step(closure)
"""
SECOND_MODEL = """
head = nn.Linear(3, 3)
head, of_head = worker.prepare(head, torch.optim.SGD(head.parameters(), 0.1))
def train(x, y):
    optimizer.zero_grad(), of_head.zero_grad()
    F.cross_entropy(head(model(x)), y).backward()
    optimizer.step(), of_head.step()
"""
DICE = """
def loss_of(x, y):
    p, y = model(x + 0.1 * torch.randn_like(x)).sigmoid(), F.one_hot(y, 3)
    return 1 - ((2 * (p * y).sum(0) + 1) / (p.sum(0) + y.sum(0) + 1)).mean()
"""
CLIP_EACH_SAMPLE = """
def train(x, y):
    totals = [0 * p.data for p in model.parameters()]
    for sample in zip(x.split(1), y.split(1)):
        optimizer.zero_grad()
        loss_of(*sample).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        totals = [total + p.grad / len(x) for total, p in zip(totals, model.parameters())]
    for total, p in zip(totals, model.parameters()):
        p.grad = total
    optimizer.step()
"""
ROLES = """
options = dict(batch_sampler=[[*range(k, k + 8)] for k in range(0, 40, 8)])
loss_of = lambda x, y: F.cross_entropy(model(x)[:4], y[:4]) + model(x).square().mean()
"""
RESEEDED_AND_RESUMED = "torch.manual_seed(1); model[0].reset_parameters(); worker.save('start'); worker.load('start')"
#: The compiler is loaded only when the script uses it, and compiles nothing.
COMPILED = "assert 'torch._dynamo' not in sys.modules\nloss_of = torch.compile(loss_of, backend=lambda *_: 1 / 0)"
BY_HAND = """
import torch, manyhands as mh
worker = mh.join()
w, x = torch.ones(3, requires_grad=True), torch.randn(8, 3)
for _ in range(9):
    (gradient,) = torch.autograd.grad((x.chunk(worker.size)[worker.rank] @ w).square().mean(), w)
    w.data -= 0.1 * gradient
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_script(setup="", prepared="", join=""):
    Path("train.py").write_text(SCRIPT.format(setup=setup, prepared=prepared, join=join))
    return Path("train.py")


def check(script, options=None, **settings):
    return procedure.check(script, options=options, unprotected=UNPROTECTED, **settings)


@pytest.mark.slow
def test_correct_loop_is_equal_and_no_file_changes(capsys):
    Path("model.pt").write_text("real")
    write_script("assert sys.argv[1:] == ['--steps', '7']", "worker.load('runs', missing_ok=True)")
    assert cli.main([*CHECK, "--json", "--workers", "3", "train.py", "--steps", "7"]) == 0
    answer = json.loads(capsys.readouterr().out)
    assert (answer["equal"], answer["workers"], answer["steps"], answer["finding"]) == (True, 3, 12, None)
    assert 0 < answer["error"] < 1e-5  # float32 sums in another order
    assert answer["neutralized"] == []
    assert answer["notes"] == ["The script has run to its end, so all of its training was compared."]
    assert any("3 workers" in warning for warning in answer["warnings"])
    assert sorted(path.name for path in Path().iterdir()) == ["model.pt", "train.py"]
    assert Path("model.pt").read_text() == "real"


@pytest.mark.slow
def test_sum_taken_for_a_mean_is_named_with_its_fix(capsys):
    write_script("loss_of = lambda x, y: F.cross_entropy(model(x), y, reduction='sum')", join="reduction='mean'")
    assert cli.main([*CHECK, "train.py"]) == 1
    out = " ".join(capsys.readouterr().out.split())
    assert "NOT equal At step 1, the gradient of 0.weight differs by 50%" in out
    assert "exactly half that of one process: the loss (backward at train.py:16) is a sum" in out
    assert 'Fix: Call worker.backward(loss, reduction="sum")' in out


@pytest.mark.slow
def test_intended_differences_are_neutralized_and_reported():
    verdict = check(write_script(EVERYTHING_RANDOM))
    assert verdict.is_equal
    assert verdict.error < 1e-5
    starts = [text.split()[:2] for text in verdict.neutralized]
    assert starts == [["Dropout", "was"], ["BatchNorm", "normalized"], ["The", "data"], ["The", "random"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "options", "notes"),
    [
        ({"setup": ATTENTION}, {}, ["rounding alone"]),
        ({"setup": LINE_SEARCH}, {}, ["line search"]),
        (
            {"setup": "epochs = 1", "prepared": RESEEDED_AND_RESUMED + SECOND_MODEL, "join": "'local(every=4)'"},
            {},
            ["resumes with worker.load()", "local(every=4), which is not meant to equal", "all of its training was"],
        ),
        ({"prepared": f"{COMPILED}\nloader = DataLoader(data, 12)"}, {}, ["Every worker computes the whole batch"]),
        ({}, {"shard": 3}, []),
    ],
    ids=["zero_gradient", "line_search", "two_local_models_resumed", "same_work_compiled", "sharded"],
)
@pytest.mark.sampled(count=2)
def test_correct_loops_raise_no_alarm(parts, options, notes):
    verdict = check(write_script(**parts), options)
    assert verdict.finding is None
    assert [note for note in notes if note not in " ".join(verdict.notes)] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "code"),
    [
        ({"setup": DICE}, "whole_batch"),
        ({"setup": CLIP_EACH_SAMPLE}, "per_sample"),
        ({"setup": "model[0].weight.register_hook(lambda g: g.clamp(-0.01, 0.01))"}, "gradient_hook"),
        ({"setup": ROLES}, "row_roles"),
        ({"setup": "make_optimizer = lambda: torch.optim.SGD(model.parameters(), 0.1 * worker.size)"}, "options"),
        ({"setup": "loss_of = lambda x, y: F.cross_entropy(model(x - x.mean(0)), y)"}, "batches"),
        ({"prepared": "loader = [data[torch.randint(45, (12,))] for _ in range(4)]"}, "own_batches"),
        ({"setup": "epochs = 3 - worker.size"}, "steps"),
        (
            {"setup": "loss_of = lambda x, y: (model(x) * torch.tensor([*os.urandom(len(x))])[:, None].sin()).mean()"},
            "not_repeatable",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.sampled(count=3)
def test_inexact_loops_are_flagged_with_their_cause(parts, code):
    assert check(write_script(**parts)).finding.code == code


@pytest.mark.slow
def test_updates_by_hand_need_no_optimizer_or_model():
    Path("train.py").write_text(BY_HAND)
    finding = check(Path("train.py")).finding
    assert (finding.code, finding.step, finding.tensor) == ("by_hand", 1, "parameter 0")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "error", "words"),
    [
        ("1 / 0", FactoryFailed, "train.py failed: ZeroDivisionError"),
        ("print('needs --data')", BadInput, "(?s)ended without a step.*needs --data"),
        (BY_HAND.replace("mh.join()", "type('', (), {'size': 1, 'rank': 0})"), BadInput, r"without mh.join\(\)"),
    ],
    ids=["raises", "no_step", "no_join"],
)
@pytest.mark.sampled
def test_script_that_cannot_be_checked_gets_one_message(text, error, words):
    Path("train.py").write_text(text)
    with pytest.raises(error, match=words):
        check(Path("train.py"))


@pytest.mark.parametrize(
    ("option", "words"),
    [
        *((option, option) for option in ("--workers 1", "--workers 999", "--steps 0", "--seed -1", "--timeout 0")),
        ("missing.py", "no script missing.py"),
        ("--strategy local", "not meant to equal one process"),
        ("--compress int8", "not meant to equal one process"),
    ],
)
def test_bad_options_are_rejected_before_the_script_runs(option, words, capsys):
    Path("train.py").write_text("1 / 0")
    assert cli.main([*CHECK, *option.split(), "train.py"]) == 2
    assert words in capsys.readouterr().err


def make_trace(*, before=1.0, gradient=1.0, after=0.5, buffer=1.0, **fields):
    update = create_update() | {"optimizer": "SGD", "step": 1, "is_prepared": True}
    for key, value in (("before", before), ("gradients", gradient), ("after", after), ("buffers", buffer)):
        update[key] = {"b" if key == "buffers" else "w": take_excerpt(torch.tensor([1.0, -2.0]) * torch.tensor(value))}
    features = {"loader": ""}
    return Trace(updates=[update | fields], features=features, draws={}, unaligned=[], keeps_own_buffers=False)


@pytest.mark.parametrize(
    ("first", "second", "code"),
    [
        ({"gradient": 1 + 1e-6}, None, None),
        ({"gradient": 0.5}, None, "sum_as_mean"),
        ({"gradient": 2.0}, None, "mean_as_sum"),
        ({"gradient": 1.25}, None, "factor"),
        ({"gradient": [1.0, 1.01]}, None, "whole_batch"),
        ({"gradient": float("nan")}, None, "whole_batch"),
        ({"gradient": 0.7}, {"gradient": 1.3}, "not_averaged"),
        ({"gradient": 0.5, "losses": [1.0]}, {"gradient": 0.5, "losses": [0.0]}, "empty_share"),
        ({"before": 2.0}, None, "initial_weights"),
        ({}, {"before": 1 + 1e-6}, "replicas"),
        ({"is_prepared": False}, {"after": 0.6}, "replicas"),
        ({"after": 0.6}, None, "update"),
        ({"buffer": 0.5}, None, "buffer"),
    ],
)
def test_cause_follows_from_the_evidence(first, second, code):
    reference = make_trace()
    workers = [make_trace(**first), make_trace(**(second or first))]
    difference = comparison.find_difference(reference, workers)
    assert (difference and causes.explain(causes.DifferenceEvidence(difference, reference, workers)).code) == code


def test_optimizer_that_was_not_prepared_is_named():
    reference, *workers = (make_trace(is_prepared=False, gradient=g, after=1 - g / 2) for g in (1.0, 0.7, 1.3))
    difference = comparison.find_difference(reference, workers)
    assert causes.explain(causes.DifferenceEvidence(difference, reference, workers)).code == "unprepared"


@pytest.mark.parametrize(("gradient", "is_equal"), [(1.0019, True), (1.0021, False)])
def test_error_is_accepted_up_to_twice_the_sensitivity(gradient, is_equal):
    workers = [make_trace(gradient=gradient)] * 2
    assert (comparison.find_difference(make_trace(), workers, make_trace(gradient=1.001)) is None) == is_equal


def test_excerpt_of_a_large_tensor_has_every_column_and_a_checksum_of_all():
    x = torch.arange(8.0).repeat(MAX_ELEMENTS - 1, 1)
    excerpt = take_excerpt(x)
    assert len(excerpt["values"]) <= MAX_ELEMENTS
    assert excerpt["values"].unique().tolist() == list(range(8))
    x[0, 1] = 0.0
    assert torch.equal(take_excerpt(x)["values"], excerpt["values"])
    assert take_excerpt(x)["checksum"] != excerpt["checksum"]


def test_draws_are_joined_despite_padding_and_fillers():
    whole = torch.zeros(2, 3)
    assert fill_from_parts(whole, [torch.full((1, 3), 1), torch.full((1, 2), 2), torch.full((1, 3), 9)])
    assert whole.tolist() == [[1, 1, 1], [2, 2, 0]]
    order = torch.zeros(4, dtype=torch.int64)
    assert fill_from_parts(order, [torch.tensor([1, 0])] * 2, permutes=True)
    assert order.tolist() == [1, 0, 3, 2]
    assert not fill_from_parts(torch.zeros(9), [torch.ones(2)] * 2)


@pytest.mark.parametrize(("gradients", "is_isolated"), [((1.0, 1.01, 1.0), True), ((1.0, 1.01, 1.01), False)])
def test_difference_in_a_single_step_is_isolated(gradients, is_isolated):
    def join_steps(values):
        updates = [make_trace(gradient=x, step=k)["updates"][0] for k, x in enumerate(values, 1)]
        return make_trace() | {"updates": updates}

    reference, workers = join_steps([1.0] * 3), [join_steps(gradients)] * 2
    difference = comparison.find_difference(reference, workers)
    assert difference.expected["step"] == 2
    assert comparison.is_isolated(difference, reference, workers, reference) == is_isolated
