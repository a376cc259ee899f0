"""Torch's walk up the C stack stays within a greenlet's own frames."""

import ctypes
import platform
import re
from pathlib import Path

import pytest
import torch
from greenlet import getcurrent

import manyhands
from manyhands._internal import greenlets


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc's backtrace")
def test_a_walk_finds_the_same_frames_from_wherever_the_greenlet_is_resumed():
    backtrace, walks = ctypes.CDLL(None).backtrace, set()

    def keep_walking():
        while True:
            addresses = (ctypes.c_void_p * greenlets.PADDING_FRAMES)()
            walks.add(tuple(addresses[: backtrace(addresses, len(addresses))]))
            getcurrent().parent.switch()

    def resume_below(depth):
        return min([0], key=lambda _: resume_below(depth - 1)) if depth else walker.switch()

    walker = greenlets.make_greenlet(keep_walking)
    for _ in range(20):  # until Python has specialized the calls
        resume_below(9)
    walks.clear()
    for depth in range(20):
        resume_below(depth)
    walker.throw()
    assert list(map(len, walks)) == [greenlets.PADDING_FRAMES]


def test_the_padding_is_as_deep_as_torch_walks():
    """Torch adds two frames of its own to those that it reports."""
    header = (Path(torch.__file__).parent / "include/c10/util/Backtrace.h").read_text(encoding="utf-8")
    assert max(map(int, re.findall(r"maximum_number_of_frames = (\d+)", header))) + 2 <= greenlets.PADDING_FRAMES


def test_no_other_module_makes_a_greenlet():
    sources = Path(manyhands.__file__).parent.rglob("*.py")
    texts = {path.name: path.read_text(encoding="utf-8").replace("make_greenlet(", "") for path in sources}
    assert [name for name, text in texts.items() if "greenlet(" in text] == ["greenlets.py"]
