"""The mean of one bucket of gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor

from manyhands.communication.communicator import DONE, Communicator, Work


def start_mean(x: Tensor, comm: Communicator) -> Work:
    """Begin to replace a tensor by its mean over the ranks. Collective."""
    if not x.numel():
        return DONE
    # The communicator adds half precision up in float32.
    return comm.all_reduce(x, weight=1.0) if x.dtype.itemsize < 4 else comm.all_reduce(x.div_(comm.size))


class BucketMean:
    """The `Work` that replaces a flat ``bucket`` by its mean. Collective.

    ``parts`` are some dense views of it in rising order, each with the function that starts the mean of its elements.
    """

    def __init__(
        self, bucket: Tensor, comm: Communicator, parts: Sequence[tuple[Tensor, Callable[[Tensor], Work]]]
    ) -> None:
        self._works: list[Work] = []
        rest, start = [], 0
        for view, begin in parts:
            first = int(view.storage_offset()) - int(bucket.storage_offset())
            rest.append(bucket[start:first])
            start = first + view.numel()
            self._works.append(begin(bucket[first:start]))
        self._works += (start_mean(x, comm) for x in (*rest, bucket[start:]))

    def wait(self) -> None:
        """Block until the bucket has the mean. All ranks wait for their buckets in the same order."""
        for work in self._works:
            work.wait()
