"""A host that fails does not change what early stopping and a plateau schedule see."""

import pytest

from tests.launch.hosts.validating_run import PlacedFault, ValidatingRun, end_undisturbed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.mark.e2e
def test_a_worker_that_dies_during_a_validation_changes_no_number(network, tmp_path):
    fault = PlacedFault("kill a worker", epoch=1, phase="validation", batch=2, victim=1)
    run = ValidatingRun(network, "sum", [fault])
    run.inject(fault)
    assert run.finish(end_undisturbed(tmp_path / "undisturbed")) > 0
    assert "restart 1" in run.output
