"""Makes a loader shuffle identically on all workers, whatever generators its sampler or stream draws from.

A pass draws from a copy of worker 0's generators, taken just before its first draw. So it has the order that a single
process would have. A pass that only some workers begin may reuse the previous copy; see `Passes`.
"""

import contextlib
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch.utils.data import BatchSampler, DistributedSampler, RandomSampler, SequentialSampler

from manyhands.tasks.data.loaders import random_state
from manyhands.tasks.data.loaders.data_loader import list_samplers
from manyhands.tasks.data.loaders.random_state import GeneratorStates, RandomScope


class SharedScope(RandomScope):
    """A `RandomScope` that starts from a random state shared by all workers, as returned by `random_state.capture`.

    It includes the generators in ``own``, which pairs each with its state. A generator that was in the scope's state
    anyway, as on worker 0, stays where the draws have left it. So that worker draws what a single process would.
    """

    _on_entry: GeneratorStates  # the scope's own states at the entry to the current block

    def __init__(
        self,
        state: dict[str, Any],
        own: Sequence[tuple[torch.Generator, torch.Tensor]] = (),
        *,
        is_torch_only: bool = False,
    ) -> None:
        super().__init__([generator for generator, _ in own], is_torch_only=is_torch_only)
        self._initial = state
        self._initial_extra = own

    def _set_initial_states(self) -> None:
        random_state.restore(self._initial, "cpu", own_process=not self._is_torch_only)
        for generator, state in self._initial_extra:
            generator.set_state(state)
        self._on_entry = self._get_states()

    def _choose_states_after(self, inside: GeneratorStates) -> GeneratorStates:
        outside, on_entry = self._outside, self._on_entry
        self._on_entry = inside
        extra = zip(outside.extra, on_entry.extra, inside.extra, strict=True)
        return GeneratorStates(
            torch=inside.torch if _are_states_equal(outside.torch, on_entry.torch) else outside.torch,
            python=inside.python if _are_states_equal(outside.python, on_entry.python) else outside.python,
            numpy=inside.numpy if _are_states_equal(outside.numpy, on_entry.numpy) else outside.numpy,
            extra=tuple(
                (generator, after if _are_states_equal(own, before) else own)
                for (generator, own), (_, before), (_, after) in extra
            ),
        )


def _are_states_equal(a: Any, b: Any) -> bool:
    if isinstance(a, dict):
        return all(_are_states_equal(a[key], b[key]) for key in a)
    equal = a == b
    return equal if isinstance(equal, bool) else bool(equal.all())


class OrderRequest(NamedTuple):
    """What a new loader iteration requires of the random state that it gets from worker 0."""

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
        self._own_states: list[torch.Tensor] = []  # of this worker's `generators` at the last `capture_state`
        self.state = self.capture_state()

    def _find_parts(self) -> list[Any]:
        loader = self._loader
        return [loader, getattr(loader, "sampler", None), *list_samplers(getattr(loader, "batch_sampler", None))]

    @property
    def generators(self) -> list[torch.Generator]:
        """The `torch.Generator` objects that the loader and its samplers currently hold."""
        candidates = (getattr(part, "generator", None) for part in self._find_parts())
        return list({id(g): g for g in candidates if isinstance(g, torch.Generator)}.values())

    def capture_state(self) -> dict[str, Any]:
        """Capture this worker's current random generators as a state from which to shuffle the loader."""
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
        """Return, for a loader that is a list, each batch's index at the time the list was prepared. A batch added
        since gets the original length of the list.
        """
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
        """Set the random state for the loader's next iteration, varied if another loader has the same state: zipped
        loaders must shuffle differently.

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
        """Copy generators that the loop has reseeded into `state`, for iterations that cannot get it from worker 0."""
        generators = self.generators
        if self.state.get("has_base_seed") or not len(generators) == len(self._own_states) == len(self.state["own"]):
            return
        own = list(self.state["own"])
        for k, generator in enumerate(generators):
            seeded = torch.Generator(generator.device).manual_seed(generator.initial_seed()).get_state()
            if torch.equal(generator.get_state(), seeded) and not torch.equal(seeded, self._own_states[k]):
                own[k] = seeded
        self.state = self.state | {"own": own}

    def begin(self, state: dict[str, Any], epoch: int, *, is_sampler_only: bool = False) -> SharedScope:
        """Start a loader iteration, and return the random scope that draws from ``state``. ``is_sampler_only`` means
        that only the batch sampler will use it.
        """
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
        return SharedScope(state["shared"], own, is_torch_only=is_torch_only)

    def undo_draws(self) -> contextlib.AbstractContextManager[None]:
        """Restore all generators, also the loader's own, at the end of the block."""
        return random_state.preserve(self.generators)


def vary_state(state: dict[str, Any], variation: int) -> dict[str, Any]:
    """Derive a different shuffle state deterministically from a `BatchOrder.state` and an integer."""
    seed = zlib.crc32(state["shared"]["torch"].numpy().tobytes(), variation)
    with random_state.SeededScope(seed):
        shared = random_state.capture("cpu", own_process=True)
    return state | {"shared": shared, "own": [shared["torch"]] * len(state["own"])}
