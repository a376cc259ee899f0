"""Named axes over the ranks: a mesh, the coordinates of a rank, and groups of ranks along some of the axes.

Rank order is row-major: the last axis varies fastest, as in ``torch.reshape`` and MPI Cartesian grids.
"""

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from manyhands.errors import BadInput


@dataclass(frozen=True, init=False)
class Mesh:
    """Named axes over the ranks.

    ``Mesh(data=2, pipeline=3)`` has six ranks; rank 4 has coordinates ``{"data": 1, "pipeline": 1}``.
    """

    axes: tuple[tuple[str, int], ...]

    def __init__(self, axes: Mapping[str, int] | Iterable[tuple[str, int]] = (), /, **named: int) -> None:
        pairs = tuple(axes.items() if isinstance(axes, Mapping) else tuple(axes)) + tuple(named.items())
        for name, extent in pairs:
            if not isinstance(extent, int) or isinstance(extent, bool) or extent < 1:
                raise BadInput(f"mesh axis {name}={extent!r}: the extent of an axis must be an integer from 1.")
        names = [name for name, _ in pairs]
        if len(set(names)) != len(names):
            raise BadInput(f"mesh {names}: an axis can be named only once.")
        object.__setattr__(self, "axes", pairs)

    def __str__(self) -> str:
        return f"mesh({', '.join(f'{n}={e}' for n, e in self.axes)})"

    def __iter__(self) -> Iterator[str]:
        return (name for name, _ in self.axes)

    def __getitem__(self, axis: str) -> int:
        return dict(self.axes).get(axis, 1)

    @property
    def size(self) -> int:
        """The number of ranks in the mesh."""
        return math.prod(extent for _, extent in self.axes)

    def coordinates(self, rank: int) -> dict[str, int]:
        """Return the position of ``rank`` on each axis."""
        result = {}
        for name, extent in reversed(self.axes):
            rank, result[name] = divmod(rank, extent)
        return {name: result[name] for name, _ in self.axes}

    def color(self, rank: int, over: frozenset[str]) -> int:
        """Return an integer shared by exactly the ranks that differ from ``rank`` only along the axes ``over``."""
        color = 0
        for name, extent in self.axes:
            if name not in over:
                color = color * extent + self.coordinates(rank)[name]
        return color

    def groups(self, over: frozenset[str]) -> list[list[int]]:
        """Return all groups of ranks that differ only along ``over``, each in rank order."""
        by_color = sorted(range(self.size), key=lambda r: (self.color(r, over), r))
        return [list(g) for _, g in itertools.groupby(by_color, key=lambda r: self.color(r, over))]


def split_evenly(count: int, size: int) -> list[tuple[int, int]]:
    """Return the bounds of ``size`` contiguous shards of ``count`` items; the first shards take the remainder.

    >>> split_evenly(10, 4)
    [(0, 3), (3, 6), (6, 8), (8, 10)]
    """
    least, rest = divmod(count, size)
    bounds = [rank * least + min(rank, rest) for rank in range(size + 1)]
    return list(itertools.pairwise(bounds))


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks for a message, as ``rank 3`` or ``ranks 0, 2``."""
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(str(r) for r in ranks)}"


def parse_mesh(text: str) -> Mesh:
    """Parse a `Mesh` from text such as ``data=2,pipeline=3`` or ``mesh(data=2, pipeline=3)``."""
    body = text.strip()
    if body.startswith("mesh(") and body.endswith(")"):
        body = body[5:-1]
    axes = []
    for part in filter(None, (p.strip() for p in body.split(","))):
        name, _, extent = part.partition("=")
        if not extent.strip().isdigit() or not name.strip().isidentifier():
            raise BadInput(f"mesh {text!r}: the form is axis=extent,axis=extent, e.g. data=2,pipeline=2.")
        axes.append((name.strip(), int(extent)))
    if not axes and not text.strip().startswith("mesh("):
        raise BadInput(f"mesh {text!r} names no axis: the form is axis=extent,axis=extent, e.g. data=2,pipeline=2.")
    return Mesh(axes)
