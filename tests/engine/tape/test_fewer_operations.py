"""Programs spare repeated products, and the modes of a spectrum that nothing uses."""

import pytest
import torch
from torch import fft, nn

import manyhands as mh
from manyhands.engine.tape.ir.instructions import Kernel
from manyhands.engine.tape.replay import steps
from manyhands.engine.tape.trace import spectra
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.loops import Reverse
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import STEPS, assert_as_torch

pytestmark = needs_library


@pytest.fixture(autouse=True)
def unchecked():
    with without_periodic_checks(), without_budget():
        yield


def count_products(compute):
    def build():
        return nn.Linear(9, 9)

    assert assert_as_torch(lambda model, x, *_: compute(model, x), build=build).native_steps == STEPS
    with mh.accelerate(model := build()) as acceleration:
        compute(model, torch.randn(16, 9)).backward()
        return sum(isinstance(x, Kernel) and x.name == "matrix_product" for x, _ in acceleration.profile())


def integrate(model, x, change=lambda x, y: None):
    x, state = x * model.bias.detach().cos(), 0
    for _ in range(5):
        y = model(x)
        change(x, y)
        state = (0.9 * state + y).tanh()
    return state.square().mean()


def test_a_layer_that_gets_the_same_input_in_each_round_is_multiplied_once_in_each_pass():
    assert count_products(integrate) == 2


def test_a_product_is_computed_again_after_its_result_has_changed():
    assert count_products(lambda model, x: integrate(model, x, lambda _, y: y.mul_(2))) == 5 + 1


def test_a_product_is_computed_again_after_its_operand_has_changed():
    def compute(model, x):
        y, x = model(x), x * model.bias.cos()
        with torch.no_grad():
            first = model(x)
            x.mul_(2)
            factor = first * model(x)
        return (y * factor).mean()

    assert count_products(compute) == 3 + 1


def test_the_gradients_of_an_input_share_their_weight():
    def compute(model, x):
        x = x * model.bias
        return (model(x).sin() * model(x).cos()).mean()

    assert count_products(compute) == 3


class Spectral(nn.Module):
    def __init__(self, ndim=1, norm=None, points=24):
        super().__init__()
        self.ndim, self.norm, self.points = ndim, norm, points
        self.lift = nn.Linear(9, 3 * 5 ** (ndim - 1) * points)
        self.weight = nn.Parameter(torch.randn(3, 3, *[2] * (ndim - 1), 4, dtype=torch.cfloat) / 3)

    def forward(self, x, use=lambda spectrum: 0):
        x = self.lift(x).view(len(x), *[5] * (self.ndim - 1), self.points, 3).movedim(-1, 1)
        dims = tuple(range(-self.ndim, 0))
        spectrum = fft.rfft(x, norm=self.norm) if self.ndim == 1 else fft.rfftn(x, dim=dims, norm=self.norm)
        mixed = torch.zeros(spectrum.shape, dtype=torch.cfloat)
        for corner in [()] if self.ndim == 1 else [(slice(2),), (slice(-2, None),)]:
            index = ..., *corner, slice(4)
            mixed[index] = torch.einsum("bi...,io...->bo...", spectrum[index], self.weight)
        y = (
            fft.irfft(mixed, self.points, -1, self.norm)
            if self.ndim == 1
            else fft.irfft2(mixed, x.shape[2:], norm=self.norm)
        )
        return (y + x).tanh() + use(spectrum)


def list_transforms(compute, **options):
    report = assert_as_torch(compute, build=lambda: Spectral(**options))
    assert report.native_steps >= STEPS - 2
    return {name for name in report.torch_operators if name in ("_fft_r2c", "_fft_c2r")}


@pytest.fixture
def fills(monkeypatch):
    """Let steps make their empty spectra themselves, as they learn to do for large ones."""
    monkeypatch.setattr("manyhands.engine.tape.follow.routing._joins_region", lambda _, f, __: f is torch.zeros)


@pytest.mark.usefixtures("fills")
@pytest.mark.parametrize("ending", [torch.sin, lambda x: Reverse.apply(x)], ids=["whole", "region"])
@pytest.mark.parametrize(
    "options",
    [{}, {"points": 19}, {"norm": "ortho"}, {"norm": "forward"}, {"ndim": 2}, {"ndim": 2, "norm": "forward"}],
    ids=str,
)
def test_transforms_of_few_modes_are_products(options, ending):
    assert not list_transforms(lambda model, x, *_: ending(model(x)).square().mean(), **options)


@pytest.mark.usefixtures("fills")
@pytest.mark.parametrize("index", [slice(None), slice(-2, None), slice(-9), 9, slice(9)], ids=str)
def test_a_spectrum_whose_higher_modes_are_used_is_computed_whole(index):
    def compute(model, x, y, step, kept):
        return model(x, lambda spectrum: spectrum[..., index].abs().mean()).square().mean()

    assert "_fft_r2c" in list_transforms(compute)


@pytest.mark.usefixtures("fills")
def test_a_spectrum_that_the_loop_keeps_is_whole():
    def compute(model, x, y, step, kept):
        return model(x, lambda spectrum: kept.append(spectrum.detach()) or 0).square().mean()

    assert "_fft_r2c" in list_transforms(compute)


def test_a_spectrum_that_could_be_copied_as_an_input_loses_its_higher_modes_too():
    assert not list_transforms(lambda model, x, *_: model(x).square().mean(), points=512)


def test_a_large_spectrum_is_made_by_the_program_also_in_an_evaluation():
    def compute(model, x, y, step, kept):
        x = x.repeat(80, 1)
        with torch.no_grad():
            kept.append(model(x).mean())
        return model(x).square().mean()

    report = assert_as_torch(compute, build=lambda: Spectral(points=64), steps=5)
    assert min(report.native_steps, report.native_evaluations) >= 3


@pytest.mark.usefixtures("fills")
@pytest.mark.parametrize("ending", [torch.sin, lambda x: Reverse.apply(x)], ids=["whole", "region"])
def test_the_first_check_compares_a_rewritten_transform_with_torchs(ending, monkeypatch):
    multiply = spectra._multiply

    def double_gradient(x, basis):
        return 2 * (y := multiply(x, basis)) - y.detach()

    monkeypatch.setattr(spectra, "_multiply", double_gradient)
    monkeypatch.setattr(steps, "FIRST_CHECK", 1)
    report = assert_as_torch(lambda model, x, *_: ending(model(x)).square().mean(), build=Spectral)
    assert any("a gradient differs" in reason for reason in report.torch_steps)


def test_the_modes_of_a_silent_signal_have_no_phase():
    def compute(model, x, y, step, kept):
        x[3] *= step % 4 != 2  # in steps that are not checked
        modes = torch.fft.rfft(model(x[:, None, :8].repeat_interleave(8, 2)))[..., 1:5]
        kept.append(modes.detach()[3] == 0)
        return modes.abs().mean()

    assert assert_as_torch(compute, build=lambda: nn.Conv1d(1, 2, 1)).native_steps == 10
