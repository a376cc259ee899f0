"""The launcher's model holds no memory while another one is trained, unless the memory is somebody else's, too."""

import torch
from torch import nn

from manyhands.api.common.run_workers import Spare


def held_B(model: nn.Module) -> int:
    return sum(p.untyped_storage().nbytes() for p in model.parameters())


def test_a_spare_model_has_no_memory_until_it_is_restored():
    model, values = nn.Linear(8, 4), nn.Linear(8, 4).state_dict()
    spare, before = Spare(model), held_B(model)
    spare.release(nn.Linear(8, 4))
    assert held_B(model) == 0
    spare.restore()
    assert held_B(model) == before
    model.load_state_dict(values)
    assert torch.equal(model.weight, values["weight"])


def test_the_very_model_that_is_trained_stays_as_it_is():
    model = nn.Linear(8, 4)
    before = held_B(model)
    Spare(model).release(model)
    assert held_B(model) == before


def test_a_tensor_that_a_factory_took_over_stays_as_it_is():
    pretrained = torch.randn(4, 8)
    model = nn.Linear(8, 4)
    model.weight = nn.Parameter(pretrained)
    Spare(model).release(nn.Linear(8, 4))
    assert model.weight.untyped_storage().nbytes() == pretrained.nbytes
    assert model.bias.untyped_storage().nbytes() == 0
