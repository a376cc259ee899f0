"""What a rule for single calls returns."""

from collections.abc import Callable
from typing import Any, NamedTuple


class NativeCall(NamedTuple):
    """An algorithm with the arguments of one torch call. ``run`` returns what torch's function would."""

    algorithm: str
    run: Callable[[], Any]
    #: What it saves by estimate, with its backward pass; zero if that is unknown.
    saved_s: float = 0.0
    draws: bool = False


#: Takes the arguments of a torch function, and returns None to leave the call to torch. It has no state or effect.
CallRule = Callable[..., NativeCall | None]
