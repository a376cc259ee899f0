"""Gradient compression: sparsifiers, quantizers, low-rank approximation and lossless codes.

Start with `compressor`, the base class with error feedback; `common.one_shot` exchanges the payloads of most schemes. A
new scheme is one file, one line in `compressors` and one row in the tests.
"""

from manyhands._internal.registry import Registry

_HERE = "manyhands.communication.compression"

compressors = Registry(
    "compressor",
    {
        "strom": f"{_HERE}.strom:Strom",
        "strom_adaptive": f"{_HERE}.strom_adaptive:StromAdaptive",
        "top_k": f"{_HERE}.top_k:TopK",
        "random_k": f"{_HERE}.random_k:RandomK",
        "dgc": f"{_HERE}.dgc:DeepGradientCompression",
        "one_bit": f"{_HERE}.one_bit:OneBit",
        "sign_sgd": f"{_HERE}.sign_sgd:SignSGD",
        "terngrad": f"{_HERE}.terngrad:TernGrad",
        "qsgd": f"{_HERE}.qsgd:QSGD",
        "two_bit": f"{_HERE}.two_bit:TwoBit",
        "sparse_loco": f"{_HERE}.sparse_loco:SparseLoCo",
        "int8": f"{_HERE}.int8:Int8",
        "float16": f"{_HERE}.half:Float16",
        "bfloat16": f"{_HERE}.half:BFloat16",
        "flexpoint": f"{_HERE}.flexpoint:Flexpoint",
        "powersgd": f"{_HERE}.powersgd:PowerSGD",
        "entropy": f"{_HERE}.entropy:Entropy",
        "none": f"{_HERE}.none:Uncompressed",
    },
)
