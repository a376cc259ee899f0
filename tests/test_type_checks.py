"""Under pytest, and only there, the pure modules check the types that they declare (`tests.type_checks`)."""

import random
import subprocess
import sys

import pytest
from jaxtyping import TypeCheckError

from manyhands.communication.reduction import check_veto, compute_slice_bounds
from tests.type_checks import IS_SUPPORTED


@pytest.mark.skipif(not IS_SUPPORTED, reason="jaxtyping's import hook fails on this Python")
def test_wrong_type_is_rejected_under_pytest():
    with pytest.raises(TypeCheckError, match="numel"):
        compute_slice_bounds("five", 2)


def test_checks_draw_no_random_numbers():
    before = random.getstate()
    check_veto([1.0, 2.0])
    assert random.getstate() == before


@pytest.mark.wide
def test_nothing_is_checked_in_production():
    code = "from manyhands.communication import reduction; import sys; assert 'beartype' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)
