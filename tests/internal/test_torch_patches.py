"""Patches of torch nest, end in any order, and are all listed in the manual."""

import itertools
import re
from pathlib import Path

import pytest
import torch

import manyhands as mh
from manyhands._internal.torch_patches import intercept_torch, list_patched, patch_torch

ROOT = Path(__file__).parents[2]


@pytest.fixture
def owner():
    class Base:
        def spell(self):
            return ""

    return type("Owner", (Base,), {})


def append(letter):
    return lambda original: lambda self: original(self) + letter


@pytest.mark.parametrize("order", list(itertools.permutations("abc")))
def test_patches_end_in_any_order(owner, order):
    undos = {letter: patch_torch(owner, "spell", append(letter)) for letter in "abc"}
    for letter in order:
        assert owner().spell() == "".join(undos)
        undos.pop(letter).close()
    assert "spell" not in vars(owner)
    assert "Owner.spell" not in list_patched()


def test_a_patch_is_applied_once_and_ends_with_its_last_request(owner):
    patch = append("a")
    first, second = (patch_torch(owner, "spell", patch) for _ in range(2))
    assert owner().spell() == "a"
    first.close()
    assert owner().spell() == "a"
    second.close()
    assert not owner().spell()


def test_a_foreign_wrapper_survives_and_gets_the_original(owner):
    with intercept_torch(owner, "spell", lambda original, self: original(self) + "a"):
        owner.spell = append("x")(owner.spell)
        with patch_torch(owner, "spell", append("b")):
            assert owner().spell() == "axb"
    assert owner().spell() == "x"


def test_a_patch_that_others_have_removed_is_applied_again(owner):
    patch = append("a")
    with patch_torch(owner, "spell", patch):
        del owner.spell
        with patch_torch(owner, "spell", patch):
            assert owner().spell() == "a"


def test_the_manual_lists_each_patch():
    earlier = list_patched()  # by other tests
    with mh.accelerate():
        names = list_patched()
    with mh.join() as worker:
        worker.prepare(torch.nn.Linear(2, 2))
        names += list_patched()
    names = [name for name in names if name not in earlier]
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "src").rglob("*.py"))
    names += re.findall(r'_torch\([\w.]+, "(\w+)"', source)
    manual = (ROOT / "docs/design.md").read_text(encoding="utf-8").partition("Patches of torch")[2]
    assert [name for name in names if f"{name.rpartition('.')[2].removesuffix('_impl')}" not in manual] == []
    assert not re.findall(r"(?:setattr|patch_attribute)\((?:torch|nn|dist|Tensor|Optimizer|DataLoader|F)\b", source)
