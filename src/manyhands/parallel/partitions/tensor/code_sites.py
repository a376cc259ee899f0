"""Finds the expression in a model's code that has made the present torch call."""

from __future__ import annotations

import functools
import itertools
import sys
from types import CodeType
from typing import NamedTuple

from manyhands._internal.call_stack import FRAMEWORKS, CodeOwner, get_module_name, get_owner


class CodeSite(NamedTuple):
    """An expression. Unlike an offset in the bytecode, this stays the same when Python specializes a call."""

    path: str
    position: tuple[int | None, ...]  # its first and last line, and its first and last column

    def __str__(self) -> str:
        return f"{self.path}:{self.position[0]}"


def find_model_site(*, skips_library: bool = True, depth: int = 1) -> CodeSite | None:
    """Return the innermost site in the user's code or in a layer of torch, from ``depth`` frames up.

    Without ``skips_library``, return None for a call that manyhands has made, and not only passed on.
    """
    frame = sys._getframe(depth)
    while frame.f_back is not None:
        module = get_module_name(frame)
        if frame.f_code.co_name not in ("__torch_function__", "handle_torch_function"):
            if module.startswith(("torch.nn.modules.", "manyhands.tasks.models.")):
                break
            if (owner := get_owner(frame)) not in FRAMEWORKS:
                break
            if owner is CodeOwner.MANYHANDS and not skips_library:
                return None
        frame = frame.f_back
    return CodeSite(frame.f_code.co_filename, _find_position(frame.f_code, frame.f_lasti))


@functools.lru_cache(maxsize=4096)
def _find_position(code: CodeType, offset: int) -> tuple[int | None, ...]:
    return next(itertools.islice(code.co_positions(), offset // 2, None))
