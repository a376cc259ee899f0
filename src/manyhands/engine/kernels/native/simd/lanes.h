// Operations across the lanes of W vectors, by which kernels treat W short rows at once.
#pragma once
#include "runtime/program.h"

INLINE Int divide_up(Int n, Int divisor) { return (n + divisor - 1) / divisor; }

// As `load` and `store` with a number of lanes, but without a branch where the processor has masks.
struct Tail {
    int lanes;
#if defined(__AVX512F__) && W == 16
    __mmask16 mask = (1u << lanes) - 1;
    v read(const float *p, float others = 0) const { return (v)_mm512_mask_loadu_ps((__m512)all(others), mask, p); }
    void write(float *p, v x) const { _mm512_mask_storeu_ps(p, mask, (__m512)x); }
    v keep(v x) const { return (v)_mm512_maskz_mov_ps(mask, (__m512)x); }
#else
    v read(const float *p, float others = 0) const { return keep_lanes(load(p, lanes), lanes, others); }
    void write(float *p, v x) const { store(p, x, lanes); }
    v keep(v x) const { return keep_lanes(x, lanes); }
#endif
};

// The even or the odd lanes of a, followed by those of b.
#if W == 16
INLINE v even_lanes(v a, v b) {
    return __builtin_shufflevector(a, b, 0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 30);
}
INLINE v odd_lanes(v a, v b) {
    return __builtin_shufflevector(a, b, 1, 3, 5, 7, 9, 11, 13, 15, 17, 19, 21, 23, 25, 27, 29, 31);
}
#else
INLINE v even_lanes(v a, v b) { return __builtin_shufflevector(a, b, 0, 2, 4, 6, 8, 10, 12, 14); }
INLINE v odd_lanes(v a, v b) { return __builtin_shufflevector(a, b, 1, 3, 5, 7, 9, 11, 13, 15); }
#endif

// Lane i of the result combines all lanes of x[i] by f, pairwise.
template <int N = W, class F> INLINE v reduce_each(const v *x, F f) {
    if constexpr (N == 1) return x[0];
    else {
        const v a = reduce_each<N / 2>(x, f), b = reduce_each<N / 2>(x + N / 2, f);
        return f(even_lanes(a, b), odd_lanes(a, b));
    }
}
INLINE v sum_each(const v *x) {
    return reduce_each(x, LAMBDA(v a, v b) { return a + b; });
}

INLINE void transpose_vectors(v (&x)[W]) {
#if W == 8
    transpose(x);
#else
    UNROLL for (int stage = 0; stage < 4; stage++) {
        v y[W];
        UNROLL for (int i = 0; i < W / 2; i++) {
            y[i] = even_lanes(x[2 * i], x[2 * i + 1]);
            y[i + W / 2] = odd_lanes(x[2 * i], x[2 * i + 1]);
        }
        UNROLL for (int i = 0; i < W; i++)
            x[i] = y[i];
    }
#endif
}

// to[j][i] = from[i][j] for up to W rows. Each row of `to` gets a whole vector, which zeros fill up.
static inline void transpose_strip(int rows, Int columns, const float *from, Int from_row, float *to, Int to_row) {
    Int j = 0;
    v x[W];
    for (; rows == W && j + W <= columns; j += W) {
        const float *source = from + j;
        UNROLL for (int i = 0; i < W; i++)
            x[i] = load(source + i * from_row);
        transpose_vectors(x);
        UNROLL for (int i = 0; i < W; i++)
            store(to + (j + i) * to_row, x[i]);
    }
    for (; j < columns; j += W) {
        const Tail tail{int(std::min<Int>(W, columns - j))};
        UNROLL for (int i = 0; i < W; i++)
            x[i] = i < rows ? tail.read(from + i * from_row + j) : v{};
        transpose_vectors(x);
        UNROLL for (int i = 0; i < W; i++)
            if (i < tail.lanes) store(to + (j + i) * to_row, x[i]);
    }
}
