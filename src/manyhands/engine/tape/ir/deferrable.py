"""Lists the ATen operators that a recorded step may contain. Torch computes a step with any other.

An operator is admitted by ``tests/engine/tape/test_databases.py``, which records it on one of PyTorch's own samples
and replays it on other values. Names have no underscore at either end, so they include the in-place forms.
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch

from manyhands._internal.torch_compat.operators import operator_name, operator_namespace
from manyhands.engine.tape.ir.reasons import Cause, UnrecordableStep

#: Operators that only allocate.
ALLOCATIONS = frozenset({"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided", "empty_permuted"})
#: Operators that return views, although their schemas do not say so.
UNDECLARED_VIEWS = frozenset({"unsafe_view", "unsafe_split", "unsafe_split_with_sizes"})

#: Neither the shapes of their results nor their errors depend on values, and they draw no random numbers.
DEFERRED = frozenset({
    "abs", "acos", "acosh", "adaptive_avg_pool2d", "adaptive_avg_pool2d_backward", "adaptive_avg_pool3d",
    "adaptive_avg_pool3d_backward", "adaptive_max_pool2d", "adaptive_max_pool2d_backward", "adaptive_max_pool3d",
    "adaptive_max_pool3d_backward", "add", "addbmm", "addcdiv", "addcmul", "addmm", "addmv", "addr",
    "affine_grid_generator", "alias_copy", "all", "amax", "amin", "aminmax", "angle", "any", "arange", "argmax",
    "argmin", "asin", "asinh", "atan", "atan2", "atanh", "avg_pool2d", "avg_pool2d_backward", "avg_pool3d",
    "avg_pool3d_backward", "baddbmm", "batch_norm_backward", "batch_norm_with_update", "binary_cross_entropy_backward",
    "binary_cross_entropy_with_logits", "bitwise_and", "bitwise_left_shift", "bitwise_not", "bitwise_or",
    "bitwise_right_shift", "bitwise_xor", "block_diag", "bmm", "bucketize", "cat", "cdist_backward", "cdist_forward",
    "ceil", "celu", "channel_shuffle", "chunk_cat", "clamp", "clamp_max", "clamp_min", "clone", "col2im", "complex",
    "conj_physical", "constant_pad_nd", "convolution", "convolution_backward", "copy", "copysign", "cos", "cosh",
    "count_nonzero", "ctc_loss_backward", "cummax", "cummin", "cumprod", "cumsum", "deg2rad", "diag_embed",
    "diagonal_backward", "diagonal_copy", "diagonal_scatter", "digamma", "dist", "div", "dot", "elu", "elu_backward",
    "embedding_bag_backward", "embedding_bag_per_sample_weights_backward", "embedding_dense_backward", "eq", "erf",
    "erfc", "erfinv", "euclidean_dist", "exp", "exp2", "expand_copy", "expm1", "eye",
    "fake_quantize_per_tensor_affine_cachemask", "fft_c2c", "fft_c2r", "fft_r2c", "fill", "flip", "floor",
    "floor_divide", "fmax", "fmin", "fmod", "foreach_add", "foreach_lerp", "foreach_mul", "foreach_norm", "frac",
    "fractional_max_pool2d_backward", "fractional_max_pool3d_backward", "frexp", "full", "full_like", "gcd", "ge",
    "gelu", "gelu_backward", "geqrf", "glu", "glu_backward", "grid_sampler_2d", "grid_sampler_2d_backward",
    "grid_sampler_3d", "grid_sampler_3d_backward", "gt", "hardshrink", "hardshrink_backward", "hardsigmoid",
    "hardsigmoid_backward", "hardswish", "hardswish_backward", "hardtanh", "hardtanh_backward", "hash_tensor",
    "heaviside", "huber_loss", "huber_loss_backward", "hypot", "i0", "igamma", "igammac", "im2col", "is_all_true",
    "is_any_true", "isin", "isinf", "isnan", "isneginf", "isposinf", "kthvalue", "lcm", "ldexp", "le", "leaky_relu",
    "leaky_relu_backward", "lerp", "lgamma", "linalg_cross", "linalg_vector_norm", "linspace", "log", "log10", "log1p",
    "log2", "log_sigmoid_backward", "log_sigmoid_forward", "log_softmax", "log_softmax_backward_data", "logaddexp",
    "logaddexp2", "logcumsumexp", "logical_and", "logical_not", "logical_or", "logical_xor", "logit", "logit_backward",
    "logspace", "logsumexp", "lshift", "lt", "masked_fill", "max", "max_pool2d_with_indices",
    "max_pool2d_with_indices_backward", "max_pool3d_with_indices", "max_pool3d_with_indices_backward", "maximum",
    "mean", "median", "min", "minimum", "mish", "mish_backward", "mkldnn_rnn_layer", "mkldnn_rnn_layer_backward", "mm",
    "mode", "mse_loss", "mse_loss_backward", "mul", "multi_margin_loss_backward", "multilabel_margin_loss_backward",
    "mv", "mvlgamma", "nan_to_num", "nanmedian", "nansum", "narrow_copy", "native_batch_norm",
    "native_batch_norm_backward", "native_batch_norm_legit", "native_dropout_backward", "native_group_norm",
    "native_group_norm_backward", "native_layer_norm", "native_layer_norm_backward", "ne", "neg", "new_full",
    "new_ones", "new_zeros", "nextafter", "nll_loss2d_backward", "nll_loss_backward", "nonzero_static", "norm", "ones",
    "ones_like", "ormqr", "pdist_backward", "pdist_forward", "permute_copy", "pixel_shuffle", "pixel_unshuffle",
    "polar", "polygamma", "pow", "prelu_kernel", "prelu_kernel_backward", "prod", "rad2deg", "reciprocal",
    "reflection_pad1d", "reflection_pad1d_backward", "reflection_pad2d", "reflection_pad2d_backward",
    "reflection_pad3d", "reflection_pad3d_backward", "relu", "remainder", "renorm", "repeat", "replication_pad1d",
    "replication_pad1d_backward", "replication_pad2d", "replication_pad2d_backward", "replication_pad3d",
    "replication_pad3d_backward", "roll", "rot90", "round", "rrelu_with_noise_backward", "rshift", "rsqrt", "rsub",
    "safe_softmax", "scalar_tensor", "scaled_dot_product_flash_attention_for_cpu",
    "scaled_dot_product_flash_attention_for_cpu_backward", "segment_reduce_backward", "select_backward",
    "select_scatter", "sgn", "sigmoid", "sigmoid_backward", "sign", "signbit", "silu", "silu_backward", "sin", "sinc",
    "sinh", "slice_backward", "slice_scatter", "smooth_l1_loss", "smooth_l1_loss_backward", "soft_margin_loss",
    "soft_margin_loss_backward", "softmax", "softmax_backward_data", "softplus", "softplus_backward", "softshrink",
    "softshrink_backward", "sort", "special_airy_ai", "special_bessel_j0", "special_bessel_j1", "special_bessel_y0",
    "special_bessel_y1", "special_entr", "special_erfcx", "special_i0e", "special_i1", "special_i1e",
    "special_log_ndtr", "special_modified_bessel_i0", "special_modified_bessel_i1", "special_modified_bessel_k0",
    "special_modified_bessel_k1", "special_ndtri", "special_scaled_modified_bessel_k0",
    "special_scaled_modified_bessel_k1", "special_spherical_bessel_j0", "special_xlog1py", "special_zeta",
    "split_with_sizes_copy", "sqrt", "squeeze_copy", "stack", "standard_gamma_grad", "std", "std_mean", "sub", "sum",
    "t_copy", "tan", "tanh", "tanh_backward", "threshold", "threshold_backward", "to_copy", "topk", "trace",
    "transpose_copy", "tril", "trilinear", "triu", "trunc", "unbind_copy", "unfold_backward", "unfold_copy",
    "unsqueeze_copy", "upsample_bicubic2d", "upsample_bicubic2d_backward", "upsample_bilinear2d",
    "upsample_bilinear2d_aa", "upsample_bilinear2d_aa_backward", "upsample_bilinear2d_backward", "upsample_linear1d",
    "upsample_linear1d_backward", "upsample_nearest1d", "upsample_nearest1d_backward", "upsample_nearest2d",
    "upsample_nearest2d_backward", "upsample_nearest3d", "upsample_nearest3d_backward", "upsample_nearest_exact1d",
    "upsample_nearest_exact1d_backward", "upsample_nearest_exact2d", "upsample_nearest_exact2d_backward",
    "upsample_nearest_exact3d", "upsample_nearest_exact3d_backward", "upsample_trilinear3d",
    "upsample_trilinear3d_backward", "var", "var_mean", "vdot", "view_copy", "weight_norm_interface",
    "weight_norm_interface_backward", "where", "xlogy", "zero", "zeros", "zeros_like",
})  # fmt: skip
#: These may raise an error, draw, or return another shape, so they run when they are called. A shape in their backward
#: pass may depend on values too; torch takes over when it changes.
IMMEDIATE = frozenset({
    "bernoulli", "binary_cross_entropy", "bincount", "binomial", "cauchy", "cholesky_inverse",
    "cholesky_solve", "ctc_loss", "embedding", "embedding_bag", "embedding_bag_forward_only", "exponential",
    "fractional_max_pool2d", "fractional_max_pool3d", "gather", "geometric", "grouped_mm", "histc", "histogram",
    "histogramdd_bin_edges", "histogramdd_from_bin_cts", "index", "index_add", "index_copy", "index_fill", "index_put",
    "index_reduce", "index_select", "linalg_check_errors", "linalg_cholesky_ex", "linalg_det", "linalg_eigh",
    "linalg_householder_product", "linalg_inv_ex", "linalg_ldl_factor_ex", "linalg_ldl_solve", "linalg_lstsq",
    "linalg_lu", "linalg_lu_factor_ex", "linalg_lu_solve", "linalg_matrix_exp", "linalg_pinv", "linalg_qr",
    "linalg_slogdet", "linalg_solve_ex", "linalg_solve_triangular", "linalg_svd", "log_normal", "lu_unpack",
    "masked_scatter", "masked_scatter_backward", "masked_select", "max_unpool2d", "max_unpool3d", "multi_margin_loss",
    "multilabel_margin_loss_forward", "multinomial", "nll_loss2d_forward", "nll_loss_forward", "nonzero", "normal",
    "poisson", "put", "rand", "rand_like", "randint_like", "randn_like", "random", "repeat_interleave",
    "rrelu_with_noise", "scatter", "scatter_add", "scatter_reduce", "searchsorted", "segment_reduce", "standard_gamma",
    "take", "triangular_solve", "uniform", "unique2", "unique_consecutive", "unique_dim", "unsafe_masked_index",
    "unsafe_masked_index_put_accumulate",
})  # fmt: skip
#: These take running statistics as their fourth and fifth arguments, and write them if the sixth is true.
BATCH_NORMS = frozenset({torch.ops.aten.native_batch_norm.default, torch.ops.aten.cudnn_batch_norm.default})
GPU_ATTENTION = frozenset(f"scaled_dot_product_{kind}_attention" for kind in ("flash", "efficient", "cudnn"))
#: Further operators that torch calls only on a GPU.
GPU_ONLY = frozenset({
    *GPU_ATTENTION, *(f"{name}_backward" for name in GPU_ATTENTION), "assert_async", "cudnn_batch_norm",
    "cudnn_batch_norm_backward", "cudnn_grid_sampler", "cudnn_grid_sampler_backward", "cudnn_affine_grid_generator",
    "cudnn_affine_grid_generator_backward", "cudnn_rnn", "cudnn_rnn_backward", "fused_rms_norm",
    "fused_rms_norm_backward", "index_put_impl", "native_dropout", "randint", "randn", "thnn_fused_gru_cell",
    "thnn_fused_gru_cell_backward", "thnn_fused_lstm_cell", "thnn_fused_lstm_cell_backward_impl",
})  # fmt: skip
#: On a GPU these wait for it, or copy from the host, which a graph cannot do. So do most of `torch.linalg`.
GPU_WAITING = frozenset({
    "bincount", "cholesky_inverse", "cholesky_solve", "ctc_loss", "ctc_loss_backward", "geqrf", "grouped_mm", "histc",
    "lu_unpack", "masked_scatter_backward", "masked_select", "median", "mode", "nanmedian", "nonzero", "ormqr",
    "repeat_interleave", "segment_reduce", "triangular_solve", "unique2", "unique_consecutive", "unique_dim", "isin",
    *(name for name in IMMEDIATE if name.startswith("linalg_")),
})  # fmt: skip
#: A program computes one of these only once for the same operands.
REUSED_PRODUCTS = frozenset({"mm", "addmm", "bmm", "convolution"})
#: On integers, these raise an error for a divisor of zero.
DIVISIONS = frozenset({"div", "floor_divide", "fmod", "remainder"})


@functools.cache
def get_name(operator: Any) -> str:
    """Return the name under which an operator is listed."""
    return operator_name(operator).strip("_") if operator_namespace(operator) == "aten" else str(operator)


@functools.cache
def is_view(operator: Any) -> bool:
    """Return whether an operator only computes strides."""
    is_declared = operator.is_view or torch.Tag.inplace_view in operator.tags
    return (is_declared and operator_namespace(operator) == "aten") or get_name(operator) in UNDECLARED_VIEWS


def is_deferrable(operator: Any, args: Sequence[Any]) -> bool:
    """Return whether nothing but its results shows when an operator runs."""
    name = get_name(operator)
    if name in DIVISIONS:
        return any(isinstance(x, torch.Tensor) and x.is_floating_point() for x in args)
    return name in DEFERRED or name in ALLOCATIONS


def has_varying_shape(operator: Any, operands: Sequence[torch.Tensor]) -> bool:
    """Return whether the shape of an operator's result depends on values."""
    if get_name(operator) == "index":
        return any(x.dtype in (torch.bool, torch.uint8) for x in operands[1:])
    return torch.Tag.dynamic_output_shape in operator.tags


def require_listed(operator: Any) -> None:
    """Raise `UnrecordableStep` unless a recorded step may contain this operator."""
    name = get_name(operator)
    if name == "local_scalar_dense":
        raise UnrecordableStep("a torch function reads a value of the step into Python or C++", Cause.CALL)
    if not (name in DEFERRED or name in IMMEDIATE or name in ALLOCATIONS):
        raise UnrecordableStep(f"the operator {name} cannot be replayed", Cause.CALL)
