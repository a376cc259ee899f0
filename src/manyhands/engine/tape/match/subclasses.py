"""Lets instances of Tensor subclasses take part in a region, whose logs and tapes hold only plain tensors.

A subclass's own ``__torch_function__`` runs in each step. It makes the real call with subclasses turned off, and casts
the result. The call is followed on plain aliases of its arguments. The cast returns an instance of that class, which
stands for a plain result, and takes over its memory and history when the region ends.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.call_watch import get_function_name
from manyhands._internal.tensor_trees import is_plain_type
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.placeholders import cast_alias, is_deferred_tensor
from manyhands._internal.torch_compat.tensors import DISABLED_TORCH_FUNCTION, swap_tensors
from manyhands.engine.tape.defer.placeholders import can_be_replaced, fill
from manyhands.engine.tape.ir.calls import has_side_effect, is_foreign_function
from manyhands.engine.tape.ir.instructions import flatten
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.match.log import DESCRIPTIONS

SUBCLASS = Reason("a tensor is of a subclass", Cause.SUBCLASS)
PLAIN_TYPES = frozenset({Tensor, nn.Parameter})
#: These depend on the class, the attributes or the identity of their arguments, or call the user's code.
_PERSONAL_CALLS = frozenset(
    {
        "__repr__",
        "__format__",
        "__reduce_ex__",
        "__deepcopy__",
        "__setstate__",
        "__dir__",
        "__set__",
        "grad",
        "backward",
    }
)
_PLAIN_ATTRIBUTES = DESCRIPTIONS | {"T", "mT", "data"}


def is_followable(kind: Any) -> bool:
    """Return whether a class adds only Python to a plain tensor, which sees each call."""
    return (
        isinstance(kind, type)
        and issubclass(kind, Tensor)
        and not issubclass(kind, nn.Parameter)
        and kind.__torch_dispatch__ is Tensor.__torch_dispatch__
        and kind.__torch_function__ is not DISABLED_TORCH_FUNCTION
    )


def find_instances(args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the instances of subclasses among the arguments of a call."""
    return [x for x in flatten((*args, *kwargs.values())) if isinstance(x, Tensor) and not is_plain_type(type(x))]


def substitute(x: Any, replacements: Mapping[int, Any]) -> Any:
    """Replace tensors by their `id` in an argument or a result."""
    if type(x) in (list, tuple):
        return type(x)([substitute(item, replacements) for item in x])
    if type(x) is dict:
        return {name: substitute(item, replacements) for name, item in x.items()}
    if type(x) is slice:
        return slice(*substitute((x.start, x.stop, x.step), replacements))
    return replacements.get(id(x), x)


def _replace(cast: Tensor, result: Tensor) -> None:
    if is_deferred_tensor(cast):
        fill(cast, result)
    elif can_be_replaced(cast) and can_be_replaced(result):
        swap_tensors(cast, result)


class CastResults:
    """The live tensors that casts have returned in the open region, each with the result that it stands for."""

    def __init__(self) -> None:
        self.live: dict[int, tuple[weakref.ref[Tensor], Tensor]] = {}
        self._aliases: list[tuple[weakref.ref[Tensor], weakref.ref[Tensor]]] = []  # of other instances

    def add(self, result: Tensor, kind: type[Tensor]) -> Tensor:
        """Return an instance of ``kind`` for a result to which nothing else refers."""
        cast = cast_alias(result, kind)
        casts, key = self.live, id(cast)
        casts[key] = weakref.ref(cast, lambda _: casts.pop(key, None)), result
        return cast

    def renew(self) -> None:
        """Follow the results after they have turned into placeholders, or back."""
        for reference, result in list(self.live.values()):
            if (cast := reference()) is not None:
                with without_function_modes():
                    _replace(cast, cast_alias(result, Tensor))

    def find(self, x: Tensor) -> Tensor | None:
        """Return the result for which ``x`` stands, if it is such a cast."""
        return entry[1] if (entry := self.live.get(id(x))) else None

    def list_aliases(self, x: Tensor) -> list[Tensor]:
        """Return the plain tensors that calls of this step have got in the place of an instance that is no cast."""
        return [alias for instance, plain in self._aliases if instance() is x and (alias := plain()) is not None]

    def fill(self) -> None:
        """Turn the casts into their results, which have been computed."""
        while self.live:
            reference, result = self.live.popitem()[1]
            if (cast := reference()) is not None:
                with without_function_modes():
                    _replace(cast, result)

    def unwrap(
        self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], instances: Sequence[Tensor]
    ) -> dict[int, Tensor] | None:
        """Return a plain tensor for each of a call's ``instances`` by `id`; None if the call could tell them apart."""
        name = get_function_name(func)
        is_attribute = getattr(func, "__name__", "") == "__get__"
        if name in _PERSONAL_CALLS or (is_attribute and name not in _PLAIN_ATTRIBUTES) or is_foreign_function(func):
            return None
        written = flatten([args[:1], kwargs.get("out")]) if has_side_effect(func, kwargs) else ()
        plain = {}
        for x in instances:
            if (result := self.find(x)) is None:
                is_dense = is_followable(type(x)) and x.layout is torch.strided and not x.is_nested
                if not is_dense or is_deferred_tensor(x) or any(x is target for target in written):
                    return None
                result = cast_alias(x, Tensor)
                self._aliases.append((weakref.ref(x), weakref.ref(result)))
            plain[id(x)] = result
        return plain
