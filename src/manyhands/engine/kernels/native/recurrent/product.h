// The one matrix product of the recurrent layers: C = start + A·B, in whole vectors of columns.
//
// A time step has as few rows as the batch, so the tile follows their number: 4×3 vectors of sums, down to 1×8 for one
// sample. To allow that, weights lie in panels that are one vector wide. (`multiply` of matmul/product.h takes no such
// panels, and its tiles would leave a single sample waiting for its own additions.)
#pragma once
#include <algorithm>

#include "simd/simd.h"

namespace recurrent {

using Index = int64_t;

struct Left {  // A(m, k) is at data[m·row + k·depth]
    const float *data;
    Index row, depth;
    Left from(Index m, Index k) const { return {data + m * row + k * depth, row, depth}; }
};
struct Right {  // vector n of B's row k is at data[k·depth + n·vector]
    const float *data;
    Index depth, vector;
    Right from(Index k, Index n) const { return {data + k * depth + n * vector, depth, vector}; }
};
struct Result {  // `start` is C itself, one row for all (start_row = 0), or null for zero
    float *data;
    Index row;
    const float *start;
    Index start_row;
    Result from(Index m, Index n) const {
        return {data + m * row + n * W, row, start ? start + m * start_row + n * W : nullptr, start_row};
    }
};
INLINE Result added_to(float *data, Index row) { return {data, row, data, row}; }

// `count` tiles of R rows and N vectors, one below the other.
template <int R, int N> KERNEL void tiles(Index count, Index K, const Left &A, const Right &B, const Result &C) {
    const Index row = A.row, a_depth = A.depth, vector = B.vector, b_depth = B.depth;
    for (Index m = 0; m < count * R; m += R) {
        v sums[R][N] = {};
        const float *a = A.data + m * row, *b = B.data;
        UNROLL for (int r = 0; r < R; r++) UNROLL
            for (int n = 0; n < N; n += 16 / W) __builtin_prefetch(C.data + (m + r) * C.row + n * W, 1);
        _Pragma("GCC unroll 4") for (Index left = K; left; left--) {
            if constexpr (R < N) {  // the registers hold the sums, the fewer of the factors, and one of the others
                v numbers[R];
                UNROLL for (int r = 0; r < R; r++)
                    numbers[r] = all(a[r * row]);
                UNROLL for (int n = 0; n < N; n++) {
                    v weights = load(b + n * vector);
                    HOLD(weights);
                    UNROLL for (int r = 0; r < R; r++)
                        sums[r][n] += numbers[r] * weights;
                }
            } else {
                v weights[N];
                UNROLL for (int n = 0; n < N; n++) {
                    weights[n] = load(b + n * vector);
                    HOLD(weights[n]);
                }
                UNROLL for (int r = 0; r < R; r++) {
                    const v number = all(a[r * row]);
                    UNROLL for (int n = 0; n < N; n++)
                        sums[r][n] += number * weights[n];
                }
            }
            a += a_depth, b += b_depth;
        }
        const Result c = C.from(m, 0);
        if (c.start) UNROLL
            for (int r = 0; r < R; r++) UNROLL
                for (int n = 0; n < N; n++) sums[r][n] += load(c.start + r * c.start_row + n * W);
        UNROLL for (int r = 0; r < R; r++) UNROLL
            for (int n = 0; n < N; n++) store(c.data + r * c.row + n * W, sums[r][n]);
    }
}

// All columns of count·R rows, by tiles of N vectors and narrower ones for the rest.
template <int R, int N> static void strips(Index count, Index vectors, Index K, Left A, Right B, Result C) {
    Index n = 0;
    for (; n + N <= vectors; n += N) {
        if (N == 3 && vectors - n == 4) break;  // two and two are faster than three and one
        tiles<R, N>(count, K, A, B.from(0, n), C.from(0, n));
    }
    if constexpr (N > 1)
        if (n < vectors) strips<R, (N + 1) / 2>(count, vectors - n, K, A, B.from(0, n), C.from(0, n));
}

// M rows, `vectors` vectors of columns, K ≥ 1 terms in each sum.
KERNEL void product(Index M, Index vectors, Index K, Left A, Right B, Result C) {
    // Such a block of A fills half of the L2 cache. Shallower ones, for the L1 cache, were up to 5 % slower.
    constexpr Index DEPTH = 4096 / W, ROWS = 128;
    for (Index k = 0; k < K; k += DEPTH, C = added_to(C.data, C.row)) {
        const Index depth = std::min(DEPTH, K - k);
        const Right b = B.from(k, 0);
        for (Index m = 0, rows; m < M; m += rows) {
            const Left a = A.from(m, k);
            const Result c = C.from(m, 0);
            rows = std::min(ROWS, M - m);
            if (rows >= 4) rows -= rows % 4, strips<4, 3>(rows / 4, vectors, depth, a, b, c);
            else if (rows == 3) strips<3, 4>(1, vectors, depth, a, b, c);
            else if (rows == 2) strips<2, 4>(1, vectors, depth, a, b, c);
            else strips<1, 8>(1, vectors, depth, a, b, c);
        }
    }
}

}  // namespace recurrent
