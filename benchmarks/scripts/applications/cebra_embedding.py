"""CEBRA embeds the spikes of 120 place cells by time, with the offset10 model and batches of 512."""

import math

import _application as app
import numpy as np
import torch

vars(torch.jit).setdefault("script", lambda function: function)  # torch 2.16 has no TorchScript

from cebra import CEBRA  # noqa: E402
from cebra.distributions.base import HasGenerator  # noqa: E402


def draw_spikes(bins: int, cells: int) -> np.ndarray:
    """Draw the counts of cells that each prefer a place on a circular track."""
    places = np.random.normal(0.02, 0.02, (bins, 1)).cumsum(0)
    rates = 0.02 + np.exp(6 * (np.cos(places - np.random.uniform(0, 2 * np.pi, cells)) - 1))
    return np.random.poisson(rates).astype(np.float32)


def seed_samplers() -> None:
    """CEBRA's samplers ignore their seeds, and take one from the system."""
    initialize = HasGenerator.__init__

    def initialize_seeded(self: HasGenerator, device: str, seed: int | None) -> None:
        initialize(self, device, seed)
        self.generator.manual_seed(np.random.randint(2**31))

    HasGenerator.__init__ = initialize_seeded


def train(length: float) -> float:
    steps = math.ceil(1500 * length)
    seed_samplers()
    spikes = draw_spikes(10_000, 120)
    model = CEBRA(
        model_architecture="offset10-model", batch_size=512, time_offsets=10, max_iterations=steps, device="cpu"
    )
    with app.time_training():
        model.fit(spikes)
    return model.state_dict_["loss"][-1].item()


if __name__ == "__main__":
    app.run(train)
