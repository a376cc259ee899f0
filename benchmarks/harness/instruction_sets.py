"""The variables that hold torch, oneDNN, MKL and our kernels to one instruction set, without a matrix unit."""

_NAMES = "ATEN_CPU_CAPABILITY", "ONEDNN_MAX_CPU_ISA", "MKL_ENABLE_INSTRUCTIONS", "MANYHANDS_MATRIX_UNIT"
LIMITS = {
    "avx512": dict(zip(_NAMES, ("avx512", "AVX512_CORE", "AVX512", "0"), strict=True)),
    "avx2": dict(zip(_NAMES, ("avx2", "AVX2", "AVX2", "0"), strict=True)),
}
