"""Makes a loader shuffle alike on all workers, whatever generators its sampler or stream draws from.

A pass draws from a copy of worker 0's generators, so it has the order that a single process would have. The copy is
renewed only after a pass that was trained on. A worker may therefore look into a loader, or evaluate, by itself.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, TypeVar

import torch
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

from manyhands.data import random_state

T = TypeVar("T")


class CommonDraws:
    """Inside ``with``, torch's, Python's and NumPy's generators have a state that is the same on all workers.

    A generator that was in that state anyway, as on worker 0, stays where the draws have left it. So that worker draws
    exactly what a single process would.
    """

    def __init__(self, state: dict[str, Any]) -> None:
        self._outside = random_state.states()
        random_state.restore(state, "cpu", own_process=True)
        self._inside = random_state.states()
        random_state.put_states(self._outside)
        self._depth = 0

    def __enter__(self) -> None:
        self._depth += 1
        if self._depth == 1:
            self._outside = random_state.states()
            random_state.put_states(self._inside)

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            before, self._inside = self._inside, random_state.states()
            triples = zip(self._outside, before, self._inside, strict=True)
            random_state.put_states(tuple(after if _same(own, was) else own for own, was, after in triples))

    def of(self, items: Iterable[T], block: int) -> Iterator[T]:
        """Yield ``items``, of which ``block`` at a time are made inside."""
        with self:
            iterator = iter(items)
        while True:
            with self:
                drawn = list(islice(iterator, block))
            yield from drawn
            if len(drawn) < block:
                return


def _same(a: Any, b: Any) -> bool:
    if isinstance(a, dict):
        return all(_same(a[key], b[key]) for key in a)
    equal = a == b
    return equal if isinstance(equal, bool) else bool(equal.all())


class BatchOrder:
    """The random state with which the next pass over ``loader`` begins."""

    def __init__(self, loader: Any) -> None:
        batch_sampler = getattr(loader, "batch_sampler", None)
        parts = [loader, getattr(loader, "sampler", None), batch_sampler, getattr(batch_sampler, "sampler", None)]
        generators = (getattr(part, "generator", None) for part in parts)
        self._generators = list({id(g): g for g in generators if isinstance(g, torch.Generator)}.values())
        #: Samplers that shuffle by the number of the epoch, each with the number that it had at the last pass.
        self._counting = {id(p): (p, getattr(p, "epoch", None)) for p in parts[1:] if hasattr(p, "set_epoch")}
        self.state = self.current()
        self._loader = loader
        self._shuffles = not isinstance(parts[3], SequentialSampler)

    def current(self) -> dict[str, Any]:
        """A `state` from this worker's generators as they are now."""
        shared = random_state.capture("cpu", own_process=True)
        return {"shared": shared, "own": [generator.get_state() for generator in self._generators]}

    def renew(self, state: dict[str, Any], others: Sequence[BatchOrder]) -> None:
        """Take ``state``, or a variation of it if another loader has it: two that are zipped must not shuffle alike."""
        taken = [other.state["shared"]["torch"] for other in others if other._shuffles]
        while any(torch.equal(state["shared"]["torch"], other) for other in taken):
            state = _varied(state, 1) | {"own": state["own"]}
        self.state = state

    def draw_as_torch(self) -> None:
        """Draw from this worker's generator what a pass over a `DataLoader` would, unless the pass itself will."""
        loader = self._loader
        if isinstance(loader, DataLoader) and not torch.equal(torch.get_rng_state(), self.state["shared"]["torch"]):
            shuffles = isinstance(loader.sampler, RandomSampler) and loader.sampler.generator is None
            for _ in range((loader.generator is None) + shuffles):
                torch.empty((), dtype=torch.int64).random_()

    def begin(self, epoch: int, variation: int = 0) -> CommonDraws:
        """Begin a pass; each ``variation`` has another order."""
        begun = _varied(self.state, variation) if variation else self.state
        for generator, state in zip(self._generators, begun["own"], strict=True):
            generator.set_state(state)
        for key, (sampler, known) in list(self._counting.items()):
            if getattr(sampler, "epoch", None) != known:  # the loop calls set_epoch itself
                del self._counting[key]
            else:
                sampler.set_epoch(epoch)
                self._counting[key] = sampler, getattr(sampler, "epoch", None)
        return CommonDraws(begun["shared"])


def _varied(state: dict[str, Any], variation: int) -> dict[str, Any]:
    """Another `BatchOrder.state`, which depends on the arguments alone."""
    seed, before = zlib.crc32(state["shared"]["torch"].numpy().tobytes(), variation), random_state.states()
    torch.default_generator.manual_seed(seed)
    random_state.seed_pythons(seed)
    shared = random_state.capture("cpu", own_process=True)
    random_state.put_states(before)
    return {"shared": shared, "own": [shared["torch"]] * len(state["own"])}
