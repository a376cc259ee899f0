import pytest

import manyhands as mh


@pytest.fixture
def acceleration():
    with mh.accelerate(cuda_as_cpu=True) as handle:
        yield handle
