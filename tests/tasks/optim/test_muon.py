"""`muon` is torch's Muon on matrices and torch's AdamW on the rest, also on several workers and after a resume."""

import copy
import tomllib

import pytest
import tomli_w
import torch
from torch import nn

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.tasks.optim import optimizers, schedules
from manyhands.tasks.optim.muon import Muon, orthogonalize


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.position = nn.Embedding(10, 6), nn.Parameter(torch.randn(1, 5, 6))
        self.norm, self.conv, self.tall = nn.LayerNorm((5, 6)), nn.Conv1d(5, 3, 3), nn.Linear(12, 16)
        self.head = nn.Linear(16, 10)

    def forward(self, x):
        return self.head(self.tall(self.conv(self.norm(self.words(x) + self.position)).flatten(1)).tanh())


def matrices_only():
    return nn.Sequential(nn.Embedding(10, 6), nn.Flatten(), nn.Linear(30, 10, bias=False))


def samples():
    generator = torch.Generator().manual_seed(0)
    x = torch.randint(10, (24, 5), generator=generator)
    return x, x[:, 0].clone()


def train(steps, model=Mixed, workers=1, optimizer="muon(lr=0.02)", schedule=None, **options):
    data = samples()
    task = mh.Task(model=model, data=(data, data), optimizer=optimizer, schedule=schedule, batch_size=8, steps=steps)
    plan = mh.Plan(workers=workers, transport="threads", engine="eager")
    return mh.train(task, plan, progress=False, log="none", evaluate="never", **options).state


@pytest.mark.parametrize(
    ("options", "ratio"), [({}, 0.1), ({"nesterov": False, "adjust_lr_fn": "match_rms_adamw", "ns_steps": 3}, 1.0)]
)
def test_steps_are_those_of_torchs_muon_and_adamw(options, ratio):
    torch.manual_seed(0)
    model = Mixed()
    ours = Muon(model, lr=0.02, adamw_weight_decay=0.3, ns_dtype="bfloat16", **options)
    is_matrix = {name: name in ("conv.weight", "tall.weight", "head.weight") for name, _ in model.named_parameters()}
    copies = {name: (p.flatten(1) if is_matrix[name] else p).detach().clone() for name, p in model.named_parameters()}
    muon = torch.optim.Muon([p for name, p in copies.items() if is_matrix[name]], lr=0.02, **options)
    rest = [p for name, p in copies.items() if not is_matrix[name]]
    adamw = torch.optim.AdamW(rest, lr=0.02 * ratio, betas=(0.9, 0.95), weight_decay=0.3)
    schedulers = [schedules.build("exponential(gamma=0.5)", optimizer) for optimizer in (ours, muon, adamw)]
    for _ in range(3):
        for name, p in model.named_parameters():
            p.grad = torch.randn_like(p)
            copies[name].grad = p.grad.view_as(copies[name]).clone()
        for stepper in (ours, muon, adamw, *schedulers):
            stepper.step()
    for name, p in model.named_parameters():
        assert torch.equal(p.view_as(copies[name]), copies[name]), name


def test_cpus_iterate_in_float32():
    torch.manual_seed(0)
    weight = nn.Parameter(torch.zeros(6, 9))
    weight.grad = torch.randn(6, 9)
    Muon([weight], lr=1.0).step()
    exact = orthogonalize(weight.grad.double(), (3.4445, -4.775, 2.0315), 5, 1e-7)
    torch.testing.assert_close(-weight.double(), exact, rtol=0, atol=1e-5)  # bfloat16 is off by 1e-2
    assert all(0.6 < value < 1.25 for value in torch.linalg.svdvals(exact))


def test_a_copy_still_knows_the_embeddings():
    model, optimizer = copy.deepcopy((model := matrices_only(), optimizers.build("muon", model)))
    assert [optimizer.is_matrix(p) for p in model.parameters()] == [False, True]


@pytest.mark.parametrize(
    "option", ["lr=-1", "ns_steps=100", "embeddings='sgd'", "ns_dtype='int8'", "adamw_betas=(1, 0)"]
)
def test_invalid_options_are_rejected(option):
    with pytest.raises(BadInput, match=f"{option.partition('=')[0]}=.* must be"):
        optimizers.build_probe(f"muon({option})")


def test_workers_equal_one_and_resume_exactly(tmp_path):
    options = {"workers": 2, "schedule": "onecycle(max_lr=0.02, total_steps=6)"}
    whole = train(6, **options)
    torch.testing.assert_close(whole, train(6, **options | {"workers": 1}), rtol=0, atol=1e-5)  # float32 sums
    train(2, out=tmp_path, **options)
    torch.testing.assert_close(train(6, out=tmp_path, resume=True, **options), whole, rtol=0, atol=0)


def test_run_stored_with_torchs_muon_resumes_exactly(tmp_path):
    options = {"model": matrices_only, "schedule": "exponential(gamma=0.9)"}
    train(2, optimizer="torch.optim:Muon(lr=0.02)", out=tmp_path, **options)
    tables = tomllib.loads((tmp_path / "plan.toml").read_text().replace("torch.optim:Muon", "muon"))
    (tmp_path / "plan.toml").write_text(tomli_w.dumps(tables | {"format": 3}))
    for steps in (4, 6):
        resumed = train(steps, out=tmp_path, resume=True, **options)
    torch.testing.assert_close(resumed, train(6, optimizer="torch.optim:Muon(lr=0.02)", **options), rtol=0, atol=0)
