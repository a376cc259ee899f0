// A weighted sum of blocks that a list selects:  to[r][j] += Σ_e g[e] · from[offset[e] + r·row + j]
#pragma once
#include "runtime/program.h"

namespace conv2d {

constexpr int MAX_SUMS = W == 16 ? 24 : 12;  // that fit the registers beside the operands

struct Terms {
    int count;
    const int32_t *offset;
    const float *g;
};

// For R rows of N vectors. The rows of `to` must not overlap.
template <int R, int N> KERNEL void gather(Terms terms, const float *from, Int row, float *to, Int to_row) {
    // A multiply-add takes four cycles and two start in each, so fewer than eight sums would stall.
    constexpr int E = std::clamp(12 / (R * N), 1, 3);
    v sums[E][R][N] = {};
    const auto add = LAMBDA(int i, int e) {
        const float *x = from + terms.offset[e];
        const v g = all(terms.g[e]);
        UNROLL for (int r = 0; r < R; r++) UNROLL
            for (int k = 0; k < N; k++) sums[i][r][k] += g * load(x + r * row + k * W);
    };
    int e = 0;
    NO_UNROLL for (; e + E <= terms.count; e += E) UNROLL
        for (int i = 0; i < E; i++) add(i, e + i);
    if constexpr (E > 1) NO_UNROLL
        for (; e < terms.count; e++) add(0, e);
    UNROLL for (int r = 0; r < R; r++) UNROLL
        for (int k = 0; k < N; k++) {
            UNROLL for (int i = 1; i < E; i++)
                sums[0][r][k] += sums[i][r][k];
            store(to + r * to_row + k * W, load(to + r * to_row + k * W) + sums[0][r][k]);
        }
}
using Gather = void(Terms, const float *, Int, float *, Int);

constexpr int MAX_ROWS = 6, MAX_VECTORS = 12;

template <int R = MAX_ROWS, int N = MAX_VECTORS> Gather *find_gather(int rows, int vectors) {
    if constexpr (R * N <= MAX_SUMS)
        if (rows == R && vectors == N) return gather<R, N>;
    if constexpr (N > 1) return find_gather<R, N - 1>(rows, vectors);
    else if constexpr (R > 1) return find_gather<R - 1>(rows, vectors);
    else return nullptr;
}

// Divides a block of rows × vectors evenly into tiles that fit the registers, and calls f(kernel, row, column).
template <class F> INLINE void for_tiles(int rows, int vectors, F f) {
    for (int across = (vectors + MAX_VECTORS - 1) / MAX_VECTORS, k = 0; across; across--) {
        const int width = (vectors - k + across - 1) / across, most = std::min(MAX_ROWS, MAX_SUMS / width);
        for (int down = (rows + most - 1) / most, r = 0; down; down--) {
            const int height = (rows - r + down - 1) / down;
            f(find_gather(height, width), r, k * W);
            r += height;
        }
        k += width;
    }
}

}  // namespace conv2d
