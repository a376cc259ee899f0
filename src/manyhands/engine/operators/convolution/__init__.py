"""Convolution with a choice of algorithms (section IV of the survey). The drop-in module is `module.Conv2d`.

`algorithms` is the registry: a new algorithm is one file with an `algorithm.ConvAlgorithm`, and one line here.
"""

from manyhands._internal.registry import Registry

algorithms = Registry(
    "algorithm of convolution",
    {
        "direct": "manyhands.engine.operators.convolution.direct:Direct",
        "im2col": "manyhands.engine.operators.convolution.im2col:Im2col",
        "tiled": "manyhands.engine.operators.convolution.tiled:Tiled",
        "implicit_gemm": "manyhands.engine.operators.convolution.implicit_gemm:ImplicitGemm",
        "depthwise": "manyhands.engine.operators.convolution.depthwise:Depthwise",
        "fft": "manyhands.engine.operators.convolution.fft:Fft",
        "winograd2": "manyhands.engine.operators.convolution.winograd:Winograd2",
        "winograd4": "manyhands.engine.operators.convolution.winograd:Winograd4",
    },
)
