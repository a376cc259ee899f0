// The panel, the one layout in which the kernels of Conv2d compute: [position][lane], a lane being a channel. It is
// one to four vectors wide. Tensors are never reordered as a whole, only in pieces that fit a cache.
#pragma once
#include <algorithm>

#include "runtime/program.h"

namespace conv2d {

typedef int64_t Index;
constexpr Index PANEL = 2 * W, WIDEST_PANEL = 4 * W;  // the usual lanes, and the most
constexpr Index LINE = 16;  // floats in a cache line
using std::max;
using std::min;

INLINE Index ceil_div(Index n, Index by) { return (n + by - 1) / by; }
INLINE Index floor_div(Index n, Index by) { return n >= 0 ? n / by : -ceil_div(-n, by); }
INLINE void clear(float *to, Index n) { memset(to, 0, n * sizeof(float)); }
INLINE void copy_lanes(const float *from, float *to, Index lanes) {
    Index l = 0;
    NO_UNROLL for (; l + W <= lanes; l += W) {
        v x = load(from + l);
        HOLD(x);  // or the loop becomes a call of memcpy
        store(to + l, x);
    }
    if (l < lanes) store(to + l, load(from + l, int(lanes - l)), int(lanes - l));
}

// The first lanes of a vector, possibly none. AVX-512 loads and stores them without a branch.
struct Mask {
#if defined(__AVX512F__) && W == 16
    __mmask16 bits;
    Mask(Index lanes = 0) : bits((1u << lanes) - 1) {}
    v read(const float *p) const { return (v)_mm512_maskz_loadu_ps(bits, p); }
    void write(float *p, v x) const { _mm512_mask_storeu_ps(p, bits, (__m512)x); }
#else
    int lanes;
    Mask(Index lanes = 0) : lanes(int(lanes)) {}
    v read(const float *p) const { return load(p, lanes); }
    void write(float *p, v x) const { store(p, x, lanes); }
#endif
};

enum Direction { READ, WRITE };  // seen from the tensor

template <Direction D> INLINE void move_one(float &tensor, float &panel) {
    if (D == READ) panel = tensor;
    else tensor = panel;
}

// Eight lanes of four positions that are neighbors in the tensor. Loads and stores of halves save a third of the
// shuffles, and images of 7 or 14 columns waste less than with blocks of 8×8.
template <Direction D> INLINE void move_transposed(float *tensor, Index lane, float *panel, Index pitch) {
#if defined(__AVX2__)
    __m256 r[4];
    UNROLL for (int i = 0; i < 4; i++)
        r[i] = D == READ ? _mm256_loadu2_m128(tensor + (i + 4) * lane, tensor + i * lane)
                         : _mm256_loadu_ps(panel + i * pitch);
    const __m256 a = _mm256_unpacklo_ps(r[0], r[1]), b = _mm256_unpackhi_ps(r[0], r[1]);
    const __m256 c = _mm256_unpacklo_ps(r[2], r[3]), d = _mm256_unpackhi_ps(r[2], r[3]);
    r[0] = _mm256_shuffle_ps(a, c, 0x44), r[1] = _mm256_shuffle_ps(a, c, 0xEE);
    r[2] = _mm256_shuffle_ps(b, d, 0x44), r[3] = _mm256_shuffle_ps(b, d, 0xEE);
    UNROLL for (int i = 0; i < 4; i++) {
        if (D == READ) _mm256_storeu_ps(panel + i * pitch, r[i]);
        else _mm256_storeu2_m128(tensor + (i + 4) * lane, tensor + i * lane, r[i]);
    }
#elif defined(__ARM_NEON)
    UNROLL for (int l = 0; l < 8; l += 4) {
        float32x4_t r[4];
        UNROLL for (int i = 0; i < 4; i++)
            r[i] = vld1q_f32(D == READ ? tensor + (l + i) * lane : panel + i * pitch + l);
        transpose(r);
        UNROLL for (int i = 0; i < 4; i++)
            vst1q_f32(D == READ ? panel + i * pitch + l : tensor + (l + i) * lane, r[i]);
    }
#else
    for (int i = 0; i < 4; i++)
        for (int l = 0; l < 8; l++) move_one<D>(tensor[l * lane + i], panel[i * pitch + l]);
#endif
}

#if defined(__AVX512F__) && W == 16
// The same for 16 lanes.
template <Direction D> INLINE void move_transposed_16(float *tensor, Index lane, float *panel, Index pitch) {
    v r[4];
    UNROLL for (int i = 0; i < 4; i++) {
        if (D == WRITE) r[i] = load(panel + i * pitch);
        else UNROLL
            for (int q = 0; q < 4; q++)
                r[i] =
                    _mm512_mask_broadcast_f32x4(q ? r[i] : v{}, 15 << 4 * q, _mm_loadu_ps(tensor + (i + 4 * q) * lane));
    }
    const v a = _mm512_maskz_unpacklo_ps(0xFFFF, r[0], r[1]), b = _mm512_maskz_unpackhi_ps(0xFFFF, r[0], r[1]);
    const v c = _mm512_maskz_unpacklo_ps(0xFFFF, r[2], r[3]), d = _mm512_maskz_unpackhi_ps(0xFFFF, r[2], r[3]);
    r[0] = _mm512_shuffle_ps(a, c, 0x44), r[1] = _mm512_shuffle_ps(a, c, 0xEE);
    r[2] = _mm512_shuffle_ps(b, d, 0x44), r[3] = _mm512_shuffle_ps(b, d, 0xEE);
    UNROLL for (int i = 0; i < 4; i++) {
        if (D == READ) store(panel + i * pitch, r[i]);
        else UNROLL
            for (int q = 0; q < 4; q++) memcpy(tensor + (i + 4 * q) * lane, (float *)&r[i] + 4 * q, 16);
    }
}
#endif

// One dim of a move: its length, and its strides on both sides.
struct Dim {
    Index count, tensor, panel;
};

// Moves rows × columns positions of `lanes` lanes, which are `lane` apart in the tensor. Other lanes stay as they are.
template <Direction D> KERNEL void move(float *tensor, Index lanes, Index lane, Dim rows, Dim columns, float *panel) {
    if (columns.count == 1) std::swap(rows, columns);
    if (rows.tensor == columns.count * columns.tensor && rows.panel == columns.count * columns.panel)
        columns.count *= rows.count, rows.count = 1;
    const Index count = columns.count, step = columns.tensor, pitch = columns.panel;
    for (Index row = 0; row < rows.count; row++, tensor += rows.tensor, panel += rows.panel) {
        Index l = 0;
        if ((lane == 1 || lanes == 1) && step == lanes && pitch == lanes) {
            copy_lanes(D == READ ? tensor : panel, D == READ ? panel : tensor, count * lanes);
            continue;
        }
        if (lane == 1 && lanes > 1) {
            for (Index i = 0; i < count; i++) {
                __builtin_prefetch(tensor + (i + 16) * step);
                if (D == READ) copy_lanes(tensor + i * step, panel + i * pitch, lanes);
                else copy_lanes(panel + i * pitch, tensor + i * step, lanes);
            }
            continue;
        }
#if defined(__AVX512F__) && W == 16
        for (; step == 1 && count >= 4 && l + 16 <= lanes; l += 16)
            for (Index i = 0; i < count; i += 4) {
                const Index at = min(i, count - 4);  // the last may overlap
                move_transposed_16<D>(tensor + l * lane + at, lane, panel + at * pitch + l, pitch);
            }
#endif
        for (; step == 1 && count >= 4 && l + 8 <= lanes; l += 8) {
            float *first = tensor + l * lane;
            for (Index i = 0; i + 4 < count; i += 4) move_transposed<D>(first + i, lane, panel + i * pitch + l, pitch);
            move_transposed<D>(first + count - 4, lane, panel + (count - 4) * pitch + l, pitch);  // may overlap
        }
        for (; l < lanes; l++)
            for (Index i = 0; i < count; i++) move_one<D>(tensor[l * lane + i * step], panel[i * pitch + l]);
    }
}

// Pixels of a batch: a corner and sizes. It may reach beyond the edges of the images.
struct Box {
    Index image, y, x, images, height, width;
    Index size() const { return images * height * width; }
    // The place of a pixel in the box's panel, counted from its corner.
    Index at(Index n, Index row, Index column) const { return (n * height + row) * width + column; }
    template <class Visit> void each(Visit visit) const {
        for (Index n = 0, i = 0; n < images; n++)
            for (Index row = 0; row < height; row++)
                for (Index column = 0; column < width; column++) visit(i++, n, row, column);
    }
};

// The channels that the lanes of a panel hold.
struct Channels {
    Index first, count;
};

// A batch of images. `channels` are those of one group.
struct Images {
    float *data;
    Index channels, height, width;
    Index image, channel, row, column;  // strides
    Index panel_width;

    Index panels() const { return ceil_div(channels, panel_width); }
    // Panels are numbered through all groups.
    Channels panel(Index p) const {
        const Index first = p % panels() * panel_width;
        return {p / panels() * channels + first, min(panel_width, channels - first)};
    }
    Index at(Index n, Index y, Index x) const { return n * image + y * row + x * column; }
    Box inside(const Box &box) const {
        const Index y = max<Index>(box.y, 0), x = max<Index>(box.x, 0);
        const Index rows = min(box.y + box.height, height) - y, columns = min(box.x + box.width, width) - x;
        return {box.image, y, x, box.images, max<Index>(rows, 0), max<Index>(columns, 0)};
    }

    // Pixels beyond the edges and lanes without a channel become zero. `pitch` is the number of lanes.
    void read(const Box &box, Channels lanes, float *panel, Index pitch) const {
        const Box part = inside(box);
        if (lanes.count < pitch || !part.size() || pitch % W) clear(panel, box.size() * pitch);
        else if (part.size() < box.size()) clear_around(box, part, panel, pitch);
        transfer<READ>(box, lanes, panel, pitch);
    }
    void read(const Box &box, Channels lanes, float *panel) const { read(box, lanes, panel, panel_width); }
    void write(const Box &box, Channels lanes, float *panel) const { transfer<WRITE>(box, lanes, panel, panel_width); }

  private:
    static void clear_around(const Box &box, const Box &part, float *panel, Index pitch) {
        v zero = {};
        HOLD(zero);  // or each short gap becomes a call of memset
        Index done = 0;
        const auto until = [&](Index end) {
            for (; done < end * pitch; done += W) store(panel + done, zero);
        };
        for (Index n = 0; n < box.images; n++)
            for (Index y = 0; y < part.height; y++, done += part.width * pitch)
                until(box.at(n, part.y - box.y + y, part.x - box.x));
        until(box.size());
    }
    template <Direction D> void transfer(const Box &box, Channels lanes, float *panel, Index pitch) const {
        const Box part = inside(box);
        const Dim rows = {part.height, row, box.width * pitch}, columns = {part.width, column, pitch};
        for (Index n = 0; part.size() && n < box.images; n++)
            move<D>(data + at(box.image + n, part.y, part.x) + lanes.first * channel, lanes.count, channel, rows,
                    columns, panel + box.at(n, part.y - box.y, part.x - box.x) * pitch);
    }
};

// The weights. A panel of them is [source channel][tap][lanes of target channels]; a tap is a place in the kernel.
struct Filters {
    float *data;
    Index targets, taps;  // target channels of one group
    Index group, target, source, tap;  // strides
    Index panel_width;

    float *at(Channels lanes, Index first_source) const {
        return data + lanes.first / targets * group + lanes.first % targets * target + first_source * source;
    }
    // `sources` are counted within the group.
    void read(Channels lanes, Channels sources, float *panel) const {
        if (lanes.count < panel_width) clear(panel, sources.count * taps * panel_width);
        transfer<READ>(lanes, sources, panel);
    }
    void write(Channels lanes, Channels sources, float *panel) const { transfer<WRITE>(lanes, sources, panel); }

  private:
    template <Direction D> void transfer(Channels lanes, Channels sources, float *panel) const {
        Dim outer = {sources.count, source, taps * panel_width}, inner = {taps, tap, panel_width};
        if (source == 1) std::swap(outer, inner);
        move<D>(at(lanes, sources.first), lanes.count, target, outer, inner, panel);
    }
};

}  // namespace conv2d
