"""Keep the old names of a class's members working, for callers and for subclasses that override them."""

from collections.abc import Callable, Mapping
from typing import Any


def keep_old_names[Class: type](**new_names: str) -> Callable[[Class], Class]:
    """Return a class decorator that keeps renamed members available by their old names, given as ``old="new"``.

    A subclass may override either name, and call ``super()`` by either. Put it above ``@dataclass``.
    """

    def decorate(base: Class) -> Class:
        own_hook = vars(base).get("__init_subclass__")

        def init_subclass(subclass: type, /, **options: Any) -> None:
            if own_hook is None:
                super(base, subclass).__init_subclass__(**options)  # type: ignore[arg-type]
            else:
                own_hook.__func__(subclass, **options)
            _link_overrides(subclass, base, new_names)

        for old, new in new_names.items():
            setattr(base, old, _Alias(base, new))
        base.__init_subclass__ = classmethod(init_subclass)  # type: ignore[assignment]
        return base

    return decorate


def _link_overrides(subclass: type, base: type, new_names: Mapping[str, str]) -> None:
    """Store the overrides of ``subclass`` and its mixins under the new names, and alias the old ones to them."""
    for old, new in new_names.items():
        owner = next(kind for kind in subclass.__mro__ if old in vars(kind) or new in vars(kind))
        if owner is subclass or not issubclass(owner, base):
            members = vars(owner)
            if old in members and not isinstance(members[old], _Alias):
                setattr(subclass, new, members[old])
            setattr(subclass, old, _Alias(subclass, new))


class _Alias:
    """A descriptor that forwards a member's old name to its new name. The lookup starts at ``owner`` in the MRO, so
    that ``super().old_name`` does not return to the override.
    """

    def __init__(self, owner: type, name: str) -> None:
        self._owner = owner
        self._name = name

    def __get__(self, instance: Any, kind: type | None = None) -> Any:
        if self._name in getattr(instance, "__dict__", ()):
            return getattr(instance, self._name)
        kind = kind or type(instance)
        for parent in kind.__mro__[kind.__mro__.index(self._owner) :]:
            if self._name in vars(parent):
                member = vars(parent)[self._name]
                return member.__get__(instance, kind) if hasattr(member, "__get__") else member
        return getattr(kind if instance is None else instance, self._name)

    def __set__(self, instance: Any, value: Any) -> None:
        # As the constructor of a frozen dataclass does; assignments elsewhere have passed its check by now.
        object.__setattr__(instance, self._name, value)
