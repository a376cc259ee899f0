"""Convolution with a choice of algorithms (section IV of the survey). The drop-in module is `module.Conv2d`.

`algorithms` is the registry: a new algorithm is one file with an `algorithm.ConvAlgorithm`, and one line here.
"""

from manyhands._internal.registry import Registry

algorithms = Registry(
    "algorithm of convolution",
    {
        "direct": "manyhands.operators.convolution.direct:Direct",
        "im2col": "manyhands.operators.convolution.im2col:Im2col",
        "tiled": "manyhands.operators.convolution.tiled:Tiled",
        "implicit_gemm": "manyhands.operators.convolution.implicit_gemm:ImplicitGemm",
        "depthwise": "manyhands.operators.convolution.depthwise:Depthwise",
        "fft": "manyhands.operators.convolution.fft:Fft",
        "winograd2": "manyhands.operators.convolution.winograd:Winograd2",
        "winograd4": "manyhands.operators.convolution.winograd:Winograd4",
    },
)
