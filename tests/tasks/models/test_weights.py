"""Models are built without their parameters' memory, and weights are read from safetensors files."""

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from manyhands.errors import BadInput
from manyhands.tasks.models.factory import build_on_meta, is_building_on_meta
from manyhands.tasks.models.weights import load_weights


class Tied(nn.Module):
    def __init__(self, width=4):
        super().__init__()
        self.first, self.last, self.head = nn.Linear(width, width), nn.Linear(width, width), nn.Linear(width, 2)
        self.first.weight = self.last.weight = nn.Parameter(torch.empty(width, width))
        nn.init.normal_(self.first.weight)
        self.register_buffer("table", torch.arange(3.0), persistent=False)


def test_a_model_on_meta_keeps_ties_and_real_buffers():
    seen = []
    model = build_on_meta(lambda: seen.append(is_building_on_meta()) or Tied(4096))
    assert all(p.is_meta for p in model.parameters())
    assert model.first.weight is model.last.weight
    assert model.table.tolist() == [0, 1, 2]
    assert seen == [True]
    assert not is_building_on_meta()


def test_a_live_module_and_a_factory_that_reads_values_end_on_meta_too():
    live = Tied()

    def scaled():
        layer = nn.Linear(2, 2)
        layer.scale = layer.weight.abs().max().item()
        return layer

    for spec in (live, scaled):
        assert all(p.is_meta for p in build_on_meta(spec).parameters())
    assert not any(p.is_meta for p in live.parameters())


def test_weights_are_loaded_by_key_and_converted(tmp_path):
    weight, path = torch.randn(4, 4).bfloat16(), tmp_path / "w.safetensors"
    save_file({"w": weight, "first.bias": torch.ones(4)}, path)
    model = Tied()
    assert load_weights(model, [path], {"last.weight": "w"}) == ["first.bias", "last.bias", "head.weight", "head.bias"]
    assert torch.equal(model.first.weight, weight.float())
    with pytest.raises(BadInput, match=r"shape \(4,\), but the model's 'first.bias' has shape \(3,\)"):
        load_weights(Tied(3), [path])
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(BadInput, match="does not hold all of"):
        load_weights(model, [path])


@pytest.mark.parametrize("last", [1.0, 2.0])
def test_a_stored_tensor_that_a_tie_hides_is_reported(tmp_path, caplog, last):
    save_file({"first.weight": torch.ones(4, 4), "last.weight": torch.full((4, 4), last)}, path := tmp_path / "w")
    load_weights(model := Tied(), [path])
    assert torch.equal(model.last.weight, torch.ones(4, 4))
    assert ("last.weight is not loaded" in caplog.text) == (last != 1)
