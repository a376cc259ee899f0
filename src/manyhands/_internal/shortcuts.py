"""The names of the native engine's rewrites, passes and optional patches, and the one switch that turns them off.

Each is a risk to every script, so a wrong result has to be traceable to one of them, and each has to pay:
`benchmarks.engine.shortcuts` times it on the program that it was made for.
"""

import functools
import os

from manyhands.errors import BadInput

#: Names with commas between them, or ``all``. Child processes inherit it.
VARIABLE = "MANYHANDS_DISABLE"

#: ``docs/engine.md`` says what each does.
SHORTCUTS = (
    # Patches
    "compiler_import",
    "huge_pages",
    "shared_gradients",
    "updates",
    "python_updates",
    "clipping",
    "constraints",
    "default_device",
    "tensor_rows",
    "collation",
    "loader_messages",
    "image_batches",
    "functional_calls",
    "widening",
    "compile",
    # Following a step
    "shared_code",
    "openers",
    "stock_jumps",
    "stock_evaluations",
    "result_supply",
    "single_layers",
    "large_inputs",
    # Rewrites
    "pure_functions",
    "batch_features",
    "numpy_indices",
    "masks",
    "trivial_calls",
    "sparse_products",
    "spectra",
    "side_calls",
    "second_passes",
    "packed_sequences",
    # Passes
    "reuse",
    "accumulation",
    "layout",
    "winograd",
    "strided_products",
    "pooled_convolutions",
    "attention",
    "dead_rows",
    "zero_rows",
    "slice_gradients",
    "relu_dropout",
    "norm_activation",
    "cross_entropy",
    "dead_code",
    "fusion",
    "operand_memory",
)


def is_enabled(name: str) -> bool:
    """Return whether a shortcut may be used."""
    assert name in SHORTCUTS, name
    return name not in read_disabled()


def read_disabled() -> frozenset[str]:
    """Return the shortcuts that are turned off. Raises `BadInput` for an unknown name."""
    return _parse(os.environ.get(VARIABLE, ""))


@functools.cache
def _parse(text: str) -> frozenset[str]:
    names = frozenset(text.replace(",", " ").split())
    if unknown := sorted(names - {"all", *SHORTCUTS}):
        raise BadInput(
            f"There is no shortcut {unknown[0]}. --disable and {VARIABLE} take all, or some of {', '.join(SHORTCUTS)}."
        )
    return frozenset(SHORTCUTS) if "all" in names else names
