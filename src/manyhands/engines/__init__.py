"""Engines compute one worker's gradients: with plain torch, a native program, `torch.compile`, or CUDA graphs.

An engine only computes `replica.gradients`, so every strategy, compressor and transport runs on each of them unchanged.
The interface is in `engine`. A new engine is one file and one line in the registry `engines`.
"""

from manyhands._internal.registry import Registry

engines = Registry(
    "engine",
    {
        "eager": "manyhands.engines.eager:EagerEngine",
        "native": "manyhands.engines.native:NativeEngine",
        "compiled": "manyhands.engines.compiled:CompiledEngine",
        "graph": "manyhands.engines.cuda_graph:CudaGraphEngine",
    },
)
