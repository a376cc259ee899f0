"""Checks the interpreter's loads and stores against the arrays' bounds and the rules of ``recurrent_kernels.py``."""

import numpy as np
import torch
from triton.runtime.interpreter import GridExecutor, InterpreterBuilder


class Accesses:
    """What the running launch has touched, by address, and the rules that any launch has broken."""

    def __init__(self, monkeypatch):
        self.broken = set()
        self.stores = 0
        for owner, name, observer in (
            (GridExecutor, "__call__", self.launch),
            (InterpreterBuilder, "create_masked_load", self.load),
            (InterpreterBuilder, "create_masked_store", self.store),
            (InterpreterBuilder, "create_barrier", self.barrier),
        ):
            monkeypatch.setattr(owner, name, _observed(getattr(owner, name), observer))

    def launch(self, _, *arguments):
        self.arrays = [(t.data_ptr(), t.data_ptr() + t.nbytes) for t in arguments if torch.is_tensor(t)]
        self.read, self.writers, self.pending = set(), {}, set()

    def load(self, builder, pointers, mask, *_):
        addresses = self._addresses(pointers, mask)
        if any(self.writers[a] != builder.grid_idx for a in addresses & self.writers.keys()):
            self.broken.add(1)
        if addresses & self.pending:
            self.broken.add(3)
        self.read |= addresses

    def store(self, builder, pointers, values, mask, *_):
        addresses = self._addresses(pointers, mask)
        if addresses & self.read or addresses & self.writers.keys():
            self.broken.add(2)
        self.writers |= dict.fromkeys(addresses, builder.grid_idx)
        self.pending |= addresses
        self.stores += 1

    def barrier(self, _):
        self.pending.clear()

    def _addresses(self, pointers, mask):
        addresses = pointers.data[np.broadcast_to(mask.data, pointers.data.shape).astype(bool)]
        assert any(((begin <= addresses) & (addresses < end)).all() for begin, end in self.arrays), "out of bounds"
        return set(addresses.tolist())


def _observed(method, observer):
    def call(*args, **kwargs):
        observer(*args)
        return method(*args, **kwargs)

    return call
