"""Changes one thing in a further run of one process. The outputs that change with it depend on that thing.

clock     time passes faster, and each step really takes longer, for clocks that no patch reaches
draws     the script gets other random numbers; see `DrawAligner`
batches   the model's results in training are scrambled. Evaluations stay, since each step ends with the given weights
"""

import datetime
import functools
import sys
import time
import timeit
from typing import Any, Literal

from torch import Tensor

from manyhands._internal.call_stack import CodeOwner, get_owner
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands._internal.torch_patches import exchange_attribute
from manyhands.scripts.check.patching import Call, wrap

#: Scrambling may leave a count as it is by chance, so it comes in two kinds.
RunVariation = Literal["", "clock", "draws", "batches", "batches again"]

CLOCK_FACTOR = 10_007
#: What the steps of a run with another clock take longer together.
DELAY_S = 1.2


def speed_up_clocks() -> None:
    """Permanently make time pass faster for the script, so that every time and rate that it computes changes."""

    def read(start: float, clock: Call) -> Any:
        return start + CLOCK_FACTOR * (clock() - start) if _is_script(sys._getframe(2)) else clock()

    for name in ("time", "perf_counter", "monotonic", "process_time"):
        for variant in (name, f"{name}_ns"):
            wrap(time, variant, functools.partial(read, getattr(time, variant)()))
    timeit.default_timer = time.perf_counter
    began, now = time.monotonic(), vars(datetime.datetime)["now"]

    def read_date(kind: type[datetime.datetime], /, *args: Any, **kwargs: Any) -> Any:
        ahead_s = CLOCK_FACTOR * (time.monotonic() - began) * _is_script(sys._getframe(1))
        return now(kind, *args, **kwargs) + datetime.timedelta(seconds=ahead_s)

    exchange_attribute(datetime.datetime, "now", classmethod(read_date))


def _is_script(frame: Any) -> bool:
    return get_owner(frame) is CodeOwner.USER


def vary_result(result: Any, variation: RunVariation, steps: int) -> Any:
    """Return what a model's call in training gives under a variation, in a run whose length is ``steps``."""
    if variation == "clock":
        time.sleep(DELAY_S / steps)
    if not variation.startswith("batches"):
        return result

    def scramble(x: Tensor) -> Tensor:
        if not x.is_floating_point() or x.is_sparse:
            return x
        return x.roll(1 + (variation != "batches"), 0).flip(-1) if x.numel() > 1 else 1.5 * x

    return tree_map_only(Tensor, scramble, result)
