"""A test that takes the argument ``gpus`` runs in a `Machine`: on fakes, and on real GPUs if there are any.

There, ``gpus`` is "stand-in" or "real"; its other arguments arrive as JSON, paths as text.
"""

import inspect

import pytest
import torch

from tests import guards
from tests.devices.machine import Machine


@pytest.fixture(scope="package")
def machines(tmp_path_factory):
    by_kind = {kind: Machine(kind, str(tmp_path_factory.mktemp(kind))) for kind in ("stand-in", "real")}
    yield by_kind
    for machine in by_kind.values():
        machine.close()


@pytest.fixture(params=["stand-in", pytest.param("real", marks=[pytest.mark.gpu, pytest.mark.slow])])
def gpus(request, machines):
    if request.param == "real" and torch.cuda.device_count() < request.module.GPUS_NEEDED:
        pytest.skip(f"needs {request.module.GPUS_NEEDED} CUDA devices")
    if request.param == "stand-in" and not hasattr(torch.overrides, "redispatch_function"):
        pytest.skip("the stand-in needs a torch with redispatch_function, to stay active during backward")
    return request.param


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    values = pyfuncitem.funcargs
    if "machines" not in values:
        return None
    arguments = {name: values[name] for name in inspect.signature(pyfuncitem.function).parameters}
    with guards.session_scope():
        failure = values["machines"][values["gpus"]].call(pyfuncitem.function, arguments)
    if failure:
        pytest.fail(failure, pytrace=False)
    return True
