"""The user's line is the innermost one outside Python, torch, manyhands and installed libraries."""

import json
import os
import sys

import pytest

from manyhands._internal import call_stack
from manyhands._internal.call_stack import CodeOwner, find_owner, find_user_frames, format_line


@pytest.mark.parametrize(
    ("module", "path", "owner"),
    [
        ("__main__", "/home/a/train.py", CodeOwner.USER),
        ("__main__", "<ipython-input-3>", CodeOwner.USER),
        ("code", "/home/a/code.py", CodeOwner.USER),
        ("torch_utils", "/home/a/torch_utils.py", CodeOwner.USER),
        ("data", "/home/a/my-packages/data.py", CodeOwner.USER),
        ("timm.layers", "/usr/lib/python3/dist-packages/timm/layers.py", CodeOwner.LIBRARY),
        ("timm", r"C:\Python\Lib\site-packages\timm\__init__.py", CodeOwner.LIBRARY),
        ("torch.nn", "/src/pytorch/torch/nn/__init__.py", CodeOwner.TORCH),
        ("__main__", call_stack.__file__, CodeOwner.MANYHANDS),
        ("manyhands.training.task", "<string>", CodeOwner.MANYHANDS),
        ("json", json.__file__, CodeOwner.PYTHON),
        ("runpy", "<frozen runpy>", CodeOwner.PYTHON),
    ],
)
def test_owner_of_code(module, path, owner):
    assert find_owner(module, path) is owner


def test_a_library_between_the_user_and_us_is_named_too():
    names = {"__name__": "fit", "sys": sys}
    exec(compile("\ndef fit(find): return find(sys._getframe())", "/env/site-packages/fit/loop.py", "exec"), names)
    user, library = names["fit"](lambda frame: list(map(format_line, find_user_frames(frame))))
    assert (os.path.basename(user), library) == (f"test_call_stack.py:{sys._getframe().f_lineno - 1}", "fit/loop.py:2")
