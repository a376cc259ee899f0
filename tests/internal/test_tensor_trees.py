"""Tensors are found in containers, and in outputs also inside objects."""

import collections
import dataclasses
from types import SimpleNamespace

import torch
from torch import nn

from manyhands._internal.tensor_trees import list_output_tensors, list_tensors, map_leaves, map_plain

A, B, C = torch.arange(3).unbind()


@dataclasses.dataclass(slots=True)
class Slotted:
    value: torch.Tensor


class Cache:
    def __init__(self):
        self.keys = C


def test_containers_are_listed_in_order():
    tree = [A, 1, collections.UserDict(x=(None, B)), collections.deque([C]), "text", Slotted(A)]
    assert list_tensors(tree) == [A, B, C]
    assert list_tensors(A) == [A]
    assert list_tensors(None) == []


def test_outputs_include_objects_but_no_modules_or_caches():
    output = SimpleNamespace(first=Slotted(A), rest={"x": [B]}, layer=nn.Linear(1, 1), cache=Cache())
    assert list_output_tensors(output) == [A, B]


def test_objects_in_a_circle_are_listed():
    output = SimpleNamespace(value=A)
    output.parent = output
    assert set(list_output_tensors(output)) == {A}


def test_map_leaves_keeps_named_tuples_and_turns_mappings_into_dicts():
    pair = collections.namedtuple("pair", "a b")
    mapped = map_leaves(abs, [pair(-1, (-2,)), collections.UserDict(c=-3)])
    assert mapped == [(1, (2,)), {"c": 3}]
    assert list(map(type, mapped)) == [pair, dict]


def test_map_plain_opens_only_plain_containers_down_to_its_depth():
    other = collections.OrderedDict(a=-1)
    assert map_plain(abs, int, [-1, -2.0, {"b": (-3,)}, other]) == [1, -2.0, {"b": (3,)}, other]
    circle = [-1]
    circle.append(circle)
    mapped = map_plain(abs, int, circle, depth=1)
    assert mapped[0] == 1
    assert mapped[1] is circle
