"""Parse and format spec strings: ``name``, ``name(key=value, …)`` or ``my_pkg.module:name(key=value, …)``.

A value is a Python literal, ``inf``, ``nan`` or another ``name(…)``; positional values are allowed where the class
takes them. Text is parsed with `ast` and never evaluated. `parse_call` reads the output of `format_call` back to an
equal `ParsedCall`.

This module imports nothing of the package but `errors` and the limits, because descriptions at every level (strategies,
compressors, models, meshes) print themselves with it.
"""

import ast
import dataclasses
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal.number_checks import MAX_DEPTH, MAX_DIGITS, MAX_TEXT_LENGTH
from manyhands.errors import BadInput, shorten

_TOO_DEEP = f"it is nested more than {MAX_DEPTH} levels deep, which is the limit"


@dataclass(frozen=True)
class ParsedCall:
    """A parsed ``name(args, key=value)``: only data; the name is not looked up yet."""

    name: str
    args: tuple[Any, ...] = ()
    kwargs: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return format_call(self.name, *self.args, **self.kwargs)


def parse_call(text: str, *, kind: str = "value") -> ParsedCall:
    """Parse a spec string such as ``name(key=value)``; raise `BadInput`, stating the syntax, if it is invalid."""
    check_length(text, kind=kind)
    module, colon, rest = text.strip().partition(":")
    has_module = colon and "(" not in module
    source = rest if has_module else text.strip()
    prefix = module + ":" if has_module else ""
    try:
        node = ast.parse(source, mode="eval").body
        _check_tree(node)
        call = _parse_value(node)
    except (SyntaxError, ValueError, TypeError, RecursionError, MemoryError) as e:
        reason = e.msg if isinstance(e, SyntaxError) else str(e)
        if isinstance(e, RecursionError | MemoryError):  # Python's parser reports its own limits so
            reason = _TOO_DEEP
        raise BadInput(
            f"{kind} {shorten(text)!r} cannot be read ({reason}). The form is name or name(key=value, …); a value "
            "is a number, a string, True/False/None, a list or another name(…)."
        ) from None
    if not isinstance(call, ParsedCall):
        raise BadInput(f"{kind} {shorten(text)!r} is a bare value; the form is name or name(key=value, …).")
    return dataclasses.replace(call, name=prefix + call.name) if prefix else call


def check_length(text: str, *, kind: str) -> None:
    """Raise `BadInput` if a spec string is longer than `MAX_TEXT_LENGTH`."""
    if len(text) > MAX_TEXT_LENGTH:
        raise BadInput(
            f"{kind} {shorten(text, 60)!r} has {len(text):,} characters; the limit is {MAX_TEXT_LENGTH:,}. Put long "
            "values into a function of your own, and name it as my_pkg.module:name."
        )


def _check_tree(node: ast.AST, depth: int = 0) -> None:
    if depth > MAX_DEPTH:
        raise ValueError(_TOO_DEEP)
    if isinstance(node, ast.Constant) and isinstance(node.value, int) and node.value >= 10**MAX_DIGITS:
        raise ValueError(f"it has an integer of more than {MAX_DIGITS} digits, which is the limit")
    for child in ast.iter_child_nodes(node):
        _check_tree(child, depth + isinstance(child, ast.expr))


def split_specs(text: str) -> Iterator[str]:
    """Split a comma-separated list of specs, ignoring commas inside parentheses."""
    depth = 0
    start = 0
    for i, c in enumerate(text):
        depth += (c == "(") - (c == ")")
        if c == "," and depth == 0:
            yield text[start:i].strip()
            start = i + 1
    if text[start:].strip():
        yield text[start:].strip()


def _parse_value(node: ast.expr) -> Any:
    if isinstance(node, ast.Call):
        if any(k.arg is None for k in node.keywords) or any(isinstance(a, ast.Starred) for a in node.args):
            raise ValueError("* and ** are not allowed")
        if repeated := [name for name, count in Counter(k.arg for k in node.keywords).items() if count > 1]:
            raise ValueError(f"{repeated[0]} is given twice")
        return ParsedCall(
            _parse_dotted_name(node.func),
            tuple(_parse_value(a) for a in node.args),
            {k.arg: _parse_value(k.value) for k in node.keywords if k.arg is not None},
        )
    if isinstance(node, ast.Name) and node.id in ("inf", "nan"):  # Python prints them so, but has no such literals
        return float(node.id)
    if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.USub) and isinstance(node.operand, ast.Name):
        return -float(node.operand.id) if node.operand.id in ("inf", "nan") else ast.literal_eval(node)
    if isinstance(node, ast.Name | ast.Attribute):
        return ParsedCall(_parse_dotted_name(node))
    if isinstance(node, ast.Tuple | ast.List):
        items = [_parse_value(x) for x in node.elts]
        return tuple(items) if isinstance(node, ast.Tuple) else items
    return ast.literal_eval(node)


def _parse_dotted_name(node: ast.expr) -> str:
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        return f"{_parse_dotted_name(node.value)}.{node.attr}"
    raise ValueError("a name is expected before the bracket")


def format_call(name: str, *args: Any, **kwargs: Any) -> str:
    """Format a name and arguments as ``name(arg, key=value)``, or as just ``name`` if there are no arguments."""
    parts = [format_value(a) for a in args] + [f"{k}={format_value(v)}" for k, v in kwargs.items()]
    return f"{name}({', '.join(parts)})" if parts else name


def format_value(value: Any) -> str:
    """Format a value as an argument in a spec string, so that `parse_call` reads it back."""
    if isinstance(value, tuple):
        inner = ", ".join(format_value(v) for v in value)
        return f"({inner},)" if len(value) == 1 else f"({inner})"
    if isinstance(value, list):
        return f"[{', '.join(format_value(v) for v in value)}]"
    if isinstance(value, str | bool | int | float | None):
        return repr(value)
    return str(value)


def format_description(name: str, obj: Any) -> str:
    """Format a frozen dataclass as ``name(field=value, …)``, with its non-default fields in declaration order."""
    changed = {}
    for f in sorted(dataclasses.fields(obj), key=lambda f: f.kw_only is True):
        value = getattr(obj, f.name)
        default = f.default_factory() if f.default_factory is not dataclasses.MISSING else f.default
        if not f.init or value == default:
            continue
        changed[f.name] = value
    return format_call(name, **changed)
