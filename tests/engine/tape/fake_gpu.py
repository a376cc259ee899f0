"""Runs the graphs' backend on tensors of the CPU, with a fake in the place of `Gpu`. As in CUDA:

- A capture records operators with the memory that they use, and computes nothing: what it has written is put back.
- A launch runs those operators on that memory and no Python, so any number or address of the host stays as it was.
- Reading a value is an error during a capture. Launches fill the memory of other graphs of their pool with NaN.
- The generator is a seed and an offset. Here that counts the words of the Mersenne twister, so an operator advances it
  by a fixed amount unless its values decide how much it draws, or it leaves one normal number of a pair unused.

Streams, autograd's threads, cuDNN and time are not simulated.
"""

import collections
import contextlib
import functools
import weakref
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from manyhands._internal.torch_compat.modes import without_modes
from manyhands.engine.tape import backends
from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.backends.graphs import GraphBackend
from manyhands.engine.tape.backends.interpreted import InterpretedBackend

CPU = torch.device("cpu")
WORDS = 624
#: Among the 32-bit integers of a generator's state: the twister's words, how many are left, and the next one's index.
KEY, LEFT, NEXT = slice(6, 6 + 2 * WORDS, 2), 2, 4


class Twister:
    """The successive keys of one seed."""

    def __init__(self, seed):
        self.first = torch.Generator().manual_seed(seed).get_state().numpy().view(np.uint32)
        self.bits = np.random.MT19937()
        self.bits.state = {"bit_generator": "MT19937", "state": {"key": self.first[KEY].copy(), "pos": WORDS}}
        self.keys, self.numbers = [], {}

    def grow(self):
        self.bits.random_raw(WORDS)
        self.keys.append(self.bits.state["state"]["key"].copy())
        self.numbers[self.keys[-1][1:4].tobytes()] = len(self.keys) - 1

    def find_offset(self, state):
        if np.array_equal(state[KEY], self.first[KEY]):
            return 0
        while (number := self.numbers.get(state[KEY][1:4].tobytes())) is None:
            assert len(self.keys) < 10**5
            self.grow()
        return number * WORDS + int(state[NEXT])

    def make_state(self, offset):
        state = self.first.copy()
        if offset:
            number, last = divmod(offset - 1, WORDS)
            while len(self.keys) <= number:
                self.grow()
            state[KEY], state[LEFT], state[NEXT] = self.keys[number], WORDS - last, last + 1
        return torch.from_numpy(state.view(np.uint8))


get_twister = functools.lru_cache(maxsize=32)(Twister)


class CountingGenerator:
    def __init__(self, generator):
        self.own = generator
        self.initial_seed, self.manual_seed = generator.initial_seed, generator.manual_seed

    def get_offset(self):
        with without_modes():
            return get_twister(self.initial_seed()).find_offset(self.own.get_state().numpy().view(np.uint32))

    def set_offset(self, offset):
        with without_modes():
            self.own.set_state(get_twister(self.initial_seed()).make_state(offset))


def list_tensors(tree):
    return [x for x in tree_leaves(tree) if isinstance(x, Tensor)]


def identify(x):
    return x.untyped_storage()._cdata


class Address:
    """Memory from outside a capture. It counts as no user of its storage, since a graph holds no tensor."""

    def __init__(self, x):
        self.dtype, self.place = x.dtype, (x.untyped_storage(), x.storage_offset(), x.shape, x.stride())

    def view(self):
        return torch.empty(0, dtype=self.dtype).set_(*self.place)


class Capture(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.operators, self.made, self.before = [], {}, {}

    @classmethod
    def _should_skip_dynamo(cls):
        return False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.is_view or torch.Tag.inplace_view in func.tags:
            return func(*args, **(kwargs or {}))
        if torch.Tag.data_dependent_output in func.tags or func is torch.ops.aten.nonzero.default:
            raise RuntimeError("CUDA error: operation not permitted when stream is capturing")
        frozen = tree_map_only(Tensor, Tensor.detach, (args, kwargs or {}))
        for x in list_tensors(frozen):
            if identify(x) not in self.made and identify(x) not in self.before:
                self.before[identify(x)] = x.untyped_storage(), x.untyped_storage().clone()
        if func is torch.ops.aten.empty.memory_format:
            return func(*args, **(kwargs or {})).zero_()
        try:
            result = func(*args, **(kwargs or {}))
        except IndexError, RuntimeError:  # a capture sees no values, which may be anything here
            zeros = tree_map_only(Tensor, lambda x: x if x.dtype is torch.bool else torch.zeros_like(x), frozen)
            result = func(*zeros[0], **zeros[1])
        results = [x.detach() for x in list_tensors(result)]
        self.made |= {identify(x): x for x in results if identify(x) not in self.before}
        kept = tree_map_only(Tensor, lambda x: x if identify(x) in self.made else Address(x), (*frozen, results))
        self.operators.append((func, kept))
        return result


class FakeGpu(Gpu):
    def __init__(self):
        super().__init__(CPU)
        self.counts = collections.Counter()
        self.available_B, self.reserved_B = 2**36, 0
        self.operator_s = 0.0
        self.is_default_stream = True
        #: Raised by the next captures, one each.
        self.errors = []

    @property
    def generator(self):
        return CountingGenerator(torch.default_generator)

    def make_generator(self):
        return CountingGenerator(torch.Generator())

    @contextlib.contextmanager
    def use_generator(self, generator):
        default = torch.default_generator
        with without_modes():
            before = default.get_state()
            default.set_state(generator.own.get_state())
        try:
            yield
        finally:
            with without_modes():
                generator.own.set_state(default.get_state())
                default.set_state(before)

    def is_on_default_stream(self):
        return self.is_default_stream

    def make_pool(self):
        return SimpleNamespace(captures=weakref.WeakKeyDictionary())

    @contextlib.contextmanager
    def prepare_captures(self, generator):
        self.capturing = SimpleNamespace(generator=generator, token=object())
        self.synchronize()
        with self.use_generator(self.make_generator()):
            yield

    def capture(self, run, pool):
        self.counts["captures"] += 1
        if self.errors:
            raise self.errors.pop()
        capture = Capture()
        try:
            with capture:
                run()
        finally:
            for storage, before in capture.before.values():
                storage.copy_(before)
        pool.captures[capture] = self.capturing.token
        self.reserved_B += sum(x.untyped_storage().nbytes() for x in capture.made.values())
        return functools.partial(self.launch, capture, pool, self.capturing.generator)

    def launch(self, capture, pool, generator):
        self.counts["launches"] += 1
        with without_modes(), self.use_generator(generator):
            for other, token in pool.captures.items():
                for x in other.made.values() if token is not pool.captures[capture] else ():
                    x.untyped_storage().fill_(255)
            with torch.enable_grad():
                for func, frozen in capture.operators:
                    args, kwargs, results = tree_map_only(Address, Address.view, frozen)
                    for kept, new in zip(results, list_tensors(func(*args, **kwargs)), strict=True):
                        if identify(kept) != identify(new):
                            kept.copy_(new)

    def synchronize(self):
        self.counts["waits"] += 1

    def empty_cache(self):
        self.counts["emptied"] += 1

    def read_reserved_B(self):
        return self.reserved_B

    read_peak_B = read_reserved_B

    def read_available_B(self):
        return self.available_B

    def record_event(self):
        self.counts["events"] += 1
        time_ms = self.counts["launches"] + self.counts["events"]
        return SimpleNamespace(time_ms=time_ms, query=lambda: True, elapsed_time=lambda later: later.time_ms - time_ms)

    def estimate_s(self, size_B, flops, dtype, *, allows_tf32):
        return self.operator_s


def use_interpreter():
    """Return a context in which the interpreter computes the steps on the CPU."""
    return mock.patch.dict(backends.by_device, {CPU: InterpretedBackend()})


@contextlib.contextmanager
def use_fake_gpu():
    """Let the graphs' backend compute the steps on the CPU; yield its `FakeGpu`."""
    with (
        mock.patch.dict(backends.by_device, {CPU: GraphBackend(gpu := FakeGpu())}),
        # Its autocast is the CPU's, which the engine leaves to torch on a processor with such instructions.
        mock.patch("manyhands.engine.operators.half_precision.has_unit", return_value=False),
    ):
        yield gpu
