"""Tensor parallelism: partitions the neurons of layers along the tensor axis (network parallelism).

Start with `cut.TensorParallelCut`; `planner` chooses the layers, and `modules` replaces them.

A plan's ``tensor`` is rules, auto, or one of `schemes` with its options. A scheme partitions a whole network at once,
instead of module by module. To add one, write a function ``(model, group, inputs, **options)`` in a file of its own and
add a line here. It partitions the model in place and returns a `modules.PartitionedModules`, or raises `BadInput`;
``inputs`` are a batch of one sample. A scheme that does more than partition layers is a class; see `partitions.cut`.
"""

import re

from manyhands._internal.grammar import ParsedCall, parse_call
from manyhands._internal.registry import Registry
from manyhands.errors import UnknownName

schemes = Registry(
    "tensor scheme",
    {
        "rotate": "manyhands.research.literature.rotate:partition_rotate",
        "redundant": "manyhands.research.literature.redundant:partition_redundant",
        "cannon": "manyhands.research.literature.cannon:partition_cannon",
        "spatial": "manyhands.research.literature.spatial:partition_spatial",
        "one_weird_trick": "manyhands.research.literature.one_weird_trick.cut:OneWeirdTrick",
    },
)


def parse_scheme(tensor: str | None) -> ParsedCall | None:
    """Return the scheme that a plan's ``tensor`` names, with its options; None where it is rules or auto."""
    text = (tensor or "auto").strip()
    if text in ("", "auto") or set("=,") & set(re.sub(r"\(.*?\)", "", text)):
        return None
    return parse_call(text, kind="tensor scheme")


def check_scheme_exists(scheme: ParsedCall | None) -> None:
    """Raise `UnknownName` for a scheme that is neither listed nor one of the user's."""
    if scheme is not None and scheme.name not in schemes and ":" not in scheme.name:
        rules = "Rules are pattern=rule, e.g. mlp.up=column, mlp.down=row; auto finds rules by itself."
        raise UnknownName(schemes.kind, scheme.name, schemes, also=rules)
