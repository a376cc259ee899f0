// The three products of a linear layer in float32, blocked for registers and caches; see linear.py.
//
// With few samples a product is bound by reading the weights, so they are read once, in place. With many, a block
// of the right factor is packed for the L2 cache and a few rows of the left one for L1 (Goto and van de
// Geijn 2008). Threads divide the outputs, never a single sum.
#include <algorithm>

#include "matmul/tiled.h"
#include "runtime/team.h"

namespace {

constexpr int64_t ROWS = 6, PANEL = 2 * W;  // a tile of sums: 12 of AVX2's 16 registers
constexpr int64_t DEPTH = 256;              // terms of a sum in one pass: the tile's two factors fit 32 kB
constexpr int64_t BLOCK = 48 * 1024;        // floats of a packed block: under half of a L2 cache of 512 kB
constexpr int64_t LINE = 16;                // floats in a cache line
constexpr int64_t STREAMS = 8;              // rows that are read side by side: the ways of the L1 cache
// Up to this many samples, packing the weights costs more than it gains (measured on Zen 3).
constexpr int64_t MAX_UNPACKED_FORWARD = 24, MAX_UNPACKED_BACKWARD = 8;

// An operand of a product. One of its strides is 1.
struct Matrix {
    const float *data;
    int64_t row_stride, column_stride;
    const float *at(int64_t row, int64_t column) const { return data + row * row_stride + column * column_stride; }
    Matrix from(int64_t row, int64_t column) const { return {at(row, column), row_stride, column_stride}; }
};

// c[rows][columns] = bias[columns] + a[rows][depth] · b[depth][columns]
struct Product {
    int64_t rows, columns, depth;
    Matrix a, b;
    const float *bias;
    float *c;
    int64_t c_stride;

    // A thread's part: whole tiles of the longer side.
    Product share(TeamMember member) const {
        const bool by_rows = rows > columns;
        const int64_t length = by_rows ? rows : columns, tile = by_rows ? ROWS : PANEL;
        const int64_t tiles = (length + tile - 1) / tile, first = member.first(tiles) * tile;
        const int64_t count = std::min(length, member.last(tiles) * tile) - first;
        if (by_rows) return {count, columns, depth, a.from(first, 0), b, bias, c + first * c_stride, c_stride};
        return {rows, count, depth, a, b.from(0, first), bias ? bias + first : nullptr, c + first, c_stride};
    }
};

// Copies b to panels [column / PANEL][depth][PANEL]; the last one is filled up with zeros.
KERNEL void pack(Matrix b, int64_t depth, int64_t columns, float *panels) {
    const int64_t whole = columns / PANEL * PANEL;
    if (whole < columns) memset(panels + whole * depth, 0, depth * PANEL * sizeof(float));
    if (b.column_stride != 1) {
        for (int64_t n = 0; n < columns; n += PANEL)
            transpose(std::min(PANEL, columns - n), depth, b.at(0, n), b.column_stride, panels + n * depth, PANEL);
        return;
    }
    for (int64_t first = 0; first < depth; first += STREAMS)
        for (int64_t n = 0; n < columns; n += PANEL)
            for (int64_t k = first; k < std::min(depth, first + STREAMS); k++) {
                float *to = panels + n * depth + k * PANEL;
                if (n < whole) store(to, load(b.at(k, n))), store(to + W, load(b.at(k, n + W)));
                else memcpy(to, b.at(k, n), (columns - n) * sizeof(float));
            }
}

// c = start + a · panel for R rows of a, which lie DEPTH apart. Each pass begins its sums at 0, for less rounding.
template <int R>
KERNEL void tile(int64_t depth, const float *a, const float *panel, const float *start, int64_t start_stride, float *c,
                 int64_t c_stride) {
    v total[R][2] = {};
    UNROLL for (int r = 0; r < R; r++) __builtin_prefetch(c + r * c_stride + 2 * PANEL - 1, 1);
    NO_UNROLL for (int64_t k = 0; k < depth; k++) {
        v left = load(panel + k * PANEL), right = load(panel + k * PANEL + W);
        HOLD(left);
        HOLD(right);
        UNROLL for (int r = 0; r < R; r++) {
            const v number = all(a[r * DEPTH + k]);
            total[r][0] += number * left, total[r][1] += number * right;
        }
    }
    if (start)
        UNROLL for (int r = 0; r < R; r++)
            UNROLL for (int n = 0; n < 2; n++) total[r][n] += load(start + r * start_stride + n * W);
    UNROLL for (int r = 0; r < R; r++) UNROLL for (int n = 0; n < 2; n++) store(c + r * c_stride + n * W, total[r][n]);
}
constexpr decltype(&tile<1>) TILES[ROWS] = {tile<1>, tile<2>, tile<3>, tile<4>, tile<5>, tile<6>};

// Up to ROWS rows of a product whose right factor is packed. `start` is null, the bias (stride 0) or c itself.
void strip(const Product &p, const float *panels, const float *start, int64_t start_stride) {
    alignas(64) float a[ROWS * DEPTH], edge[ROWS * PANEL];
    if (p.a.column_stride == 1)
        for (int64_t r = 0; r < p.rows; r++) std::copy_n(p.a.at(r, 0), p.depth, a + r * DEPTH);
    else
        for (int64_t k = 0; k < p.depth; k++)
            for (int64_t r = 0; r < p.rows; r++) a[r * DEPTH + k] = *p.a.at(r, k);
    const auto multiply = TILES[p.rows - 1];
    int64_t n = 0;
    for (; n + PANEL <= p.columns; n += PANEL)
        multiply(p.depth, a, panels + n * p.depth, start ? start + n : nullptr, start_stride, p.c + n, p.c_stride);
    if (n == p.columns) return;
    multiply(p.depth, a, panels + n * p.depth, nullptr, 0, edge, PANEL);
    for (int64_t r = 0; r < p.rows; r++)
        for (int64_t j = n; j < p.columns; j++)
            p.c[r * p.c_stride + j] = edge[r * PANEL + j - n] + (start ? start[r * start_stride + j] : 0);
}

void packed_product(const Product &p, float *panels) {
    const int64_t passes = (p.depth + DEPTH - 1) / DEPTH, max_depth = (p.depth + passes - 1) / passes;
    const int64_t max_columns = BLOCK / max_depth / PANEL * PANEL;
    for (int64_t n = 0; n < p.columns; n += max_columns)
        for (int64_t k = 0; k < p.depth; k += max_depth) {
            Product part = p;
            part.columns = std::min(max_columns, p.columns - n), part.depth = std::min(max_depth, p.depth - k);
            pack(p.b.from(k, n), part.depth, part.columns, panels);
            for (int64_t m = 0; m < p.rows; m += ROWS) {
                part.rows = std::min(ROWS, p.rows - m), part.a = p.a.from(m, k), part.c = p.c + m * p.c_stride + n;
                if (k) strip(part, panels, part.c, p.c_stride);
                else strip(part, panels, p.bias ? p.bias + n : nullptr, 0);
            }
        }
}

// The dot products of R rows of a from m on with N columns of b from n on. Unlike `dots`, it can FETCH the next columns
// meanwhile: they are not cached, and the hardware prefetcher detects a new stream only after some misses.
template <int R, int N, bool FETCH> KERNEL void dot_tile(const Product &p, int64_t m, int64_t n) {
    const int64_t depth = p.depth, whole = depth / W * W;
    const float *a = p.a.data + m * depth, *b = p.b.data + n * depth;
    v total[4][N] = {};
    const auto add = [&](int64_t k, auto read) __attribute__((always_inline)) {
        v columns[N];
        UNROLL for (int j = 0; j < N; j++) {
            columns[j] = read(b + j * depth + k);
            HOLD(columns[j]);
        }
        UNROLL for (int r = 0; r < R; r++) {
            v row = read(a + r * depth + k);
            HOLD(row);
            UNROLL for (int j = 0; j < N; j++) total[r][j] += row * columns[j];
        }
    };
    if (whole < depth) {  // the last vector of each row, without the lanes that the loop will see
        vi lanes;
        for (int i = 0; i < W; i++) lanes[i] = i;
        const vi mask = lanes >= alli(whole + W - depth);
        add(depth - W, [&](const float *at) { return (v)((vi)load(at) & mask); });
    }
    NO_UNROLL for (int64_t k = 0; k < whole; k += W) {
        if (FETCH) UNROLL for (int i = 0; i < N * W; i += LINE) __builtin_prefetch(b + N * (depth + k) + i, 0, 2);
        add(k, [](const float *at) { return load(at); });
    }
    UNROLL for (int j = 0; j < N; j++) {
        float result[4];
        sum4(total[0][j], total[1][j], total[2][j], total[3][j], result, 1);
        UNROLL for (int r = 0; r < R; r++) p.c[(m + r) * p.c_stride + n + j] = result[r] + (p.bias ? p.bias[n + j] : 0);
    }
}

template <int N> void dot_tiles(const Product &p, int64_t m, int64_t end, int64_t n) {
    for (; end - m > 4; m += 4) dot_tile<4, N, false>(p, m, n);
    switch (end - m) {
    case 1: return dot_tile<1, N, true>(p, m, n);
    case 2: return dot_tile<2, N, true>(p, m, n);
    case 3: return dot_tile<3, N, true>(p, m, n);
    case 4: return dot_tile<4, N, true>(p, m, n);
    }
}

// Few rows of a against the columns of b, both contiguous and at least a vector long: forward.
void product_by_dots(const Product &p) {
    const int64_t max_rows = std::max<int64_t>(8, BLOCK / p.depth / 4 * 4);
    for (int64_t m = 0; m < p.rows; m += max_rows) {
        int64_t n = 0, end = std::min(p.rows, m + max_rows);
        for (; n + 3 <= p.columns; n += 3) dot_tiles<3>(p, m, end, n);
        for (; n < p.columns; n++) dot_tiles<1>(p, m, end, n);
    }
}

// The few rows of c stay in a cache while the rows of b pass: the gradient of the inputs.
void product_by_sums(const Product &p) {
    for (int64_t k = 0; k < p.depth; k += STREAMS)
        sums(p.rows, p.columns, std::min(STREAMS, p.depth - k), p.a.at(0, k), p.a.row_stride, 1, p.b.at(k, 0),
             p.b.row_stride, p.c, p.c_stride, k > 0);
}

float *get_thread_block(float *workspace, TeamMember member) {
    return workspace + member.thread * BLOCK + -((uintptr_t)workspace / sizeof(float)) % LINE;
}

}  // namespace

// Floats of workspace for either function below.
EXPORT int64_t mh_blocked_workspace(int threads) { return threads * BLOCK + LINE; }

// y[samples][out] = x[samples][in] · weight[out][in]ᵀ + bias, which may be null.
EXPORT void mh_blocked_forward(int64_t samples, int in, int out, const float *x, const float *weight, const float *bias,
                               float *y, float *workspace, int threads) {
    const Product product = {samples, out, in, {x, in, 1}, {weight, 1, in}, bias, y, out};
    // A dot product ends with a horizontal sum, which pays off only for long rows.
    const bool by_dots = samples <= std::min<int64_t>(MAX_UNPACKED_FORWARD, in / W) || (out < PANEL && in >= DEPTH);
    team(threads, [&](TeamMember member) {
        if (by_dots) product_by_dots(product.share(member));
        else packed_product(product.share(member), get_thread_block(workspace, member));
    });
}

// dx = dy · weight and dweight = dyᵀ · x; a null result is left out.
EXPORT void mh_blocked_backward(int64_t samples, int in, int out, const float *x, const float *weight, const float *dy,
                                float *dx, float *dweight, float *workspace, int threads) {
    const Product input_product = {samples, in, out, {dy, out, 1}, {weight, in, 1}, nullptr, dx, in};
    const Product weight_product = {out, in, samples, {dy, 1, out}, {x, in, 1}, nullptr, dweight, in};
    team(threads, [&](TeamMember member) {
        if (dx && samples <= MAX_UNPACKED_BACKWARD) product_by_sums(input_product.share(member));
        else if (dx) packed_product(input_product.share(member), get_thread_block(workspace, member));
        if (dweight) packed_product(weight_product.share(member), get_thread_block(workspace, member));
    });
}
