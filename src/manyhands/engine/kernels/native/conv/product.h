// The matrix product on which all kernels of Conv2d are built:
//
//     c[row][lane] = start[lane] + Σ_k a[rows[row] + depths[k]] · b[k][lane]
//
// The left matrix is given by two tables of offsets and need not exist. With pixels as rows and (channel, tap) as
// depths it is the matrix of patches; with the tables exchanged, its transpose. The tables cost one load of an integer
// for twelve multiply-adds.
#pragma once
#include "conv/panel.h"
#include "simd/tile.h"

namespace conv2d {

// The rows whose sums are in registers, for panels of so many vectors. Each row also takes an integer register.
constexpr int max_rows_for(Index vectors) { return int(min<Index>(8, (W == 16 ? 24 : 12) / vectors)); }
alignas(64) static constexpr float ZEROS[WIDEST_PANEL] = {};

struct OffsetTable {
    const Index *offsets;
    Index count;
};

// Runs of equal length in memory. Sizes count floats.
struct Span {
    const float *data = ZEROS;
    Index length = 0, runs = 0, stride = 0;
};

// Prefetches memory at an even pace during products of this many rows, depths and lanes.
class EvenPrefetcher {
    Span now, later;
    Index done = 0;

  public:
    Index pace = 0;  // floats in a round of the innermost loop
    EvenPrefetcher() = default;
    EvenPrefetcher(Index rows, Index depths, Index lanes, Span first, Span second = {}) : now(first), later(second) {
        const Index size = first.length * first.runs + second.length * second.runs;
        pace = min(LINE, ceil_div(size, ceil_div(rows, max_rows_for(lanes / W)) * depths));
    }
    // Where the next `rounds` rounds begin to fetch.
    const float *next(Index rounds) {
        if (!now.runs) now = later, later = {};
        if (!now.runs) pace = 0;
        const float *first = now.data + done;
        if (pace && (done += pace * rounds) >= now.length) done = 0, now.data += now.stride, now.runs--;
        return first;
    }
};

// Prefetches runs that are too short for `EvenPrefetcher`, a few cache lines at a time, between other work.
class LinePrefetcher {
    Span left;
    Index done = 0;

  public:
    LinePrefetcher(Span span = {}) : left(span) {}
    Index count() const { return left.runs * (ceil_div(left.length, LINE) + 1); }
    void fetch(Index lines) {
        for (; lines && left.runs; lines--) {
            __builtin_prefetch(left.data + done, 0, 2);
            if (done < left.length) done += LINE;
            else done = 0, left.data += left.stride, left.runs--;
        }
    }
};

struct Product {
    Index lanes;
    const float *a;
    OffsetTable rows, depths;
    const float *b;
    float *c;
    const float *start;  // null: add to c
    const Index *places = nullptr;  // of the rows in c; null: c is a panel
    Index b_stride = lanes;
};

// With LANEWISE each lane has its own a, as in a depthwise convolution: a[rows[row] + depths[k] + lane].
template <int R, int V, bool LANEWISE>
INLINE void multiply_rows(const Product &p, Index row, const float *ahead, Index pace) {
    Held sums[R][V] = {};
    const float *a[R], *b = p.b;
    UNROLL for (int r = 0; r < R; r++) {
        a[r] = p.a + p.rows.offsets[row + r];
        asm("" : "+r"(a[r]));  // or GCC adds the two offsets anew in every round
    }
    const Index *depth = p.depths.offsets, *const end = depth + p.depths.count;
    const Index b_stride = p.b_stride;
    NO_UNROLL for (; depth != end; depth++, b += b_stride, ahead += pace) {
        const Index k = *depth;
        Held right[V];
        UNROLL for (int h = 0; h < V; h++)
            right[h] = load_held(b + h * W);
        __builtin_prefetch(ahead, 0, 2);
        UNROLL for (int r = 0; r < R; r++) UNROLL
            for (int h = 0; h < V; h++) {
                if constexpr (LANEWISE) add_product(sums[r][h], a[r] + k + h * W, right[h]);
                else add_product(sums[r][h], a[r][k], right[h]);
            }
    }
    const Index *const places = p.places;
    const float *const start = p.start;
    float *const c = p.c;
    UNROLL for (int r = 0; r < R; r++) {
        float *to = c + (places ? places[row + r] : (row + r) * V * W);
        const float *from = start ? start : to;
        UNROLL for (int h = 0; h < V; h++)
            store(to + h * W, release(sums[r][h]) + load(from + h * W));
    }
}

template <int R, int V, bool LANEWISE>
INLINE void multiply_some_rows(const Product &p, Index row, Index rows, const float *ahead, Index pace) {
    if (R == 1 || rows == R) multiply_rows<R, V, LANEWISE>(p, row, ahead, pace);
    else if constexpr (R > 1) multiply_some_rows<R - 1, V, LANEWISE>(p, row, rows, ahead, pace);
}

// Not static: one copy serves all files.
template <int V, bool LANEWISE>
__attribute__((noinline)) void multiply_panel(const Product &p, EvenPrefetcher &fetching) {
    constexpr int R = max_rows_for(V);
    for (Index row = 0, count = p.rows.count; row < count;) {
        const float *ahead = fetching.next(p.depths.count);
        // A tile of few rows stalls on its own sums, so 14 rows are 5, 5 and 4, not 6, 6 and 2.
        const Index left = count - row;
        const Index rows = left > 3 * R ? R : left > 2 * R ? (left + 2) / 3 : left > R ? (left + 1) / 2 : left;
        multiply_some_rows<R, V, LANEWISE>(p, row, rows, ahead, fetching.pace);
        row += rows;
    }
}

template <bool LANEWISE = false> INLINE void multiply(const Product &p, EvenPrefetcher &ahead) {
    if (LANEWISE || p.lanes == 2 * W) multiply_panel<2, LANEWISE>(p, ahead);
    else if (p.lanes == W) multiply_panel<1, false>(p, ahead);
    else if (W == 8 || p.lanes == 3 * W) multiply_panel<3, false>(p, ahead);
    else if constexpr (W == 16) multiply_panel<4, false>(p, ahead);
}

// Multiplies in equal chunks of at most `max_depth` terms, so that a chunk of b stays in the L1 cache.
template <bool LANEWISE = false> static void multiply_in_pieces(Product p, Index max_depth, EvenPrefetcher &ahead) {
    Index left = p.depths.count;
    for (Index pieces = max<Index>(ceil_div(left, max_depth), 1); pieces; pieces--) {
        const Index depth = p.depths.count = ceil_div(left, pieces);
        multiply<LANEWISE>(p, ahead);
        left -= depth, p.depths.offsets += depth, p.b += depth * p.b_stride, p.start = nullptr;
    }
}

// For layers of W channels, whose products are too short for tables: c = start + a · b, or c = start + aᵀ · b if it
// TRANSPOSES. All rows have W numbers, and a has `count` of them. The square matrix stays in registers.
template <bool TRANSPOSES>
KERNEL void multiply_narrow(Index count, const float *a, const float *b, float *c, bool adds,
                            EvenPrefetcher &fetching) {
    constexpr int BLOCK = 4;
    const float *ahead = fetching.next(2 * count);
    const Index pace = fetching.pace;
    v square[W];
    UNROLL for (int k = 0; k < W; k++)
        square[k] = TRANSPOSES ? v{} : load(b + k * W);
    const auto multiply_block = LAMBDA(int rows) {
        v sums[BLOCK] = {};
        UNROLL for (int r = 0; r < 2 * rows; r++, ahead += pace)
            __builtin_prefetch(ahead, 0, 2);
        if (TRANSPOSES) UNROLL
            for (int r = 0; r < rows; r++) sums[r] = load(b + r * W);
        UNROLL for (int k = 0; k < W; k++) UNROLL
            for (int r = 0; r < rows; r++) {
                if (TRANSPOSES) square[k] += all(a[r * W + k]) * sums[r];
                else sums[r] += all(a[r * W + k]) * square[k];
            }
        if (!TRANSPOSES) UNROLL
            for (int r = 0; r < rows; r++) store(c + r * W, sums[r] + (adds ? load(c + r * W) : v{}));
        a += rows * W;
        if (TRANSPOSES) b += rows * W;
        else c += rows * W;
    };
    NO_UNROLL for (; count >= BLOCK && !TRANSPOSES; count -= BLOCK)
        multiply_block(BLOCK);
    NO_UNROLL for (; count; count--)
        multiply_block(1);
    if (TRANSPOSES) UNROLL
        for (int k = 0; k < W; k++) store(c + k * W, square[k] + (adds ? load(c + k * W) : v{}));
}

// The memory of some channels in a box; with channels last, a share of the box's memory that is as large.
static Span get_memory(const Images &images, const Box &box, Channels channels) {
    const Box part = images.inside(box);
    if (!part.size() || !channels.count || part.width < images.width / 2) return {};
    const float *first = images.data + images.at(part.image, part.y, 0);
    if (images.channel == 1) return {first + channels.first * part.size(), channels.count * part.size(), 1};
    first += channels.first * images.channel;
    if (part.height == images.height) return {first, channels.count * images.channel, part.images, images.image};
    return {first, part.height * images.row, channels.count, images.channel};
}

// The memory of some weights.
static Span get_memory(const Filters &filters, Channels lanes, Channels sources) {
    const float *first = filters.at(lanes, sources.first);
    if (filters.target < filters.source) return {first, lanes.count * filters.taps, sources.count, filters.source};
    return {first, sources.count * filters.taps, lanes.count, filters.target};
}

}  // namespace conv2d
