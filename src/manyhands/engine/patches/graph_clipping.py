"""Launches torch's own kernels for each half of `clip_grad_norm_` on a GPU as one graph, with torch's bits.

Torch spends some microseconds of Python on each gradient, and a replayed step delivers them at the same addresses each
time. A graph freezes those addresses and ``max_norm``, so it is found by them. It keeps no gradient alive.
"""

import collections
import contextlib
from collections.abc import Callable, Hashable

import torch
from torch import Tensor

from manyhands._internal.torch_compat.tensors import increment_versions
from manyhands.engine.kernels.bindings.tensor_list import TensorList
from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.backends.pool import GraphPool, Launch
from manyhands.engine.tape.ir.reasons import match_step_errors

#: A capture waits for the GPU, so the same call must have come this often.
MIN_REPEATS = 3
#: Calls whose addresses or ``max_norm`` differ are remembered up to this number, and as many graphs are captured.
MAX_CALLS = 16


class ClippingGraphs:
    """The two halves for gradients of one layout."""

    def __init__(self, gpu: Gpu, layout: TensorList) -> None:
        self._gpu = gpu
        self._layout = layout
        self._pool = GraphPool(gpu)
        with torch.inference_mode(False):
            self._norm = torch.zeros((), dtype=torch.float32, device=gpu.device)
        self._repeats: collections.Counter[Hashable] = collections.Counter()
        self._graphs: dict[Hashable, _ClippingGraph] = {}

    def bind(self, gradients: list[Tensor]) -> bool:
        """Return whether the gradients have this layout, and note their addresses for the next call."""
        return self._layout.bind(gradients)

    def measure(self, total_norm: Callable[[], Tensor]) -> Tensor | None:
        """Return the result of ``total_norm``, which reads the bound gradients, or None if torch has to."""

        def run() -> None:
            self._norm.copy_(total_norm())

        if (launch := self._find_launch(None, run)) is None:
            return None
        launch()
        return self._norm.clone()

    def scale(self, clip: Callable[[Tensor], None], gradients: list[Tensor], max_norm: float, norm: Tensor) -> bool:
        """Have the effect of ``clip(norm)``, which writes to the bound gradients, or return False."""
        if norm.device != self._gpu.device:  # the host would compute the factor
            return False
        if (launch := self._find_launch(max_norm, lambda: clip(self._norm))) is None:
            return False
        self._norm.copy_(norm.detach())
        launch()
        increment_versions(gradients)
        return True

    def _find_launch(self, max_norm: float | None, run: Launch) -> Launch | None:
        if not self._gpu.is_on_default_stream():
            return None
        key = self._layout.addresses, max_norm
        if key not in self._graphs:
            if len(self._repeats) >= MAX_CALLS and key not in self._repeats:
                self._repeats.clear()
            self._repeats[key] += 1
            if self._repeats[key] < MIN_REPEATS or len(self._graphs) >= MAX_CALLS:
                return None
            graph = self._graphs[key] = _ClippingGraph()
            graph.capture(self._pool, run)
        return next(iter(self._graphs[key].launches), None)

    def close(self) -> None:
        """Drop the graphs."""
        self._pool.close()


class _ClippingGraph:
    """What a pool takes for a program. It has no launch if its capture has failed, or the pool has dropped it."""

    def __init__(self) -> None:
        self.launches: list[Launch] = []

    def capture(self, pool: GraphPool, run: Launch) -> None:
        with contextlib.suppress(*match_step_errors()), torch.no_grad():
            self.launches = pool.capture(self, [run], 0)
