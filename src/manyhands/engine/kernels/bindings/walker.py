"""Writes tables of bookkeeping, which ``runtime/walker.cpp`` walks without running any Python of ours.

    is_in_place = make_table("is_in_place", [], yields(Tensor.data_ptr, parameters, addresses))

Python decides once what a step has to check, copy and hand over, and says so in rows. An operand of a row is another
row, an `argument`, a `local`, or any other object, which the table keeps alive. So an object that owns a table has to
come to it as an argument, or only the garbage collector could free either. Tensors are read through torch's own
built-in functions.
"""

import ctypes
import enum
import functools
import gc
import operator
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from time import perf_counter
from types import ModuleType
from typing import Any, NamedTuple, overload

from manyhands._internal.torch_compat.tensors import dict_version
from manyhands.engine.kernels.bindings import kernels, library

#: A built-in function that walks rows, and returns the value of the last. Its ``__self__`` is its `TableCode`.
Table = Callable[..., Any]
# These are as in ``runtime/walker.cpp``.
CONSTANT, OPERATION, INTEGER, VARIABLE = range(4)
MAX_VARIABLES, MAX_OPERANDS = 64, 12
#: The variables from this number on are locals.
MAX_ARGUMENTS = 8
Operation = enum.IntEnum(
    "Operation",
    "CALL APPLY GET ITEM EACH LIST TUPLE CHOOSE DO ALL ANY NOT IS EQUAL SAME CONTAINS YIELDS FITS HOLDS SAME_BYTES "
    "SAME_BLOCKS RUN LET SET ADD PUT COPY COPY_BLOCKS UPDATE",
    start=0,
)
_OBJECTS = None, True, False, tuple, list, slice, float, "start", "stop", "step"
_MAX_INTEGER = 2**60
#: The number of each `local` by its name, in all tables.
local_numbers: dict[str, int] = {}
_free_numbers = iter(range(MAX_ARGUMENTS, MAX_VARIABLES))
#: Each gets every new table. The tests add `table_verifier.verify`.
table_listeners: list[Callable[[Table], None]] = []


class WalkerRow:
    """An operation with its operands, encoded. The words refer to the ``constants`` by address."""

    __slots__ = ("constants", "words")

    def __init__(self, words: list[int], constants: list[Any]) -> None:
        self.words = words
        self.constants = constants


class TableCode(NamedTuple):
    """What a `Table` walks: the number of arguments, and one row."""

    words: bytes
    constants: tuple[Any, ...]
    name: str
    arguments: Sequence[str]


def make_table(name: str, arguments: Sequence[str], *rows: Any) -> Table:
    """Return a function that walks the rows. ``arguments`` has the name of each `argument`."""
    assert len(arguments) <= MAX_ARGUMENTS
    row = do(*rows)
    code = TableCode(array("q", [len(arguments), *row.words]).tobytes(), tuple(row.constants), name, arguments)
    table: Table = _load_walker()(code)
    for listener in table_listeners:
        listener(table)
    return table


@functools.cache
def _load_walker() -> Any:
    kernels.load_kernel("mh_run_program", "pip", "i")  # which gives the library torch's threads
    return connect_walker(library.load())


def connect_walker(native: Any) -> Any:
    """Give a library the functions of this Python; return its function that makes a `Table` of a `TableCode`."""
    names = ctypes.PYFUNCTYPE(ctypes.c_char_p)(("mh_python_names", native))().decode().split()
    addresses: list[Any] = [
        *(ctypes.cast(ctypes.pythonapi[name], ctypes.c_void_p) for name in names),
        *map(id, _OBJECTS),
    ]
    native.mh_use_python((ctypes.c_void_p * len(addresses))(*addresses))
    return ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.py_object)(("mh_make_walker", native))


def _define(operation: int, least: int, most: int = 0) -> Callable[..., WalkerRow]:
    """Return the function that makes rows of an operation. The walker relies on the number of operands."""
    head, counts = operation << 2 | OPERATION, range(least, (most or least) + 1)

    def make_row(*operands: Any) -> WalkerRow:
        if len(operands) not in counts:
            raise TypeError(f"{Operation(operation).name} cannot have {len(operands)} operands")
        words, constants = [0], []
        for x in operands:
            if (kind := type(x)) is WalkerRow:
                words += x.words
                constants += x.constants
            elif kind is int and -_MAX_INTEGER < x < _MAX_INTEGER:
                words.append(x << 2 | INTEGER)
            else:
                words.append(id(x))
                constants.append(x)
        words[0] = len(words) << 8 | head
        return WalkerRow(words, constants)

    return make_row


def argument(number: int) -> WalkerRow:
    """Return an argument of the table."""
    return WalkerRow([range(MAX_ARGUMENTS)[number] << 2 | VARIABLE], [])


@functools.cache
def local(name: str) -> WalkerRow:
    """Return a variable that `let` assigns to. Rows that are joined in a table share those of the same name."""
    return WalkerRow([local_numbers.setdefault(name, next(_free_numbers)) << 2 | VARIABLE], [])


# -- values ------------------------------------------------------------------------------------------------------------

#: ``function(*arguments)``, with the arguments one by one or as a tuple.
call, apply = _define(Operation.CALL, 1, MAX_OPERANDS), _define(Operation.APPLY, 2)
#: ``getattr(owner, name)``, for a name that is not known in the source, and ``container[key]``. See also `fields`.
get, item = _define(Operation.GET, 2), _define(Operation.ITEM, 2)
#: ``list(map(function, *lists))``.
each = _define(Operation.EACH, 2, 3)
#: The second operand if the first is true, else the third. Only that one is walked.
choose = _define(Operation.CHOOSE, 3)
#: Walks the operands in order, and gives the last.
do = _define(Operation.DO, 0, _MAX_INTEGER)


class _Fields:
    def __init__(self, owner: Any) -> None:
        self.owner = owner

    def __getattribute__(self, name: str) -> WalkerRow:
        return get(object.__getattribute__(self, "owner"), name)


@overload
def fields[T](owner: T) -> T: ...
@overload
def fields[T](owner: Any, kind: Callable[..., T]) -> T: ...
def fields(owner: Any, kind: object = None) -> Any:
    """Return a proxy for an object, or for a row that gives one of a ``kind``. Each of its attributes is the row
    that reads the real one, so a type checker sees the name: ``fields(tape).position``.
    """
    return _Fields(owner)


def _build_sequence(make: Callable[..., WalkerRow], *items: Any) -> WalkerRow:
    if len(items) <= MAX_OPERANDS:
        return make(*items)
    middle = len(items) // 2
    return call(operator.add, _build_sequence(make, *items[:middle]), _build_sequence(make, *items[middle:]))


#: A new list or tuple of the operands.
list_of = functools.partial(_build_sequence, _define(Operation.LIST, 0, MAX_OPERANDS))
tuple_of = functools.partial(_build_sequence, _define(Operation.TUPLE, 0, MAX_OPERANDS))


def dict_of(items: Mapping[Any, Any]) -> WalkerRow:
    """Return a new dict, whose values may be rows."""
    fixed = {key: x for key, x in items.items() if type(x) is not WalkerRow}
    pairs = [tuple_of(key, x) for key, x in items.items() if key not in fixed]
    return call(operator.ior, call(fixed.copy), tuple_of(*pairs)) if pairs else call(fixed.copy)


def record_of(kind: Any, **values: Any) -> WalkerRow:
    """Return a new instance of a named tuple."""
    return call(tuple.__new__, kind, tuple_of(*kind(**values)))


def when(condition: Any, *rows: Any) -> WalkerRow:
    """Walk the rows if the condition is true; otherwise give None."""
    return choose(condition, rows[0] if len(rows) == 1 else do(*rows), None)


# -- guards ------------------------------------------------------------------------------------------------------------

#: These stop at the first operand that decides.
all_of, any_of = _define(Operation.ALL, 0, _MAX_INTEGER), _define(Operation.ANY, 0, _MAX_INTEGER)
not_, is_, equal = _define(Operation.NOT, 1), _define(Operation.IS, 2), _define(Operation.EQUAL, 2)
#: Whether two values are equal and have the same types throughout; ``0``, ``0.0``, ``-0.0`` and False differ.
same = _define(Operation.SAME, 2)
#: Whether the first operand has the second.
contains = _define(Operation.CONTAINS, 2)
#: ``yields(function, items, expected)``: whether the result for each item of a list is at its index in the other.
yields = _define(Operation.YIELDS, 3)
#: Whether the bytes at two addresses are equal, given their number; the same for the blocks of a `memory` table.
same_bytes, same_blocks = _define(Operation.SAME_BYTES, 3), _define(Operation.SAME_BLOCKS, 1)
_fits, _holds = _define(Operation.FITS, 2, _MAX_INTEGER), _define(Operation.HOLDS, 1, _MAX_INTEGER)


def none_of(*conditions: Any) -> WalkerRow:
    """Return whether all conditions are false."""
    return not_(any_of(*conditions))


def fits(container: Any, values: Any, slots: Mapping[Any, int | None]) -> WalkerRow:
    """Return whether a sequence or a dict has just the keys of ``slots``, and under each what the list ``values`` has:
    for a slot n that very object, for ~n the `same`, and for None anything.
    """
    return _fits(container, values, *[x for pair in slots.items() for x in pair])


def holds(mapping: Any, content: Mapping[Any, Any]) -> WalkerRow:
    """Return whether a dict has the very keys and values that ``content`` has now, in their order."""
    objects = [x for pair in list(content.items()) for x in pair]
    return _holds(mapping, WalkerRow(list(map(id, objects)), objects))


def hold_attributes(owners: Iterable[type | ModuleType]) -> WalkerRow:
    """Return whether classes and modules have the very attributes that they have now, but for inherited ones."""
    tables = [gc.get_referents(vars(x))[0] if isinstance(x, type) else vars(x) for x in owners]  # behind the proxy
    return unless_written(tables, *(holds(x, x) for x in tables))


def unless_written(tables: Any, *guards: Any) -> WalkerRow:
    """Return guards on the items of a fixed number of dicts in a list. Once true, they are walked only after a write.

    Not every Python counts the writes to the attributes of an instance.
    """
    known: list[int | None] = [None]
    versions = local("versions")
    walk_guards = all_of(let(versions, each(dict_version, tables)), *guards, put(known, slice(None), versions))
    return any_of(yields(dict_version, tables, known), walk_guards)


# -- effects, which count as true --------------------------------------------------------------------------------------

#: ``container[key] = value``.
put = _define(Operation.PUT, 3)
#: ``copy(target, source, size_B)`` by address; the same for the blocks of a `memory` table.
copy, copy_blocks = _define(Operation.COPY, 3), _define(Operation.COPY_BLOCKS, 1)
#: ``run(words, threads, generator)`` runs kernels without the GIL. It is false if an index was out of range.
run = _define(Operation.RUN, 3)
#: ``update(rule, count, threads, roots, entries, addresses, options)`` runs an optimizer's kernel, ``mh_update``.
update = _define(Operation.UPDATE, 7)
_let, _set, _add = _define(Operation.LET, 2), _define(Operation.SET, 2), _define(Operation.ADD, 2)


def set_(field: Any, value: Any) -> WalkerRow:
    """Assign to the attribute that a row from `fields` or `get` reads."""
    return _set(_find_owner_and_name(field), value)


def add(field: Any, value: Any) -> WalkerRow:
    """Do the same with ``+=``."""
    return _add(_find_owner_and_name(field), value)


def _find_owner_and_name(field: Any) -> WalkerRow:
    if type(field) is not WalkerRow or field.words[0] & 255 != Operation.GET << 2 | OPERATION:
        raise TypeError("only an attribute can be assigned to")
    return WalkerRow(field.words[1:], field.constants)


def count_time(row: WalkerRow) -> WalkerRow:
    """Walk a row that runs kernels, and add its time to the `kernels.kernel_clock`. The result counts as true."""
    began_s, now_s = local("began_s"), call(perf_counter)
    return do(let(began_s, now_s), row, add(fields(kernels.kernel_clock).total_s, call(operator.sub, now_s, began_s)))


def let(target: WalkerRow, value: Any) -> WalkerRow:
    """Assign to a `local`."""
    if target.words[0] & 3 != VARIABLE or target.words[0] >> 2 < MAX_ARGUMENTS:
        raise TypeError("only a local can be assigned to")
    return _let(target, value)
