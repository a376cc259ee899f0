// The product that all kernels of Conv2d end in:
//
//     c[row][lane] = start[lane] + Σ_k a[rows[row] + depths[k]] · b[k][lane]
//
// The left matrix is given by two tables of offsets and need not exist. With pixels as rows and (channel, tap) as
// depths it is the matrix of patches; with the tables exchanged, its transpose. The tables cost one load of an integer
// for twelve multiply-adds.
#pragma once
#include "conv2d_panel.h"

namespace conv2d {

constexpr int ROWS = 6;  // 6 × 2 sums, two vectors of b and one of a fill 15 of AVX2's 16 registers
alignas(64) static constexpr float ZEROS[PANEL] = {};

struct Table {
    const Index *offsets;
    Index count;
};

// Runs of equal length in memory. Sizes count floats.
struct Span {
    const float *data = ZEROS;
    Index length = 0, runs = 0, stride = 0;
};

// Memory that is needed next. It is fetched at an even pace while products of this many rows and depths compute.
class Ahead {
    Span now, later;
    Index done = 0;

  public:
    Index pace = 0;  // floats in a round of the innermost loop
    Ahead() = default;
    Ahead(Index rows, Index depths, Span first, Span second = {}) : now(first), later(second) {
        const Index size = first.length * first.runs + second.length * second.runs;
        pace = min(LINE, ceil_div(size, ceil_div(rows, ROWS) * depths));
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

struct Product {
    const float *a;
    Table rows, depths;
    const float *b;
    float *c;
    const float *start;             // null: add to c
    const Index *places = nullptr;  // of the rows in c; null: c is a panel
};

// With LANEWISE each lane has its own a, as in a depthwise convolution: a[rows[row] + depths[k] + lane].
template <int R, bool LANEWISE> INLINE void multiply_rows(const Product &p, Index row, const float *ahead, Index pace) {
    v sums[R][2] = {};
    const float *a[R], *b = p.b;
    UNROLL for (int r = 0; r < R; r++) {
        a[r] = p.a + p.rows.offsets[row + r];
        asm("" : "+r"(a[r]));  // or GCC adds the two offsets anew in every round
    }
    const Index *depth = p.depths.offsets, *const end = depth + p.depths.count;
    ONCE for (; depth != end; depth++, b += PANEL, ahead += pace) {
        const Index k = *depth;
        v low = load(b), high = load(b + W);
        HOLD(low);
        HOLD(high);
        __builtin_prefetch(ahead, 0, 2);
        UNROLL for (int r = 0; r < R; r++) {
            sums[r][0] += (LANEWISE ? load(a[r] + k) : all(a[r][k])) * low;
            sums[r][1] += (LANEWISE ? load(a[r] + k + W) : all(a[r][k])) * high;
        }
    }
    const Index *const places = p.places;
    const float *const start = p.start;
    float *const c = p.c;
    UNROLL for (int r = 0; r < R; r++) {
        float *to = c + (places ? places[row + r] : (row + r) * PANEL);
        const float *from = start ? start : to;
        store(to, sums[r][0] + load(from)), store(to + W, sums[r][1] + load(from + W));
    }
}

template <bool LANEWISE = false> KERNEL void multiply(const Product &p, Ahead &fetching) {
    for (Index row = 0, count = p.rows.count; row < count;) {
        const float *ahead = fetching.next(p.depths.count);
        const Index pace = fetching.pace;
        // Fewer than four rows wait for their own sums: 14 are 5, 5 and 4, not 6, 6 and 2.
        const Index left = count - row;
        const Index r = left > 15 ? ROWS : left > 12 ? 5 : left > ROWS ? (left + 1) / 2 : left;
        if (r == 6) multiply_rows<6, LANEWISE>(p, row, ahead, pace);
        else if (r == 5) multiply_rows<5, LANEWISE>(p, row, ahead, pace);
        else if (r == 4) multiply_rows<4, LANEWISE>(p, row, ahead, pace);
        else if (r == 3) multiply_rows<3, LANEWISE>(p, row, ahead, pace);
        else if (r == 2) multiply_rows<2, LANEWISE>(p, row, ahead, pace);
        else multiply_rows<1, LANEWISE>(p, row, ahead, pace);
        row += r;
    }
}

// The same in equal pieces of at most `most` depths, so that a piece of b stays in the first cache.
template <bool LANEWISE = false> static void multiply_in_pieces(Product p, Index most, Ahead &ahead) {
    Index left = p.depths.count;
    for (Index pieces = max<Index>(ceil_div(left, most), 1); pieces; pieces--) {
        const Index depth = p.depths.count = ceil_div(left, pieces);
        multiply<LANEWISE>(p, ahead);
        left -= depth, p.depths.offsets += depth, p.b += depth * PANEL, p.start = nullptr;
    }
}

// The memory of some channels in a box; with channels last, a share of the box's memory that is as large.
static Span memory_of(const Images &images, const Box &box, Channels channels) {
    const Box part = images.inside(box);
    if (!part.size() || !channels.count || part.width < images.width / 2) return {};
    const float *first = images.data + images.at(part.image, part.y, 0);
    if (images.channel == 1) return {first + channels.first * part.size(), channels.count * part.size(), 1};
    first += channels.first * images.channel;
    if (part.height == images.height) return {first, channels.count * images.channel, part.images, images.image};
    return {first, part.height * images.row, channels.count, images.channel};
}

}  // namespace conv2d
