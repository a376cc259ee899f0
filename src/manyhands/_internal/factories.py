"""Call the factory named by a spec such as ``sgd(lr=0.1)``, after checking its keywords and filling in omitted ones.

A factory may be ours, torch's or the user's, so its signature is the only contract. A wrong keyword is reported before
the call, with the nearest right one. An exception inside the factory passes through unchanged.
"""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from manyhands._internal.grammar import ParsedCall, parse_call
from manyhands._internal.registry import Registry
from manyhands.errors import BadInput, UnknownName

_KEYWORD_KINDS = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


def call_factory(
    kind: str,
    name: str,
    factory: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    offered: Mapping[str, Any] | None = None,
) -> Any:
    """Call a factory with checked keywords, adding the ``offered`` values that it accepts and the user left out.

    An offered None is ignored. ``**kwargs`` in a signature receives no offered values: a factory may pass them on to
    something that does not know the keyword. A value that is itself a description is passed as its text.
    """
    args = [_call_to_text(a) for a in args]
    keywords = {k: _call_to_text(v) for k, v in (kwargs or {}).items()}
    try:
        signature = inspect.signature(factory)
    except TypeError, ValueError:  # some classes written in C have no signature
        return factory(*args, **keywords)
    positional = list(signature.parameters.values())[: len(args)]
    free = {p.name for p in signature.parameters.values() if p.kind in _KEYWORD_KINDS and p not in positional}
    if not any(p.kind is p.VAR_KEYWORD for p in signature.parameters.values()):
        for key in keywords:
            if key not in free:
                raise UnknownName(f"option of {kind} {name}", key, [p for p in signature.parameters if p in free])
    bound_names = set(keywords) | _get_partial_keywords(factory)
    filled = {k: v for k, v in (offered or {}).items() if v is not None and k in free and k not in bound_names}
    try:
        signature.bind(*args, **keywords, **filled)
    except TypeError as e:
        missing = [p.name for p in signature.parameters.values() if p.name in free and p.default is p.empty]
        missing = [m for m in missing if m not in keywords and m not in filled]
        hint = f" Write {name}({', '.join(f'{m}=…' for m in missing)})." if missing else ""
        raise BadInput(f"{kind} {name}: {e}.{hint}") from None
    return factory(*args, **keywords, **filled)


def build_from_spec[T](kind: str, value: object, among: Registry, base: type[T], example: str) -> T:
    """Build an instance of the class ``base`` from a spec string ``name(option=…)``; return an instance unchanged.

    The name is one of those in ``among``, or the user's ``my_pkg.module:Name``. `str` of the result should read back as
    an equal one. Raises `BadInput` and `UnknownName`; ``example`` is valid text for the message.
    """
    if isinstance(value, base):
        return value
    base_name = base.__name__
    if not isinstance(value, str):
        article = "an" if base_name[0] in "AEIOU" else "a"
        raise BadInput(
            f"{kind} {value!r} is a {type(value).__name__}; it must be text such as {example!r}, or "
            f"{article} {base_name}."
        )
    parsed = parse_call(value, kind=kind)
    cls = among.load(parsed.name)
    if not (isinstance(cls, type) and issubclass(cls, base)):
        raise BadInput(
            f"{kind} {parsed.name} is a {type(cls).__name__}; it must be a subclass of manyhands' {base_name}."
        )
    try:
        instance = call_factory(kind, parsed.name, cls, parsed.args, parsed.kwargs)
    except ValueError as e:
        raise BadInput(f"{kind} {value}: {e}.") from None
    assert isinstance(instance, base)
    return instance


def _call_to_text(value: Any) -> Any:
    return str(value) if isinstance(value, ParsedCall) else value


def _get_partial_keywords(factory: Callable[..., Any]) -> set[str]:
    """Return the keywords that a `functools.partial` already binds, which count as given by the user."""
    return (
        set(factory.keywords) | _get_partial_keywords(factory.func) if isinstance(factory, functools.partial) else set()
    )


def get_spec_label(spec: Any) -> str:
    """Return the name to show in error messages for a spec, which may be a string, a callable or another object."""
    if isinstance(spec, str):
        return spec
    if isinstance(spec, functools.partial):
        return get_spec_label(spec.func)
    module, name = getattr(spec, "__module__", None), getattr(spec, "__qualname__", None)
    return f"{module}:{name}" if module and name else repr(spec)
