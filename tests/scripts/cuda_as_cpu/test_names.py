"""Each public name of CUDA's modules works, or stops with one message that names the script's line."""

import contextlib
import importlib
import inspect
import pkgutil
import sys
from unittest import mock

import pytest
import torch

import manyhands as mh
from manyhands._internal import cuda_requests

pytestmark = pytest.mark.filterwarnings("ignore::FutureWarning", "ignore:.*deprecated")
PACKAGES = torch.cuda, torch.accelerator, torch.backends.cuda
MODULES = [x.__name__ for x in PACKAGES] + [
    found.name
    for package in PACKAGES
    for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    if "._" not in found.name
]


def make_attention_parameters():
    return torch.backends.cuda.SDPAParams(*torch.ones(3, 1, 1, 1, 8), None, 0.0, False, False)


#: By the name of a parameter. Any other gets zero.
ARGUMENTS = {
    "stream": lambda: torch.cuda.Stream(),
    "new_state": lambda: torch.cuda.get_rng_state(),
    "new_states": lambda: torch.cuda.get_rng_state_all(),
    "msg": lambda: "text",
    "enabled": lambda: True,
    "obj": lambda: torch.ones(1).cuda(),
    "params": make_attention_parameters,
}


def call(function):
    try:
        parameters = inspect.signature(
            function.__init__ if isinstance(function, type) else function
        ).parameters.values()
    except ValueError:
        parameters = []
    required = [x.name for x in parameters if x.default is x.empty and x.kind <= x.POSITIONAL_OR_KEYWORD]
    result = function(*(ARGUMENTS.get(name, int)() for name in required if name != "self"))
    if isinstance(result, contextlib.AbstractContextManager):
        with result:
            pass


def list_public(module):
    own = [x for x, value in vars(module).items() if str(getattr(value, "__module__", "")).startswith(tuple(MODULES))]
    names = {*getattr(module, "__all__", ()), *own}
    return sorted(x for x in names if not x.startswith("_") and callable(getattr(module, x)))


def find_fault(module, name):
    """Call a name, and return an error other than the one message."""
    function = getattr(module, name)
    if isinstance(function, type) and issubclass(function, BaseException):
        return None
    try:
        make_attention_parameters() if name == "SDPAParams" else call(function)
    except Exception as error:
        cuda_requests.note_cuda_error(error)
        is_message = str(error).startswith(f"{__file__}:") and f".{name}, which --cuda-as-cpu cannot" in str(error)
        return None if is_message and not hasattr(error, "__notes__") else error
    return None


def test_each_name_works_or_stops_with_one_message(acceleration):
    modules = list(map(importlib.import_module, MODULES))
    faults = {f"{x.__name__}.{name}": find_fault(x, name) for x in modules for name in list_public(x)}
    torch.backends.cuda.allow_fp16_bf16_reduction_math_sdp(False)
    assert len(faults) > 200
    assert {name: error for name, error in faults.items() if error} == {}


@pytest.mark.parametrize("source", ["def later(): return 7", "class later:\n def __new__(cls): return 7"])
def test_a_name_of_a_later_torch_stops_only_the_script(source):
    with mock.patch.dict(vars(torch.cuda)):
        exec(source, vars(torch.cuda))
        with mh.accelerate(cuda_as_cpu=True):
            with pytest.raises(NotImplementedError) as caught:
                torch.cuda.later()
            line = sys._getframe().f_lineno - 1
            assert (
                eval(
                    compile("torch.cuda.later()", "/site-packages/library.py", "eval"),
                    {"torch": torch, "__name__": "library"},
                )
                == 7
            )
        assert torch.cuda.later() == 7
    assert str(caught.value).startswith(f"{__file__}:{line} needs torch.cuda.later, which --cuda-as-cpu cannot")
