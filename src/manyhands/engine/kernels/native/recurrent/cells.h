// The pointwise work of one sample in one step, forward and backward. The formulas are in recurrence/stack.py.
//
// A row has blocks of P floats, the hidden size rounded up to whole vectors:
//
//           sums, and their gradients         kept for backward, beside the output
//   LSTM    i, f, g, o                        i, f, g, o, the cell before the step
//   GRU     n of x, r, z, n of h              n, r, z, n of h
//   plain   the one sum                       nothing
//
// In this order a GRU's product with x fills the first three blocks and that with h the last three. Each function works
// on n floats of every block. Loops are short on purpose: the processor then overlaps the exponentials of many rounds.
#pragma once
#include "recurrent/product.h"

namespace recurrent {

enum Mode : Index { LSTM, GRU, TANH, RELU };

// As `exponential_parts` of simd/simd.h in half the instructions, which is 2 % of a training step. It gives up the last
// digits for large |x|, where a gate is saturated. The polynomial is a least-squares fit at Chebyshev's nodes.
INLINE Exponential gate_exponential(v x) {
#if defined(__AVX2__) && W == 8
    x = _mm256_max_ps(all(-87), _mm256_min_ps(all(87), x));  // in this order, NaN passes
#else
    x = x > all(87) ? all(87) : x < all(-87) ? all(-87) : x;
#endif
    const v rounder = all(0x1.8p23f + 127);  // adding it leaves the biased exponent in the low bits
    const v rounded = x * all(1.44269504f) + rounder, r = x - (rounded - rounder) * all(0.693147181f), square = r * r;
    const v high = all(4.16663529e-02f) + r * all(8.36676082e-03f) + square * all(1.39411109e-03f);
    const v series = all(5.00000005e-01f) + r * all(1.66665411e-01f) + square * high;
    typedef VECTOR(uint32_t, W) bits;
    return {r + square * series, (v)((bits)rounded << 23)};
}
INLINE v logistic(v x) {
    const Exponential e = gate_exponential(-x);
    // A closed gate is exactly zero. The products of e⁻⁸⁷ would be denormal, and ten times as slow.
    return (x < all(-87) ? all(0) : all(1)) / (e.rest * e.power + (e.power + all(1)));
}
INLINE v hyperbolic(v x) {  // by e^2x − 1, which keeps the digits of small x
    const Exponential e = gate_exponential(x + x);
    const v less_one = e.rest * e.power + (e.power - all(1));
    return less_one / (less_one + all(2));
}
KERNEL void logistic(Index n, const float *from, float *to) {
    for (Index j = 0; j < n; j += W) store(to + j, logistic(load(from + j)));
}
KERNEL void hyperbolic(Index n, const float *from, float *to) {
    for (Index j = 0; j < n; j += W) store(to + j, hyperbolic(load(from + j)));
}

// Advances h and c. `kept` may be null; `sums` is used up.
static void cell_forward(Mode mode, Index n, Index P, float *sums, float *kept, float *h, float *c) {
    float *gates = kept ? kept : sums;
    if (mode == LSTM) {
        for (Index block : {0, 1, 3}) logistic(n, sums + block * P, gates + block * P);
        hyperbolic(n, sums + 2 * P, gates + 2 * P);
        for (Index j = 0; j < n; j += W) {
            if (kept) store(kept + 4 * P + j, load(c + j));
            store(c + j, load(gates + P + j) * load(c + j) + load(gates + j) * load(gates + 2 * P + j));
        }
        hyperbolic(n, c, h);
        for (Index j = 0; j < n; j += W) store(h + j, load(h + j) * load(gates + 3 * P + j));
    } else if (mode == GRU) {
        for (Index block : {1, 2}) logistic(n, sums + block * P, gates + block * P);
        for (Index j = 0; j < n; j += W) {
            const v of_h = load(sums + 3 * P + j);
            store(gates + 3 * P + j, of_h), store(sums + j, load(sums + j) + load(gates + P + j) * of_h);
        }
        hyperbolic(n, sums, gates);
        for (Index j = 0; j < n; j += W)
            store(h + j, load(gates + j) + load(gates + 2 * P + j) * (load(h + j) - load(gates + j)));
    } else if (mode == TANH) {
        hyperbolic(n, sums, h);
    } else {
        for (Index j = 0; j < n; j += W) store(h + j, relu(load(sums + j)));
    }
}

// Writes the gradients `d` of the sums. dh and dc go one step back, except for the part that passes the weights.
static void cell_backward(Mode mode, Index n, Index P, const float *kept, const float *before, const float *after,
                          float *d, float *dh, float *dc) {
    const v one = all(1), zero = all(0);
    if (mode == LSTM) {
        for (Index j = 0; j < n; j += W)
            store(d + j, load(kept + P + j) * load(kept + 4 * P + j) + load(kept + j) * load(kept + 2 * P + j));
        hyperbolic(n, d, d);
        for (Index j = 0; j < n; j += W) {
            const v i = load(kept + j), f = load(kept + P + j), g = load(kept + 2 * P + j), o = load(kept + 3 * P + j);
            const v squashed = load(d + j), output = load(dh + j) * o;
            const v cell = load(dc + j) + output * (one - squashed * squashed);
            store(d + j, cell * i * g * (one - i));
            store(d + P + j, cell * f * load(kept + 4 * P + j) * (one - f));
            store(d + 2 * P + j, cell * i * (one - g * g));
            store(d + 3 * P + j, output * squashed * (one - o));
            store(dc + j, cell * f), store(dh + j, zero);
        }
    } else if (mode == GRU) {
        for (Index j = 0; j < n; j += W) {
            const v next = load(kept + j), r = load(kept + P + j), z = load(kept + 2 * P + j), output = load(dh + j);
            const v candidate = output * (one - z) * (one - next * next);
            store(d + j, candidate);
            store(d + P + j, candidate * r * load(kept + 3 * P + j) * (one - r));
            store(d + 2 * P + j, output * (one - z) * z * (load(before + j) - next));
            store(d + 3 * P + j, candidate * r);
            store(dh + j, output * z);
        }
    } else {
        for (Index j = 0; j < n; j += W) {
            const v h = load(after + j), output = load(dh + j);
            store(d + j, mode == TANH ? output * (one - h * h) : h <= zero ? zero : output), store(dh + j, zero);
        }
    }
}

}  // namespace recurrent
