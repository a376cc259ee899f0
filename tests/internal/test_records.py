"""Result dataclasses as dictionaries."""

from dataclasses import dataclass
from typing import NamedTuple, get_type_hints

from manyhands._internal.records import JsonRecord


class Cost(NamedTuple):
    seconds: float


@dataclass(frozen=True)
class Layer(JsonRecord):
    costs: dict[str, Cost]

    _json_keys = ("count", ...)

    @property
    def count(self):
        return len(self.costs)


@dataclass(frozen=True)
class Network(JsonRecord):
    layers: list[Layer]
    shape: tuple[int, ...]


def test_nested_records_are_copied_with_their_own_keys_in_order():
    network = Network([Layer({"fft": Cost(0.5)})], (3, 4))
    values = network.as_dict()
    assert values == {"layers": [{"count": 1, "costs": {"fft": {"seconds": 0.5}}}], "shape": (3, 4)}
    assert list(values["layers"][0]) == ["count", "costs"]
    values["layers"].clear()
    assert len(network.layers) == 1


def test_the_base_class_adds_no_type_hints():
    assert list(get_type_hints(Network)) == ["layers", "shape"]
