"""Makes a loader shuffle alike on all workers, whatever generators its sampler or stream draws from.

A pass draws from a copy of worker 0's generators, taken just before its first draw. So it has the order that a single
process would have. A pass that only some workers begin may reuse the previous copy; see `Passes`.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Any, NamedTuple, TypeVar

import torch
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SequentialSampler

from manyhands.data.loaders import random_state

T = TypeVar("T")


class CommonDraws:
    """Inside ``with``, torch's, Python's and NumPy's generators have a state that is the same on all workers.

    So do the generators in ``own``, which pairs each with its state. A generator that was in that state anyway, as on
    worker 0, stays where the draws have left it. So that worker draws exactly what a single process would.

    With ``is_torch_only``, Python's and NumPy's generators, whose states are slow to copy, stay as they are.
    """

    def __init__(
        self,
        state: dict[str, Any],
        own: Sequence[tuple[torch.Generator, torch.Tensor]] = (),
        *,
        is_torch_only: bool = False,
    ) -> None:
        self._generators = [generator for generator, _ in own]
        self._is_torch_only = is_torch_only
        self._outside = _get_states(self._generators, is_torch_only=is_torch_only)
        random_state.restore(state, "cpu", own_process=not is_torch_only)
        self._inside = (*_get_states((), is_torch_only=is_torch_only), *(own_state for _, own_state in own))
        _set_states(self._generators, self._outside)
        self._depth = 0

    def __enter__(self) -> None:
        self._depth += 1
        if self._depth == 1:
            self._outside = _get_states(self._generators, is_torch_only=self._is_torch_only)
            _set_states(self._generators, self._inside)

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            before = self._inside
            self._inside = _get_states(self._generators, is_torch_only=self._is_torch_only)
            triples = zip(self._outside, before, self._inside, strict=True)
            _set_states(self._generators, tuple(after if _same(own, was) else own for own, was, after in triples))

    def of(self, items: Iterable[T], block: int | Iterable[int]) -> Iterator[T]:
        """Iterate over ``items``, of which ``block`` at a time are made inside; it may be a series of sizes."""
        with self:
            iterator = iter(items)
        # islice calls iter() on its argument, which would rewind a loader that is its own iterator.
        return self._iter_blocks(iter(iterator.__next__, object()), repeat(block) if isinstance(block, int) else block)

    def _iter_blocks(self, iterator: Iterator[T], sizes: Iterable[int]) -> Iterator[T]:
        for size in sizes:
            with self:
                drawn = list(islice(iterator, size))
            yield from drawn
            if len(drawn) < size:
                return


def _get_states(generators: Sequence[torch.Generator], *, is_torch_only: bool = False) -> tuple[Any, ...]:
    shared = (torch.get_rng_state(), None, None) if is_torch_only else random_state.states()
    return *shared, *(generator.get_state() for generator in generators)


def _set_states(generators: Sequence[torch.Generator], states: tuple[Any, ...]) -> None:
    if states[1] is None:
        torch.set_rng_state(states[0])
    else:
        random_state.put_states(states)
    for generator, state in zip(generators, states[3:], strict=True):
        generator.set_state(state)


def _same(a: Any, b: Any) -> bool:
    if isinstance(a, dict):
        return all(_same(a[key], b[key]) for key in a)
    equal = a == b
    return equal if isinstance(equal, bool) else bool(equal.all())


class OrderRequest(NamedTuple):
    """What a pass that is about to draw needs of its random state."""

    has_base_seed: bool = False  # its `DataLoader` has already drawn the seed of its processes
    beside_stream: bool = False  # a running stream will draw the next numbers of worker 0's generators


class BatchOrder:
    """The random state with which the next pass over ``loader`` begins."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        #: Set while this worker waits for the order of a pass.
        self.request: OrderRequest | None = None
        #: Whether this worker has begun a pass with `state`.
        self.in_use = False
        #: Whether `state` was taken for a pass that worker 0 had not begun.
        self.is_borrowed = False
        self._is_prepared = False  # the first `renew` is that of `prepare`, which no pass has asked for
        self._listed = list(loader) if type(loader) is list else []
        #: The samplers whose epoch is set here, each with the epoch that it had at the last pass.
        self._epochs = {part: part.epoch for part in self._find_parts() if isinstance(part, DistributedSampler)}
        self._own_states: list[torch.Tensor] = []  # of this worker's `generators` at the last `current`
        self.state = self.current()

    def _find_parts(self) -> list[Any]:
        batch_sampler = getattr(self._loader, "batch_sampler", None)
        sampler = getattr(self._loader, "sampler", None)
        return [self._loader, sampler, batch_sampler, getattr(batch_sampler, "sampler", None)]

    @property
    def generators(self) -> list[torch.Generator]:
        """The generators that the loader and its samplers have at the moment."""
        found = (getattr(part, "generator", None) for part in self._find_parts())
        return list({id(g): g for g in found if isinstance(g, torch.Generator)}.values())

    def current(self) -> dict[str, Any]:
        """Return a `state` from this worker's generators as they are now."""
        self._own_states = [generator.get_state() for generator in self.generators]
        request = self.request or OrderRequest()
        state = {
            "shared": random_state.capture("cpu", own_process=True),
            "own": self._own_states,
            "requested": self.request is not None,
            "has_base_seed": request.has_base_seed,
        }
        if self._listed:
            state["positions"] = torch.tensor(self.find_positions(), device="cpu")
        if request.beside_stream:
            return vary_state(state, int(torch.randint(2**31, (), device="cpu"))) | {"own": state["own"]}
        return state

    def find_positions(self) -> list[int]:
        """Return where each batch of a list stood when the list was prepared; the length of that list if it is new."""
        positions = {id(batch): k for k, batch in enumerate(self._listed)}
        return [positions.get(id(batch), len(self._listed)) for batch in self._loader] if positions else []

    def arrange(self, state: dict[str, Any]) -> tuple[Sequence[Any], list[int]]:
        """Return the batches of a list and their positions: in worker 0's order, if the loop has shuffled the list."""
        own = self.find_positions()
        wanted = state["positions"].tolist() if state.get("requested") and "positions" in state else own
        if wanted == own or len(self._listed) in own or sorted(wanted) != sorted(own):
            return self._loader, own
        return [self._listed[k] for k in wanted], wanted

    def renew(self, state: dict[str, Any], others: Sequence[BatchOrder]) -> None:
        """Take ``state``, or a variation of it if another loader has it: two that are zipped must not shuffle alike.

        A state that worker 0 has requested for a pass is what a single process would use. It is varied only if another
        pass has used it without advancing worker 0's generators.
        """
        if state["requested"]:
            others = [other for other in others if other.is_borrowed]
        shuffling = [other for other in others if not isinstance(other._find_parts()[-1], SequentialSampler)]
        while any(torch.equal(state["shared"]["torch"], other.state["shared"]["torch"]) for other in shuffling):
            state = vary_state(state, 1) | {"own": state["own"]}
        self.state = state
        self.in_use = False
        self.is_borrowed = self._is_prepared and not state["requested"]
        self._is_prepared = True

    def adopt_seeds(self) -> None:
        """Put generators that the loop has seeded into `state`; this is for passes that cannot ask worker 0."""
        generators = self.generators
        if self.state.get("has_base_seed") or not len(generators) == len(self._own_states) == len(self.state["own"]):
            return
        own = list(self.state["own"])
        for k, generator in enumerate(generators):
            seeded = torch.Generator(generator.device).manual_seed(generator.initial_seed()).get_state()
            if torch.equal(generator.get_state(), seeded) and not torch.equal(seeded, self._own_states[k]):
                own[k] = seeded
        self.state = self.state | {"own": own}

    def begin(self, state: dict[str, Any], epoch: int, *, is_sampler_only: bool = False) -> CommonDraws:
        """Begin a pass with ``state``; ``is_sampler_only`` if nothing but the batch sampler will draw from it."""
        for sampler, known in list(self._epochs.items()):
            if sampler.epoch != known:  # the loop calls set_epoch itself
                del self._epochs[sampler]
            else:
                sampler.set_epoch(epoch)
                self._epochs[sampler] = sampler.epoch
        generators = self.generators
        is_complete = len(generators) == len(state["own"])  # or the loop has assigned a generator since
        own = list(zip(generators, state["own"], strict=True)) if is_complete else ()
        *_, batches, samples = map(type, self._find_parts())
        is_torch_only = is_sampler_only and batches is BatchSampler and samples in (RandomSampler, SequentialSampler)
        return CommonDraws(state["shared"], own, is_torch_only=is_torch_only)

    @contextlib.contextmanager
    def undo_draws(self) -> Iterator[None]:
        """Restore all generators at the end of the block."""
        generators = self.generators
        before = _get_states(generators)
        try:
            yield
        finally:
            _set_states(generators, before)


def vary_state(state: dict[str, Any], variation: int) -> dict[str, Any]:
    """Return another `BatchOrder.state`, which depends on the arguments alone."""
    seed = zlib.crc32(state["shared"]["torch"].numpy().tobytes(), variation)
    with random_state.Apart(seed):
        shared = random_state.capture("cpu", own_process=True)
    return state | {"shared": shared, "own": [shared["torch"]] * len(state["own"])}
