"""Torch's pytrees, with which batches and outputs of any structure are taken apart."""

from collections.abc import Callable
from typing import Any

from manyhands._internal.torch_lookup import (
    find,
)

tree_flatten: Callable[..., tuple[list[Any], Any]] = find("utils._pytree.tree_flatten")
tree_leaves: Callable[..., list[Any]] = find("utils._pytree.tree_leaves")
tree_map: Callable[..., Any] = find("utils._pytree.tree_map")
tree_map_only: Callable[..., Any] = find("utils._pytree.tree_map_only")
tree_unflatten: Callable[..., Any] = find("utils._pytree.tree_unflatten")
