"""The launcher's model frees its memory while a copy is trained, unless that memory is shared."""

import torch
from torch import nn

from manyhands.api.runs.run_workers import ReleasableModel


def held_B(model: nn.Module) -> int:
    return sum(p.untyped_storage().nbytes() for p in model.parameters())


def test_released_model_has_no_memory_until_restored():
    model, values = nn.Linear(8, 4), nn.Linear(8, 4).state_dict()
    spare, before = ReleasableModel(model), held_B(model)
    spare.release(nn.Linear(8, 4))
    assert held_B(model) == 0
    spare.restore()
    assert held_B(model) == before
    model.load_state_dict(values)
    assert torch.equal(model.weight, values["weight"])


def test_model_in_training_is_not_released():
    model = nn.Linear(8, 4)
    before = held_B(model)
    ReleasableModel(model).release(model)
    assert held_B(model) == before


def test_tensor_shared_with_the_user_is_not_released():
    pretrained = torch.randn(4, 8)
    model = nn.Linear(8, 4)
    model.weight = nn.Parameter(pretrained)
    ReleasableModel(model).release(nn.Linear(8, 4))
    assert model.weight.untyped_storage().nbytes() == pretrained.nbytes
    assert model.bias.untyped_storage().nbytes() == 0


def test_what_the_state_dict_leaves_out_is_not_released():
    model = nn.Linear(8, 4)
    model.register_buffer("table", torch.arange(3.0), persistent=False)
    ReleasableModel(model).release(nn.Linear(8, 4))
    assert (held_B(model), model.table.untyped_storage().nbytes()) == (0, 12)
