"""Group items and compare tables of settings. Groups and keys keep the order in which they first appear."""

from collections.abc import Callable, Iterable, Mapping, Sequence


def group_pairs[K, T](pairs: Iterable[tuple[K, T]]) -> dict[K, list[T]]:
    """Group the values of (key, value) pairs by key."""
    groups: dict[K, list[T]] = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def group_by[T, K](items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Group items by ``key(item)``."""
    return group_pairs((key(item), item) for item in items)


def find_varying_keys(tables: Sequence[Mapping[str, object]]) -> list[str]:
    """Return the keys whose value is not the same in all tables."""
    keys = dict.fromkeys(key for table in tables for key in table)
    return [key for key in keys if len({repr(table.get(key)) for table in tables}) > 1]


def make_key_without(table: Mapping[str, object], *ignored: str) -> str:
    """Return a grouping key that is equal for mappings that differ only in the ``ignored`` keys."""
    return repr(sorted((key, value) for key, value in table.items() if key not in ignored))
