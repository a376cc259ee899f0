// A vector that stays in registers while a tile of a product is summed.
//
// NEON has 32 registers of four floats. A tile of 6 rows and 2 vectors keeps its sums in 24 of them and a row of B in
// 4, and multiplies by single lanes of the other 4, so nothing is broadcast. The halves are named because GCC keeps a
// vector that is wider than a register in memory.
#pragma once
#include "simd/simd.h"

#if defined(__ARM_NEON) && W == 8
using Held = Halves;
INLINE Held hold(v x) { return split(x); }
INLINE Held load_held(const float *p) { return {vld1q_f32(p), vld1q_f32(p + 4)}; }
INLINE v release(Held x) { return join(x.low, x.high); }
INLINE void add_product(Held &sum, float x, Held y) {
    sum = {vfmaq_n_f32(sum.low, y.low, x), vfmaq_n_f32(sum.high, y.high, x)};
}
INLINE void add_product(Held &sum, Held x, Held y) {
    sum = {vfmaq_f32(sum.low, y.low, x.low), vfmaq_f32(sum.high, y.high, x.high)};
}
INLINE void add_product(Held &sum, const float *x, Held y) {
    sum = {vfmaq_f32(sum.low, y.low, vld1q_f32(x)), vfmaq_f32(sum.high, y.high, vld1q_f32(x + 4))};
}
#else
using Held = v;
INLINE Held hold(v x) {
    HOLD(x);
    return x;
}
INLINE Held load_held(const float *p) { return hold(load(p)); }
INLINE v release(Held x) { return x; }
INLINE void add_product(Held &sum, float x, Held y) { sum += all(x) * y; }
INLINE void add_product(Held &sum, Held x, Held y) { sum += x * y; }
INLINE void add_product(Held &sum, const float *x, Held y) { sum += load(x) * y; }
#endif
