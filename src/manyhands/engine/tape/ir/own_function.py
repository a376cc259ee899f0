"""The base of the engine's own autograd functions."""

from torch.autograd import Function
from torch.autograd.function import FunctionMeta


class _UnwatchedMeta(FunctionMeta):
    __getattribute__ = type.__getattribute__


class OwnFunction(Function, metaclass=_UnwatchedMeta):
    """Escapes the patch that watches the attributes of users' functions, of which each call reads dozens."""
