"""Writes a trial's values into its own version of a YAML, JSON or TOML file.

YAML is edited in place, as a user would do it, so that its tags, anchors and comments stay. The others are rewritten.
"""

import contextlib
import difflib
import json
import math
import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import tomli_w
import yaml

from manyhands.errors import BadInput, shorten
from manyhands.scripts.sweep.sweep import MAX_CONFIGURATION_B

#: What may precede a YAML value and stays: an anchor and a tag.
_PROPERTIES = re.compile(r"(?:[&!]\S*\s+)*")

#: A key with dots, the place of its value in the parent, and the value.
type _Entry = tuple[str, Any, Any]


def set_values(path: str, content: bytes, values: Mapping[str, str]) -> bytes:
    """Return the content of a file with other values at some keys. Raises `BadInput`.

    >>> set_values("a.yaml", b"optim:\\n  lr: 0.1  # at first\\n", {"optim.lr": "1e-3"})
    b'optim:\\n  lr: 0.001  # at first\\n'
    """
    edit = {".json": _set_in_json, ".toml": _set_in_toml}.get(os.path.splitext(path)[1], _set_in_yaml)
    try:
        text = content.decode("utf-8-sig")
        for key, value in values.items():
            text = edit(text, key, value)
        return text.encode()
    except BadInput as e:
        raise BadInput(f"{path}: {e}") from None
    except (ValueError, TypeError, RecursionError, yaml.YAMLError) as e:
        raise BadInput(f"{path} cannot be read or changed: {shorten(' '.join(str(e).split()), 300)}") from None


def read_file(path: str) -> bytes:
    """Return the content of a configuration. Raises `BadInput`."""
    if not os.path.isfile(path) or os.path.getsize(path) > MAX_CONFIGURATION_B:
        raise BadInput(f"{path} is no file of at most 1 MB. Name a configuration that the script reads.")
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as e:
        raise BadInput(f"{path} cannot be read: {e.strerror}.") from None


def _find(root: Any, key: str, list_children: Callable[[Any], list[_Entry]]) -> tuple[Any, Any, Any]:
    """Return the parent of a key's value, its place there, and the value."""
    known, found = [], None
    for name, *entry in _walk(root, "", list_children, set()):
        known.append(name)
        found = entry if name == key else found  # of two equal keys, parsers take the last
    if found is None:
        inner = [name for name in known if name.endswith(f".{key}")]
        near = (inner or difflib.get_close_matches(key, known, cutoff=0.5) or known)[:3]
        raise BadInput(f"there is no key {key}." + f" The nearest are {', '.join(near)}." * bool(near))
    return found[0], found[1], found[2]


def _walk(
    parent: Any, prefix: str, list_children: Callable[[Any], list[_Entry]], seen: set[int]
) -> Iterator[tuple[str, Any, Any, Any]]:
    seen.add(id(parent))
    for name, place, child in list_children(parent):
        yield prefix + name, parent, place, child
        if id(child) not in seen:  # the keys below an alias are those of its anchor
            yield from _walk(child, f"{prefix}{name}.", list_children, seen)


def _list_items(value: Any) -> list[_Entry]:
    pairs = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    return [(str(place), place, child) for place, child in pairs]


def _set_in_data(data: Any, key: str, text: str) -> Any:
    """Replace a value. Text stays text where the file has text, and wherever it is no value of JSON."""
    parent, place, old = _find(data, key, _list_items)
    parent[place] = text
    if not isinstance(old, str):
        with contextlib.suppress(ValueError):
            parent[place] = json.loads({"True": "true", "False": "false", "None": "null"}.get(text, text))
        if parent[place] is text and (number := _parse_number(text)) is not None:
            parent[place] = number
    return data


def _set_in_json(text: str, key: str, value: str) -> str:
    return json.dumps(_set_in_data(json.loads(text), key, value), indent=2) + "\n"


def _set_in_toml(text: str, key: str, value: str) -> str:
    return tomli_w.dumps(_set_in_data(tomllib.loads(text), key, value))


def _parse_number(text: str) -> float | None:
    """Return the value of what Python takes for a finite number, such as 08 or .5."""
    with contextlib.suppress(ValueError):
        return int(text)
    with contextlib.suppress(ValueError):
        return float(text) if math.isfinite(float(text)) else None
    return None


def _list_nodes(node: Any) -> list[_Entry]:
    if isinstance(node, yaml.MappingNode):
        return [(str(name.value), name, child) for name, child in node.value if name.value != "<<"]
    return _list_items(node.value) if isinstance(node, yaml.SequenceNode) else []


def _set_in_yaml(text: str, key: str, value: str) -> str:
    parent, place, node = _find(yaml.compose(text, yaml.SafeLoader), key, _list_nodes)
    has_key = isinstance(place, yaml.Node)
    start, end = node.start_mark.index, _find_end(node, text)
    if start < (place.end_mark.index if has_key else parent.start_mark.index):
        raise BadInput(f"{key} is an alias of the value in line {node.start_mark.line + 1}. Name that key instead.")
    kept = match[0].split() if (match := _PROPERTIES.match(text, start)) else []
    new = " ".join([*kept, _spell_yaml(value, node)])
    # A nested list or mapping begins in the next line.
    head = f"{text[: place.end_mark.index]}: " if has_key else text[:start]
    yaml.compose(changed := head + new + text[end:], yaml.SafeLoader)
    return changed


def _find_end(node: Any, text: str) -> int:
    """Return where a value's own text ends. The mark of a block lies at the next key."""
    children = [] if isinstance(node, yaml.ScalarNode) or node.flow_style else _list_nodes(node)
    if children and children[-1][2].start_mark.index > node.start_mark.index:
        return _find_end(children[-1][2], text)
    return len(text[: node.end_mark.index].rstrip(" \t\r\n" * bool(children or getattr(node, "style", None))))


def _spell_yaml(value: str, old: Any) -> str:
    """Return a value as it has to stand in the file. YAML 1.1 would take 1e-3 for text, and 010 for 8."""
    is_text = isinstance(old, yaml.ScalarNode) and old.tag.endswith(":str")
    if not (is_text and (old.style or _parse_number(old.value) is None)):
        if (number := _parse_number(value)) is not None:
            return str(yaml.safe_dump(number).partition("\n")[0])
    elif old.style:
        return json.dumps(value, ensure_ascii=False)
    with contextlib.suppress(yaml.YAMLError):
        listed: Any = yaml.compose(f"[{value}]", yaml.SafeLoader)
        node = next(iter(listed.value), None)
        is_whole = node is not None and (node.start_mark.index, node.end_mark.index) == (1, len(value) + 1)
        if is_whole and "\n" not in value and (value[0] in "[{" or isinstance(node, yaml.ScalarNode)):
            return value
    return json.dumps(value, ensure_ascii=False)
