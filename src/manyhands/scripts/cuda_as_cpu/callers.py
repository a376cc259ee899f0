"""Intercepts a script's requests, tells them from those of libraries, and counts what has been translated.

A script is told that there is a GPU, since it may insist on one. Torch and installed libraries are told the truth, so
that they take their own ways for the CPU.
"""

import contextlib
import ctypes
import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import FrameType, FunctionType, SimpleNamespace
from typing import Any

from torch.compiler import is_compiling

from manyhands._internal.call_stack import CodeOwner, find_owner, get_module_name
from manyhands._internal.cuda_requests import counts
from manyhands._internal.torch_compat.devices import keep_builtin, list_traced_code, mark_constant
from manyhands._internal.torch_compat.modes import are_subclasses_enabled
from manyhands._internal.torch_patches import Patch

#: As the main module, these start the script and are not it.
_LAUNCHERS = frozenset({"accelerate", "lightning", "lightning_fabric"})
#: For a patched function, what the script gets when it takes that from its module.
_for_script: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
_by_name = SimpleNamespace()


def count(label: str) -> None:
    """Note a translation for the report."""
    if not is_compiling():
        counts[label] += 1


def _find_calling_frame() -> FrameType:
    frame = sys._getframe(1)
    while frame.f_globals.get("__package__") == __package__ and frame.f_back is not None:
        frame = frame.f_back
    return frame


def find_caller() -> CodeOwner:
    """Return whose code has called this package. A library whose module or command was started is the user's."""
    frame = _find_calling_frame()
    module, path = get_module_name(frame), frame.f_code.co_filename
    if traced := list_traced_code(frame):
        module, path = next((x for x in traced if not x[0].startswith(f"{__package__}.")), traced[-1])
    owner = find_owner(module, path)
    if owner is CodeOwner.LIBRARY and module.partition(".")[0] in _list_main_packages():
        return CodeOwner.USER
    return owner


@mark_constant
def is_script() -> bool:
    """Return whether that is the user's code. This also works in code that is being compiled."""
    return find_caller() is CodeOwner.USER


def _list_main_packages() -> set[str]:
    scope = vars(sys.modules["__main__"])
    names = "__main__", scope.get("__package__"), getattr(scope.get("main"), "__module__", "")
    return {str(name).partition(".")[0] for name in names} - _LAUNCHERS


def answer(label: str, compute: Callable[[], Any] = lambda: None, *, to_others: Any = None) -> Patch:
    """Return a patch that ignores its arguments. Compiled code keeps the answer that it got first.

    ``to_others(original, …)`` answers all but the script, unless they call a function that the script has handed them.
    """
    compute_once: Callable[[], Any] = mark_constant(lambda: compute())

    def respond_to_script(*args: Any, **kwargs: Any) -> Any:
        count(label)
        return compute_once()

    def respond(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if is_script():
            return respond_to_script()
        return compute_once() if to_others is None else to_others(original, *args, **kwargs)

    def patch(original: Callable[..., Any]) -> Callable[..., Any]:
        wrapper: Callable[..., Any] = handle(respond)(original)
        if to_others is not None:
            own = handle(respond_to_script)(original)
            name = f"{original.__module__}.{original.__name__}".replace(".", "_")
            own.__module__, own.__qualname__ = __name__, f"_by_name.{name}"  # where pickle finds it
            _for_script[wrapper] = vars(_by_name).setdefault(name, own)
        return wrapper

    return patch


def tell(answer_to_script: Callable[[], Any], to_others: Any) -> Patch:
    """Return a patch for a question about what there is. Others hear of no GPU even if there is one."""
    return answer("queries", answer_to_script, to_others=lambda *args, **kwargs: to_others)


def handle(function: Callable[..., Any]) -> Patch:
    """Return a patch that passes each call to ``function(original, …)``."""

    def patch(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return function(original, *args, **kwargs)

        return wrapper

    return patch


def convert(label: str, **converters: Callable[[Any], Any]) -> Patch:
    """Return a patch that converts these arguments of a Python function, or their defaults."""

    def patch(original: Callable[..., Any]) -> Callable[..., Any]:
        parameters = [
            (name, place if x.kind is x.POSITIONAL_OR_KEYWORD else sys.maxsize, x.default is not x.empty, x.default)
            for place, (name, x) in enumerate(inspect.signature(original).parameters.items())
            if name in converters
        ]

        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            given = list(args)
            for name, place, has_default, default in parameters:
                if place < len(args) or name in kwargs or has_default:
                    old = args[place] if place < len(args) else kwargs.get(name, default)
                    if (new := converters[name](old)) != old:
                        count(label)
                        given.__setitem__(place, new) if place < len(args) else kwargs.update({name: new})
            return original(*given, **kwargs)

        return wrapper

    return patch


def replace_builtin(patch: Patch) -> Patch:
    """Return that patch for one of torch's builtins, which TorchScript and ``__torch_function__`` know by identity.

    A library's class, such as TensorDict, looks for what has the function's name now. Torch would hand it the original,
    which it knows only if it was imported before the patch.
    """

    def apply(original: Callable[..., Any]) -> Callable[..., Any]:
        inner = patch(original)

        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            if args and not is_compiling() and _has_own_functions(kind := type(args[0])) and are_subclasses_enabled():
                result = args[0].__torch_function__(wrapper, (kind,), args, kwargs)
                if result is not NotImplemented:
                    return result
            return inner(*args, **kwargs)

        return keep_builtin(wrapper, original)

    return apply


def _has_own_functions(kind: type) -> bool:
    return hasattr(kind, "__torch_function__") and kind.__module__.partition(".")[0] not in ("torch", "manyhands")


def keep_inner(patch: Patch) -> Patch:
    """Return that patch for a decorated function, which torch's compiler recognizes by its ``__wrapped__``."""

    def apply(original: Any) -> Any:
        wrapper = patch(original)
        wrapper.__wrapped__ = getattr(original, "__wrapped__", original)
        return wrapper

    return apply


def find_for_compiler(original: Callable[..., Any], /, *args: Any) -> Any:
    """Look up a function that torch's compiler has a rule for. The rule is not for these wrappers, which it traces."""
    found = original(*args)
    while getattr(found, "__globals__", None) is globals():
        found = found.__wrapped__
    return found


# -- classes -----------------------------------------------------------------------------------------------------------
# Intercepts the calls of a class and the attributes of a module, while both stay the objects that they are.
#
# A replacement of `torch.device` would break pickle, TorchScript and each ``type(x) is torch.device``. So the object
# gets another class instead, which derives from its present one and adds no field.


@dataclass(frozen=True)
class ClassSwap:
    """A row's patch that passes a special method's calls to ``handle(original, …)``, for that object alone."""

    method: str
    handle: Callable[..., Any]

    @contextlib.contextmanager
    def apply(self, target: Any) -> Iterator[None]:
        """Swap the class of ``target`` inside the context."""
        before = type(target)
        inherited = getattr(before, self.method)

        def method(own: Any, /, *args: Any, **kwargs: Any) -> Any:
            original = inherited.__get__(own, before)
            return self.handle(original, *args, **kwargs) if own is target else original(*args, **kwargs)

        # A class of classes would otherwise hide these attributes of the target with its own.
        kept = {name: vars(type)[name] for name in ("__module__", "__doc__") if isinstance(target, type)}
        after = type(before.__name__, (before,), {self.method: method} | kept)
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(after))  # the reference that an object has to its class
        # Python rejects an assignment to ``__class__`` of a class. It is the last field of each object's header.
        field = ctypes.c_void_p.from_address(id(target) + object.__basicsize__ - ctypes.sizeof(ctypes.c_void_p))
        field.value = id(after)
        try:
            yield
        finally:
            field.value = id(before)


def handle_creation(function: Callable[..., Any]) -> ClassSwap:
    """Return a patch that passes each call of a class to ``function(original, …)``."""
    return ClassSwap("__call__", function)


def _is_named(name: str) -> bool:
    """Return whether the calling code names an attribute. The compiler's guards read it under any frame, or by eval."""
    frame = _find_calling_frame()
    return "__name__" in frame.f_globals and name in (*frame.f_code.co_names, *frame.f_code.co_consts)


def answer_attributes(**answers: Callable[[], Any]) -> ClassSwap:
    """Return a patch of a module that computes these attributes for the script. All others get the module's own.

    A function of that module which the script takes answers as to the script, whoever calls it.
    """

    def get_attribute(original: Callable[[str], Any], name: str) -> Any:
        if name in answers and is_script():
            count("queries")
            return answers[name]()
        value = original(name)
        is_taken = type(value) is FunctionType and value in _for_script and _is_named(name) and is_script()
        return _for_script[value] if is_taken else value

    return ClassSwap("__getattribute__", get_attribute)
