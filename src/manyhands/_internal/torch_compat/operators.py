"""Operators as a dispatch mode sees them, for recordings, partitions and predictions."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from manyhands._internal.torch_compat.tensors import find_dispatch_key
from manyhands._internal.torch_lookup import (
    ANALYSIS,
    AnyContext,
    find,
    find_name,
    needs,
    require,
)

#: Names of operators, as `operator_name` returns them.
TO_COPY = find_name("ops.aten._to_copy", ANALYSIS)
UNSAFE_VIEW = find_name("ops.aten._unsafe_view", ANALYSIS)
CPU_FLASH_ATTENTION = find_name("ops.aten._scaled_dot_product_flash_attention_for_cpu", ANALYSIS)
MATH_ATTENTION = find_name("ops.aten._scaled_dot_product_attention_math", ANALYSIS)
#: How the names of families of operators begin.
FOREACH_PREFIX = "_foreach_"
NATIVE_BATCH_NORM_PREFIX = "_native_batch_norm"


def find_upsampling_operator(mode: str, ndim: int) -> Any:
    """Return the operator behind a ``mode`` of `torch.nn.functional.interpolate` for ``ndim`` spatial dims."""
    name = "_upsample_nearest_exact" if mode == "nearest-exact" else f"upsample_{mode}"
    return require(torch.ops.aten, f"{name}{ndim}d").default


@needs("ops.aten.add.Tensor._overloadpacket")
def operator_packet(overload: Any) -> Any:
    """Return the operator to which an overload belongs: ``aten.add`` for ``aten.add.Tensor``."""
    return overload._overloadpacket


@needs("ops.aten.add.Tensor._overloadpacket")
def operator_name(overload: Any) -> str:
    """Return the name of the operator to which an overload belongs: ``add`` for ``aten.add.Tensor``."""
    name: str = overload._overloadpacket.__name__
    return name


@needs("ops.aten.add.Tensor._schema")
def operator_namespace(overload: Any) -> str:
    """Return the namespace of an operator overload: ``aten`` for torch's own operators."""
    return str(overload._schema.name.partition("::")[0])


@needs("ops.aten.add.Tensor._schema")
def written_arguments(overload: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    """Return the arguments of an operator call that the operator's schema declares as mutated."""
    return [args[place] if place < len(args) else kwargs.get(name) for place, name in _list_written(overload)]


@needs("ops.aten.add.Tensor._schema")
@functools.cache
def _list_written(overload: Any) -> list[tuple[int, str]]:
    arguments = enumerate(overload._schema.arguments)
    return [(place, x.name) for place, x in arguments if x.alias_info is not None and x.alias_info.is_write]


@needs("ops.aten.add.Tensor._schema")
@functools.cache
def argument_defaults(overload: Any) -> Mapping[str, Any]:
    """Return the names of an operator's arguments, in order, with their defaults; None where there is no default."""
    return {argument.name: argument.default_value for argument in overload._schema.arguments}


@needs("_C._dispatch_has_kernel_for_dispatch_key")
@functools.cache
def is_composite(overload: Any) -> bool:
    """Return whether torch computes an operator on the CPU by calling others, above autograd."""
    has_kernel = functools.partial(torch._C._dispatch_has_kernel_for_dispatch_key, overload.name())
    return has_kernel("CompositeImplicitAutograd") and not has_kernel("CPU")


@needs("ops.aten.add.Tensor._op_dk", "_C.DispatchKey.CompositeImplicitAutograd")
def call_composite(overload: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run the C++ implementation of an operator that `is_composite`, so that a dispatch mode sees its parts."""
    return overload._op_dk(torch._C.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)


# A dispatch key above autograd that no tensor has, and the libraries that keep its kernels registered.
_OVERRIDES = "TESTING_ONLY_GenericMode"
_override_libraries: list[Any] = []


def override_operator(name: str, kernel: Callable[..., Any]) -> AnyContext:
    """Return a context in which this thread's calls of an ATen operator go to ``kernel``, also those from C++."""
    if (key := find_dispatch_key(_OVERRIDES)) is not None:
        if not _override_libraries:
            _override_libraries.extend(torch.library.Library(space, "IMPL") for space in ("_", "aten"))  # type: ignore[no-untyped-call]
            _override_libraries[0].fallback(torch.library.fallthrough_kernel, _OVERRIDES)
        _override_libraries[1].impl(name, kernel, _OVERRIDES)
    return functools.partial(find("_C._IncludeDispatchKeyGuard"), key)


@needs("ops.aten.add.Tensor._schema")
def returns_views(overload: Any) -> bool:
    """Return whether every result of an operator shares memory with an operand, and is not written."""
    returns = overload._schema.returns
    return bool(returns) and all(r.alias_info is not None and not r.alias_info.is_write for r in returns)


@needs("library.Library._destroy")
def destroy_library(library: Any) -> None:
    """Remove the kernels that a `torch.library.Library` has registered."""
    library._destroy()
