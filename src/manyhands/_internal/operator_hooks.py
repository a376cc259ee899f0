"""Python kernels in torch's dispatcher. Unlike a mode, they see only their own operators, on all threads."""

import functools
import threading
from collections.abc import Callable, Mapping
from typing import Any

import torch

from manyhands._internal.torch_compat.compiler import hide_from_compiler
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_compat.operators import destroy_library
from manyhands._internal.torch_compat.tensors import find_dispatch_key
from manyhands._internal.torch_lookup import require


class OperatorHooks:
    """Handlers for ATen operators on dense tensors of the CPU, at a dispatch key where torch has no kernels for those.

    Each gets a function that goes on below that key, and the arguments. The default key lies just above the kernels.
    """

    def __init__(self, handlers: Mapping[str, Callable[..., Any]], key: str = "BackendSelect") -> None:
        self._handlers, self._key_name = handlers, key
        self._key, self._cpu = find_dispatch_key(key), find_dispatch_key("CPU")
        self._library: Any = None
        self._lock = threading.RLock()

    def register(self) -> None:
        """Let the handlers take the calls of all threads, unless they do."""
        if self._library is None:
            with self._lock:
                if self._library is None:
                    self._library = library = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
                    for name, handle in self._handlers.items():
                        packet, _, overload = name.partition(".")
                        operator = getattr(require(torch.ops.aten, packet), overload or "default")
                        kernel = functools.partial(self._run, operator, handle)
                        library.impl(name, kernel, self._key_name, with_keyset=True)  # type: ignore[no-untyped-call]

    def remove(self) -> None:
        """Undo that, unless another thread exists, which may be inside a handler."""
        if self._library is not None and threading.active_count() == 1:
            library, self._library = self._library, None
            destroy_library(library)

    @hide_from_compiler
    def _run(self, operator: Any, handle: Callable[..., Any], keys: Any, /, *args: Any, **kwargs: Any) -> Any:
        keys = keys.remove(self._key)
        with without_function_modes():
            if self._key_name == "BackendSelect" and keys.highestPriorityTypeId() != self._cpu:
                return operator.redispatch(keys, *args, **kwargs)
            return handle(functools.partial(operator.redispatch, keys), *args, **kwargs)
