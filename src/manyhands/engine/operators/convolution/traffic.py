"""A lower bound on a convolution's memory traffic with a cache of M numbers, and helpers to estimate actual traffic.

    moved ≥ max(|x| + |w| + |y|,  9·G / (4·M) − M,  2·G / √(q·M) − 2·M)

G is the number of products, and q = ⌈R / σ⌉·⌈S / σ⌉ the most taps through which one input is used. A product of
matrices has q = 1, so a convolution may move √q times less.

Demmel and Dinh 2018, arXiv 1802.06905, give the bound up to constant factors; Chen et al. 2022, arXiv 2204.08279, add
constants. The formula was not compared with the theorems in either text, so here is its derivation. While T numbers
move, at most M + T are at hand: a inputs, b weights and c outputs.

- Any two of its operands determine a product, so there are at most ((M + T) / 3)². T = M gives the second term.
- The taps fall into q classes, each a product of matrices with weights of its own. By Loomis and Whitney's inequality
  there are at most √(q·a·b·c) products. T = 2·M gives the third term.

It holds for every order of the definition's products. Winograd's algorithm and the FFT form others; only the first
term binds them.

An algorithm's own estimate is a model of its loops: the reads and writes that miss a cache which drops the least
recently used number. It ignores cache lines and sets, and assumes that a cache holds the innermost block (32 kB).
"""

import math

from manyhands.engine.operators.convolution.problem import ConvAxis, ConvProblem, ceil_div


def compute_traffic_bound(problem: ConvProblem, cache: int) -> float:
    """Return a lower bound on the floats that a convolution moves between memory and a cache of ``cache`` floats.

    The formula is in the module docstring. Products with padding, and elements that are never used, are ignored.
    """
    rows, columns = _list_input_tap_pairs(problem.y), _list_input_tap_pairs(problem.x)
    filters = problem.groups * problem.inputs * problem.outputs
    weights = filters * len({tap for _, tap in rows}) * len({tap for _, tap in columns})
    products = problem.batch * filters * len(rows) * len(columns)
    classes = math.prod(ceil_div(a.kernel, a.stride) if a.dilation == 1 else a.kernel for a in (problem.y, problem.x))
    return max(
        count_used_inputs(problem) + weights + problem.output_size,
        9 * products / (4 * cache) - cache,
        2 * products / math.sqrt(classes * cache) - 2 * cache,
    )


def count_used_inputs(problem: ConvProblem) -> int:
    """Count the input elements that some output depends on; a stride may skip others."""
    height, width = (len({place for place, _ in _list_input_tap_pairs(axis)}) for axis in (problem.y, problem.x))
    return problem.batch * problem.groups * problem.inputs * height * width


def count_cache_misses(cache: int, size: float, *loops: tuple[float, float]) -> float:
    """Count the cache misses of an array that nested loops use repeatedly.

    Each loop, the outermost first, is a pair: its rounds, and how many numbers one round touches. The array stays in
    the cache from the first loop whose round fits.
    """
    for rounds, touched in loops:
        if touched <= cache:
            break
        size *= rounds
    return size


def count_gemm_rereads(cache: int, rows: int, columns: int, depth: int) -> float:
    """Estimate the floats that a matrix product reloads from memory because its operands do not fit in the cache.

    BLAS hides its blocking, so three square blocks are assumed.
    """
    side = max(1, math.isqrt(cache // 3))
    if min(rows * depth, columns * depth, rows * columns) <= side * side:
        return 0
    return depth * (rows * (ceil_div(columns, side) - 1) + columns * (ceil_div(rows, side) - 1))


def _list_input_tap_pairs(axis: ConvAxis) -> list[tuple[int, int]]:
    """Return the (input position, kernel position) of every multiplication along one axis, excluding padding."""
    starts = range(-axis.padding, axis.output * axis.stride - axis.padding, axis.stride)
    pairs = ((start + tap * axis.dilation, tap) for start in starts for tap in range(axis.kernel))
    return [(place, tap) for place, tap in pairs if 0 <= place < axis.input]
