"""The private names of torch that manyhands uses. No module outside this package uses any, and each has a test.

Importing it loads nothing that ``import torch`` does not, in particular not torch's compiler. It succeeds whichever
names torch lacks, because each goes through `torch_lookup`: an object by `find`, a name by `find_name`, what a
function's body uses by `needs`, and what exists only later by `require`.
"""

# All names are looked up at once, so that a feature knows before it starts whether torch has what it needs.
from manyhands._internal.torch_compat import (
    autograd,
    compiler,
    contexts,
    cuda,
    devices,
    distributed,
    kernels,
    loaders,
    modes,
    modules,
    operators,
    optimizers,
    placeholders,
    tensors,
    trees,
)

__all__ = [
    "autograd",
    "compiler",
    "contexts",
    "cuda",
    "devices",
    "distributed",
    "kernels",
    "loaders",
    "modes",
    "modules",
    "operators",
    "optimizers",
    "placeholders",
    "tensors",
    "trees",
]
