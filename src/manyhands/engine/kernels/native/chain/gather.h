// The kernel of a convolution's backward pass: a weighted sum of rows that an index list selects.
//
//   to[r][0 … N·W) += Σ_e g[e] · from[offset[e] + r·row …)
#pragma once
#include "simd/simd.h"

constexpr int MAX_ACCUMULATORS = 12;  // accumulators that fit into sixteen registers beside the operands

template <int R, int N>
KERNEL void gather(int n, const int32_t *offset, const float *g, const float *from, size_t row, float *to,
                   size_t to_row) {
    // A multiply-add takes four cycles and two start in each, so fewer than eight accumulators would stall.
    constexpr int E = MAX_ACCUMULATORS / (R * N) > 3 ? 3 : MAX_ACCUMULATORS / (R * N);
    v acc[E][R][N] = {};
    UNROLL for (int r = 0; r < R; r++) UNROLL
        for (int k = 0; k < N; k++) acc[0][r][k] = load(to + r * to_row + k * W);
    int e = 0;
    NO_UNROLL for (; e + E <= n; e += E) UNROLL
        for (int i = 0; i < E; i++) {
            const float *x = from + offset[e + i];
            const v a = all(g[e + i]);
            UNROLL for (int r = 0; r < R; r++) UNROLL
                for (int k = 0; k < N; k++) acc[i][r][k] += a * load(x + r * row + k * W);
        }
    if constexpr (E > 1) {
        NO_UNROLL for (; e < n; e++) {
            const float *x = from + offset[e];
            const v a = all(g[e]);
            UNROLL for (int r = 0; r < R; r++) UNROLL
                for (int k = 0; k < N; k++) acc[0][r][k] += a * load(x + r * row + k * W);
        }
        UNROLL for (int i = 1; i < E; i++) UNROLL
            for (int r = 0; r < R; r++) UNROLL
                for (int k = 0; k < N; k++) acc[0][r][k] += acc[i][r][k];
    }
    UNROLL for (int r = 0; r < R; r++) UNROLL
        for (int k = 0; k < N; k++) store(to + r * to_row + k * W, acc[0][r][k]);
}

typedef void Gather(int, const int32_t *, const float *, const float *, size_t, float *, size_t);

// Splits a block of `rows` × `vectors` as evenly as possible into tiles that fit the registers.
struct GatherTiles {
    static constexpr int MAX_TILES = 512;
    struct Tile {
        Gather *sum;
        int row, vector;
    };
    Tile items[MAX_TILES];
    int count = 0;

    GatherTiles() = default;
    GatherTiles(int rows, int vectors) {
        const int wide = (vectors + MAX_ACCUMULATORS - 1) / MAX_ACCUMULATORS;
        for (int left = wide, k = 0; left; left--) {
            const int n = (vectors - k + left - 1) / left, max_rows = MAX_ACCUMULATORS / n;
            for (int parts = (rows + max_rows - 1) / max_rows, r = 0; parts; parts--) {
                const int high = (rows - r + parts - 1) / parts;
                if (count < MAX_TILES) items[count] = {find_kernel(high, n), r, k};
                count++, r += high;
            }
            k += n;
        }
    }
    bool fit() const { return count <= MAX_TILES; }

    static Gather *find_kernel(int rows, int vectors) {
        // clang-format off
#define OF(r, n) if (rows == r && vectors == n) return gather<r, n>;
        OF(1, 1) OF(2, 1) OF(3, 1) OF(4, 1) OF(5, 1) OF(6, 1) OF(7, 1) OF(8, 1) OF(9, 1) OF(10, 1) OF(11, 1) OF(12, 1)
        OF(1, 2) OF(2, 2) OF(3, 2) OF(4, 2) OF(5, 2) OF(6, 2) OF(1, 3) OF(2, 3) OF(3, 3) OF(4, 3)
        OF(1, 4) OF(2, 4) OF(3, 4)
        OF(1, 5) OF(2, 5) OF(1, 6) OF(2, 6) OF(1, 7) OF(1, 8) OF(1, 9) OF(1, 10) OF(1, 11) OF(1, 12)
#undef OF
        return nullptr;
        // clang-format on
    }
};
