"""Engines compute one worker's gradients: with plain torch, a native program, `torch.compile`, or CUDA graphs.

An engine only computes `replica.gradients`, so every strategy, compressor and transport runs on each of them unchanged.
The interface is in `engine`. A new engine is one file and one line in the registry `engines`.
"""

from manyhands._internal.registry import Catalogue

engines = Catalogue(
    "engine",
    {
        "eager": "manyhands.engines.eager:Eager",
        "native": "manyhands.engines.native:Native",
        "compiled": "manyhands.engines.compiled:Compiled",
        "graph": "manyhands.engines.cuda_graph:Graph",
    },
)
