"""Every transport keeps the promises of `transport_checks`, at every size.

Exact where the transport sums by `reduction` (see `SELF_REDUCING` there), to rounding elsewhere. A new transport is
one word in `TRANSPORTS`; `Post` is one from outside the package.
"""

import pytest
import torch

from manyhands.testing import run_ranks
from tests.communication import transport_checks
from tests.communication.post import Post
from tests.waiting import HANG_GUARD_S

TRANSPORTS = ("single", "threads", "simulated", "shared", "gloo", "mpi", Post.name)
#: Ranks that are processes take much memory, so they get fewer sizes. Other transports get each size up to eight.
SIZES = {"single": (1,), "shared": (1, 2, 3, 4, 5, 8), "gloo": (1, 2, 3, 4), "mpi": (1, 2, 3, 4)}
#: Engines that are not ours take seconds where there are more ranks than cores: those sizes wait for `make test-all`.
#: One process alone on shared memory is in the contract of strategies.
QUICK = {"gloo": (1, 3), "mpi": (2,), "shared": (2, 5), Post.name: (1, 3)}
#: Of the others nobody else, a power of two, and an odd number that is more than the cores of a small machine.
QUICK_OF_OURS = (1, 2, 5)


def case(on, size):
    marks = () if size in QUICK.get(on, QUICK_OF_OURS) else pytest.mark.slow
    return pytest.param(on, size, id=f"{on}-{size}", marks=marks)


# The lower parameter changes more slowly, so each group of ranks serves all checks before the next one starts.
@pytest.mark.parametrize("check", transport_checks.CHECKS, ids=lambda c: c.__name__.removeprefix("check_"))
@pytest.mark.parametrize(("on", "size"), [case(on, n) for on in TRANSPORTS for n in SIZES.get(on, range(1, 9))])
def test_transport(check, on, size):
    results = run_ranks(check, size, on=on, timeout_s=HANG_GUARD_S)
    assert len(results) == size
    for result in results[1:]:
        if isinstance(result, torch.Tensor):
            assert transport_checks.same_bits(result, results[0])
        else:
            assert result == results[0]
