"""Makes one worker's step faster. Start with `acceleration`, which is `mh.accelerate`.

tape/          records a training step, and replays it as a native program or as CUDA graphs
patches/       native updates, clipping and single layers, in the place of torch's
operators/     the drop-in layers of ``mh.operators``
kernels/       the C++ library and its bindings

For `mh.train`, the module `engine` defines how a worker computes its gradients: with plain torch, a native program,
`torch.compile`, or CUDA graphs. It does nothing else, so every strategy, compressor and transport runs on each of them.
A new one is one file and one line in the registry `engines`.

This package may import `communication`, `tasks` and `_internal`.
"""

from manyhands._internal.registry import Registry

engines = Registry(
    "engine",
    {
        "eager": "manyhands.engine.eager:EagerEngine",
        "native": "manyhands.engine.native:NativeEngine",
        "compiled": "manyhands.engine.compiled:CompiledEngine",
        "graph": "manyhands.engine.graph:GraphEngine",
    },
)
