"""Accelerate on several workers, against the stock Accelerator in one process."""

import importlib.util
import os
import subprocess
from unittest.mock import patch

import pytest
import torch

from tests.scripts.user_loop.launching import RUN
from tests.scripts.user_loop.running import NoWorker, assert_all_equal, fresh, on_workers, unexpected, warnings_logged

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(importlib.util.find_spec("accelerate") is None, reason="needs the extra `transformers`"),
]


def script(worker, name, **options):
    with patch.dict(os.environ), warnings_logged() as messages:
        result = getattr(importlib.import_module("tests.integrations.accelerate_scripts"), name)(worker, **options)
    assert not unexpected(messages), messages
    return result


def alone(name, **options):
    with fresh("float64"):
        return script(NoWorker(), name, **options)


def together(name, size=2, plan=None, **options):
    return on_workers(script, size, plan, name=name, **options)


@pytest.mark.parametrize(
    ("size", "plan", "options"),
    [
        (1, None, {"accumulation": 2}),
        (3, None, {"accumulation": 2, "seedable": True}),
        pytest.param(
            2, None, {"order": ("worker", "accelerator"), "accumulation": 3}, marks=pytest.mark.e2e("accelerate")
        ),
        (2, None, {"order": ("accelerator", "worker")}),
        (2, None, {"stream": True, "accumulation": 2}),
        (2, {"shard": 1}, {"accumulation": 2, "by_value": True}),
        (2, {"shard": 3}, {"accumulation": 2}),
    ],
)
def test_weights_and_gathered_outputs_are_those_of_one_process(size, plan, options):
    assert_all_equal(together("fit", size, plan, **options), alone("fit", **options))


@pytest.mark.parametrize("plan", [None, {"shard": 1}])
def test_a_saved_state_resumes_within_an_epoch(plan, tmp_path):
    expected = alone("resume", folder=str(tmp_path / "alone"))
    assert_all_equal(together("resume", 2, plan, folder=str(tmp_path / "together")), expected)


def test_a_relaxed_strategy_resumes(tmp_path):
    assert torch.equal(*together("resume", 2, "local(every=3)", folder=str(tmp_path)))


def test_collectives_and_the_main_process(tmp_path):
    common = {"first": "data", "triggers": [True, False], "reduced": [3, 1.5, 2], "padded": [[1, 7], [1, 1]]}
    expected = [common | {"objects": ["0", "1"], "calls": calls} for calls in ([0], [])]
    assert together("collectives", folder=str(tmp_path)) == expected


def test_the_stock_optimizer_wrapper_may_skip_steps():
    assert_all_equal(together("stock_optimizer", 2, {"shard": 1}), alone("stock_optimizer"))


@pytest.mark.parametrize("is_accelerator_first", [True, False])
def test_the_stock_loader_is_rejected_before_any_update(is_accelerator_first):
    for message, is_unchanged in together("stock_loader", is_accelerator_first=is_accelerator_first):
        assert "from manyhands.integrations.accelerate import Accelerator" in message
        assert is_unchanged


def test_the_stock_accelerator_that_sees_one_process_runs_as_under_torchrun_with_a_warning(tmp_path):
    text = "import accelerate, torch\naccelerate.Accelerator().backward(torch.ones((), requires_grad=True))"
    (tmp_path / "train.py").write_text(text)
    line, variables = [*RUN, "--workers=2", "train.py"], {"CUDA_VISIBLE_DEVICES": "", "ACCELERATE_USE_CPU": "false"}
    done = subprocess.run(line, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
    assert done.returncode == 0
    assert "integrations.accelerate" in done.stderr
