"""The old name of a member reaches the new one, whichever of them a subclass overrides."""

import abc
import dataclasses

import pytest

from manyhands._internal.renamed import keep_old_names


@keep_old_names(meet="synchronize", still="halted", count="steps")
class Base(abc.ABC):
    halted = False

    def __init__(self):
        self.steps = 0

    @abc.abstractmethod
    def synchronize(self):
        return ["base"]


class New(Base):
    def synchronize(self):
        return [*super().synchronize(), "new"]


class Old(New):
    def meet(self):
        return [*super().meet(), "old"]

    @property
    def still(self):
        return not super().still


class Newer(Old):
    def synchronize(self):
        return [*super().synchronize(), "newer"]


class Mixin:
    def meet(self):
        return [*super().meet(), "mixin"]


class Mixed(Mixin, New):
    pass


class OnlyOld(Base):
    still = True

    def meet(self):
        return ["only"]


@pytest.mark.parametrize(
    ("kind", "calls", "halted"),
    [
        (New, ["base", "new"], False),
        (Old, ["base", "new", "old"], True),
        (Newer, ["base", "new", "old", "newer"], True),
        (Mixed, ["base", "new", "mixin"], False),
        (OnlyOld, ["only"], True),
    ],
)
def test_both_names_reach_every_override_once(kind, calls, halted):
    assert kind().meet() == kind().synchronize() == calls
    assert kind().still is kind().halted is halted


def test_old_name_reads_and_writes_an_attribute():
    instance = New()
    instance.count += 2
    instance.still = True
    assert (instance.steps, instance.count, instance.halted, New.still) == (2, 2, True, False)


def test_old_name_may_be_a_field_of_a_frozen_subclass():
    @dataclasses.dataclass(frozen=True)
    class Frozen(New):
        still: bool = True

    assert (Frozen().halted, Frozen(still=False).halted) == (True, False)
    with pytest.raises(dataclasses.FrozenInstanceError):
        Frozen().still = False
