"""A custom transport is one file outside the package and needs no registration."""

import pytest
import torch

import manyhands as mh
from manyhands.communication.transports import get_transport
from manyhands.errors import BadInput
from tests.communication.post import Post

TASK = mh.Task(model="perceptron(hidden=20)", optimizer="sgd(lr=0.1)", steps=4, batch_size=64)


@pytest.mark.slow
def test_custom_transport_trains_like_a_built_in_one(tmp_path):
    results = {
        name: mh.train(TASK, mh.Plan(workers=2, transport=name, threads=1), out=tmp_path / name[:4], progress=False)
        for name in ("gloo", Post.name)
    }
    ours, theirs = (results[name] for name in ("gloo", Post.name))
    assert theirs.summary.transport == Post.name
    for a, b in zip(ours.model.parameters(), theirs.model.parameters(), strict=True):
        assert torch.allclose(a, b, atol=1e-6)
    plan = (tmp_path / "test" / "plan.toml").read_text()
    assert f'transport = "{Post.name}"' in plan


def test_plan_is_checked_against_the_declared_capabilities():
    with pytest.raises(BadInput, match=r"hogwild on transport=tests\.communication\.post:Post"):
        mh.train(TASK, mh.Plan(strategy="hogwild", workers=2, transport=Post.name))


@pytest.mark.parametrize(
    ("name", "message"),
    [("tests.communication.post:Past", "Post"), ("torch:nn", "subclass of"), ("no_such_module:X", "no module")],
)
def test_non_transport_is_rejected_before_workers_start(name, message):
    with pytest.raises(BadInput, match=message):
        mh.train(TASK, mh.Plan(workers=2, transport=name))


@pytest.mark.parametrize(
    ("body", "rule"),
    [
        ("pass", "how workers are started"),
        ("start = StartMethod.FORKED", r"define join\("),
        ("start = StartMethod.THREADS", r"define world\("),
    ],
)
def test_plan_rejects_a_transport_that_cannot_start_workers(tmp_path, monkeypatch, body, rule):
    name = f"unfinished_{len(body)}"
    head = "from manyhands.communication.transport import StartMethod, Transport"
    text = f"{head}\n\n\nclass Mine(Transport):\n    name = '{name}:Mine'\n    {body}\n"
    (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(BadInput, match=rule):
        get_transport(f"{name}:Mine")
