"""A strategy declares its communication pattern once; other traits are derived from it unless they are overridden."""

from dataclasses import dataclass
from typing import ClassVar

import pytest

from manyhands.parallel.interfaces import Exchange, Partners, Strategy, Traffic

#: The traits that are true for a strategy that declares only its exchange.
DERIVED = {
    Exchange(): {"lockstep", "deterministic", "follows_schedule"},
    Exchange(every=4): {"deterministic", "follows_schedule"},
    Exchange(every=None): {"deterministic", "follows_schedule"},
    Exchange(Partners.NEIGHBOURS): {"deterministic", "symmetric_traffic", "follows_schedule"},
    Exchange(Partners.SERVERS): {
        "survives_worker_loss",
        "supports_pipeline",
        "profilable_alone",
        "servers_apply_optimizer",
        "follows_schedule",
    },
    Exchange(Partners.ROUND): {"servers_apply_optimizer", "follows_schedule"},
    Exchange(Partners.MEMORY): {"survives_worker_loss", "follows_schedule"},
    Exchange(Partners.STAGES): {"lockstep", "deterministic", "updates_during_passes", "follows_schedule"},
    Exchange(Partners.NODES): {"lockstep", "updates_during_passes"},
}


@dataclass(frozen=True)
class Plain(Strategy):
    name = "plain"

    def traffic(self, numel, size, itemsize=4):
        return Traffic()

    def start(self, replica, comm):
        raise NotImplementedError


@pytest.mark.parametrize("declared", DERIVED, ids=str)
def test_traits_are_derived_from_the_exchange(declared):
    class Mine(Plain):
        exchange: ClassVar[Exchange] = declared

    assert {name for name in set().union(*DERIVED.values()) if getattr(Mine(), name)} == DERIVED[declared]


def test_strategy_may_override_each_derived_trait():
    """An override is a class variable or a property."""

    @dataclass(frozen=True)
    class Old(Plain):
        deterministic: ClassVar[bool] = False
        survives_worker_loss: ClassVar[bool] = True
        supports_model_parallel = True
        every: int = 8

        @property
        def lockstep(self):
            return self.every == 1

    old = Old()
    assert not old.deterministic
    assert not old.lockstep
    assert Old(every=1).lockstep
    assert old.survives_worker_loss
    assert old.supports_model_parallel
