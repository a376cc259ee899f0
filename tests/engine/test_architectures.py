"""Published architectures give torch's results under `mh.accelerate`, with changing sizes and with checkpointing.

With ``--junitxml FILE -o junit_family=legacy``, the file says how many steps of each were replayed.
"""

import warnings

import numpy as np
import pytest
import torch

import manyhands as mh
from manyhands._internal import timing
from manyhands.engine.tape.lower.rules import normalization, patches
from tests.engine.architectures import ARCHITECTURES
from tests.engine.tape.databases import without_budget
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_dead_rows import list_flags, skip_small_rows

pytestmark = [needs_library, pytest.mark.slow, pytest.mark.timeout(300)]

#: The rows and the length of each batch.
SIZES = [(4, 12), (5, 14), (3, 10), (6, 17), (4, 12), (5, 11), (3, 16), (6, 13), (5, 14), (4, 15), (3, 12), (6, 10)]
#: One of each family. Only `make test-extra` runs the others.
SAMPLE = (
    *("transformers bert", "transformers llama", "transformers t5", "transformers wav2vec2"),
    *("timm vit_tiny_patch16_224", "torchvision mobilenet_v3"),
)
each_architecture = pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in SAMPLE else pytest.mark.extra) for name in ARCHITECTURES]
)


def build(name, checkpoints):
    torch.manual_seed(0)
    np.random.seed(0)
    model, compute = ARCHITECTURES[name](checkpoints)
    for parameter in model.parameters():  # a layer that starts at zero would hide those before it
        parameter.data.add_(torch.randn_like(parameter), alpha=0.02)
    return model, compute


def observe(name, checkpoints):
    """Return the values and the gradients of each batch. The weights stay, so that no difference is magnified."""
    (model, compute), values, gradients = build(name, checkpoints), [], []
    for sizes in SIZES:
        model.train().zero_grad()
        loss, logits = compute(*sizes)
        loss.backward()
        values += loss.detach(), logits.detach()
        gradients.append({key: p.grad.clone() for key, p in model.named_parameters() if p.grad is not None})
    model.eval()
    with torch.no_grad():
        values += [compute(*sizes)[1] for sizes in SIZES[:5]]
    return [*values, *model.buffers(), torch.rand(1)], gradients


def measure_error(actual, expected):
    """Return the largest relative error of a step's gradients. One far below the others is itself only rounding."""
    assert actual.keys() == expected.keys()
    floor = 1e-3 * torch.nn.utils.get_total_norm(expected.values())
    return max(float(torch.dist(actual[key], x) / (x.norm() + floor)) for key, x in expected.items())


@pytest.mark.parametrize("checkpoints", [False, True], ids=["plain", "checkpointed"])
@each_architecture
def test_an_architecture_has_torchs_results(name, checkpoints, record_property):
    with warnings.catch_warnings(action="ignore"), timing.use_torch_threads(1 + checkpoints):
        expected_values, expected_gradients = observe(name, checkpoints)
        with without_budget(), mh.accelerate() as acceleration:
            values, gradients = observe(name, checkpoints)
    report = acceleration.report()
    record_property("replayed", report.native_steps - report.recorded_steps)
    record_property("in torch", report.torch_steps)
    assert_agreement(values, gradients, expected_values, expected_gradients, report)


def assert_agreement(values, gradients, expected_values, expected_gradients, report):
    torch.testing.assert_close(values, expected_values, rtol=1e-3, atol=1e-4)  # float32 through tens of layers
    errors = list(map(measure_error, gradients, expected_gradients))
    assert np.median(errors) < 1e-3
    assert max(errors) < 0.05  # in a few steps, rounding flips a ReLU or a maximum
    assert not [x.reason for x in report.reasons if "differs from torch" in x.reason or "played again" in x.reason]


def observe_paddings(name, after_step=lambda: None):
    """The same for a loop that keeps only the loss, as trainers do, and in some steps the hidden states."""
    (model, compute), values, gradients = build(name, False), [], []
    paddings = ["right"] * 3 + ["left", "none"] * 3
    steps = [(x, reads) for reads in (False, True) for x in paddings] if "transformers" in name else [(None, False)] * 5
    for sizes, (padding, reads) in zip(SIZES * 2, steps, strict=False):
        model.train().zero_grad()
        loss, *states = compute(*sizes, padding, output_hidden_states=reads)[: 1 + reads]
        loss.backward()
        values += loss.detach(), *(x.detach() for group in states for x in group)
        gradients.append({key: p.grad.clone() for key, p in model.named_parameters() if p.grad is not None})
        after_step()
    return [*values, torch.rand(1)], gradients


@each_architecture
def test_an_architecture_has_torchs_results_with_the_shortcuts_of_large_models(name, monkeypatch, record_property):
    def count_flags():
        newest = acceleration._follower.newest
        counts.append(len(list_flags(newest.recording.program.code)) if newest else 0)

    for limit in ("MIN_OUTPUTS", "MIN_INPUTS", "MIN_PIXELS"):
        monkeypatch.setattr(patches, limit, 1)
    monkeypatch.setattr(normalization, "MIN_UNCACHED_ELEMENTS", 0)
    with warnings.catch_warnings(action="ignore"), timing.use_torch_threads(1):
        expected, counts = observe_paddings(name), []
        with skip_small_rows() as acceleration:
            actual = observe_paddings(name, count_flags)
    record_property("products with flags", max(counts))
    record_property("in torch", acceleration.report().torch_steps)
    assert_agreement(*actual, *expected, acceleration.report())
