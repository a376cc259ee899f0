// Multiplies mostly zero vectors, such as images of handwriting, by a weight, visiting only the nonzero elements.
#pragma once
#include "chain/gather.h"

// to[offset[e] … + N·W) += g[e] · d
template <int N> KERNEL void scatter(int n, const int32_t *offset, const float *g, const float *d, float *to) {
    v held[N];
    UNROLL for (int k = 0; k < N; k++)
        held[k] = load(d + k * W);
    NO_UNROLL for (int e = 0; e < n; e++) {
        float *at = to + offset[e];
        const v a = all(g[e]);
        UNROLL for (int k = 0; k < N; k++)
            store(at + k * W, load(at + k * W) + a * held[k]);
    }
}
typedef void Scatter(int, const int32_t *, const float *, const float *, float *);

struct SparseProduct {
    static constexpr float MAX_DENSITY = 0.35f;  // highest density at which the sparse kernel is faster
    static constexpr int MIN_OUTPUTS = 24;  // with fewer outputs, the index lists cost more than they save
    static constexpr int PROBED_SAMPLES = 4;  // samples from which a batch's density is estimated

    static constexpr int L1_BUDGET_B = 20000;  // bytes of weights or gradients that stay in the L1 cache

    int inputs = 0, outputs = 0, slot = 0;
    int block = 0, blocks = 0;  // inputs whose weights are used together, and the number of such blocks
    Array<float> weight, gradient;  // transposed: one row for each input
    Array<float> numbers;  // each sample's nonzero inputs
    Array<int32_t> offsets, ends;  // ends: the block boundaries in each sample's list
    GatherTiles tiles;

    static bool is_faster(const float *x, int samples, int inputs, int outputs) {
        const int n = (samples < PROBED_SAMPLES ? samples : PROBED_SAMPLES) * inputs;
        int nonzeros = 0;
        for (int i = 0; i < n; i++) nonzeros += x[i] != 0;
        return outputs >= MIN_OUTPUTS && nonzeros < MAX_DENSITY * n;
    }
    void begin(int in, int out, const float *w, int group) {
        if (!inputs) {
            inputs = in, outputs = out, slot = pad_to_vector(out), tiles = GatherTiles(1, slot / W);
            block = L1_BUDGET_B / ((slot + tiles.count - 1) / tiles.count * 4) / 8 * 8;
            if (block < 8) block = 8;
            blocks = (in + block - 1) / block;
            weight.resize((size_t)in * slot), gradient.resize((size_t)in * slot);
        }
        if (numbers.size < (size_t)group * (in + 8))  // a group grows if it must hold the whole batch
            numbers.resize((size_t)group * (in + 8)), offsets.resize((size_t)group * (in + 8)),
                ends.resize((size_t)group * (blocks + 1));
        transpose(outputs, inputs, w, inputs, weight, slot);
        gradient.clear();
    }
    void read(int m, const float *x, size_t ldx) {
        const int length = inputs, step = slot;  // local copies, since a store might alias the members
        for (int s = 0; s < m; s++, x += ldx) {
            float *number = numbers + (size_t)s * (length + 8);
            int32_t *offset = offsets + (size_t)s * (length + 8), *end = ends + (size_t)s * (blocks + 1);
            vi8 place = vi8{0, 1, 2, 3, 4, 5, 6, 7} * step;
            int n = 0, i = 0;
            for (int stop = block; i < length; stop += block) {
                *end++ = n;
                const int whole = stop < length ? stop : length / 8 * 8;
                for (; i < whole; i += 8, place += 8 * step) n += compress(load8(x + i), place, number + n, offset + n);
                for (; i < length && i < stop; i++) number[n] = x[i], offset[n] = i * step, n += x[i] != 0;
            }
            *end = n;
        }
    }
    template <class F> void each(int m, F f) {  // f(sample, tile, number of nonzeros, their offset)
        for (int i = 0; i < tiles.count; i++)
            for (int b = 0; b < blocks; b++)
                for (int s = 0; s < m; s++) {
                    const int32_t *end = ends + (size_t)s * (blocks + 1) + b;
                    if (end[0] < end[1]) f(s, i, end[1] - end[0], (size_t)s * (inputs + 8) + end[0]);
                }
    }
    void forward(int m, float *y, size_t ldy) {  // accumulates into y
        each(m, [&](int s, int i, int n, size_t at) {
            const int k = tiles.items[i].vector * W;
            tiles.items[i].sum(n, &offsets[at], &numbers[at], weight + k, 0, y + s * ldy + k, 0);
        });
    }
    void backward(int m, const float *dy, size_t ldy) {
        static Scatter *const kernels[MAX_ACCUMULATORS + 1] = {
            nullptr,    scatter<1>, scatter<2>, scatter<3>,  scatter<4>,  scatter<5>, scatter<6>,
            scatter<7>, scatter<8>, scatter<9>, scatter<10>, scatter<11>, scatter<12>};
        each(m, [&](int s, int i, int n, size_t at) {
            const int k = tiles.items[i].vector, next = i + 1 < tiles.count ? tiles.items[i + 1].vector : slot / W;
            kernels[next - k](n, &offsets[at], &numbers[at], dy + s * ldy + k * W, gradient + k * W);
        });
    }
    void end(float *to, bool add) const {
        if (add) transpose<true>(inputs, outputs, gradient, slot, to, inputs);
        else transpose(inputs, outputs, gradient, slot, to, inputs);
    }
};
