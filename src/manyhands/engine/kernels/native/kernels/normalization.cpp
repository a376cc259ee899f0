// BatchNorm in training mode over x [rows, channels]: its statistics, and its gradients.
//
// Each thread sums blocks of its rows in float32 and adds the blocks in float64; then the threads' sums are added.
#include "runtime/program.h"

namespace {

// A block is read in strips of a few rows, each column by column. The processor does not foresee that order, so the
// lines 4 kB ahead are prefetched. On Zen 5 taller strips, or no prefetching, were 1.3 to 6 times slower with 96
// channels.
constexpr Int BLOCK_ROWS = 128, STRIP_ROWS = 8, PREFETCH_B = 4096;

typedef VECTOR(double, W) vd;
typedef vd anywhere_vd __attribute__((aligned(8), may_alias));
INLINE vd widen(v x) { return __builtin_convertvector(x, vd); }

// Two sums for each thread and channel. Python pads the channels to a multiple of 16.
struct Sums {
    double *data;
    Int width;
    Sums(double *data, Int channels) : data(data), width((channels + 15) / 16 * 16) {}
    double *of(int thread, int which) const { return data + (2 * thread + which) * width; }
    void add(int thread, int which, Int j, const vd &x) const { *(anywhere_vd *)(of(thread, which) + j) += x; }
    double total(int threads, int which, Int channel) const {
        double sum = 0;
        for (int thread = 0; thread < threads; thread++) sum += of(thread, which)[channel];
        return sum;
    }
};

struct Pair {
    v a, b;
};

INLINE void prefetch(const float *p, Int place) {
    __builtin_prefetch((const void *)((uintptr_t)p + place * sizeof(float) + PREFETCH_B));
}

// Calls f(first channel, lanes) for each vector of a row.
template <class F> INLINE void for_columns(Int channels, F f) {
    Int j = 0;
    NO_UNROLL for (; j + W <= channels; j += W)
        f(j, W);
    if (j < channels) f(j, int(channels - j) & (W - 1));
}

// For each column of each of the thread's blocks: sums terms(block, j, lanes, place, place to prefetch), which returns
// a Pair, and calls finish(block, j, lanes, rows, sums). `block` is the place of the block's first number. `scratch`
// has room for two padded rows.
template <class Terms, class Finish>
INLINE void sum_blocks(Thread thread, Int rows, Int channels, Sums sums, float *scratch, Terms terms, Finish finish) {
    std::fill_n(sums.of(thread.index, 0), 2 * sums.width, 0.);
    float *a = scratch, *b = scratch + sums.width;
    for (Int first = thread.first(rows), last = thread.last(rows); first < last; first += BLOCK_ROWS) {
        const Int end = std::min(first + BLOCK_ROWS, last), block = first * channels;
        std::fill_n(scratch, 2 * sums.width, 0.f);
        const auto add_strip = LAMBDA(Int row, int n) {
            for_columns(
                channels, LAMBDA(Int j, int lanes) {
                    Pair sum = terms(block, j, lanes, row * channels + j, row * channels + j * n);
                UNROLL for (int i = 1; i < n; i++) {
                        const Pair next =
                            terms(block, j, lanes, (row + i) * channels + j, row * channels + j * n + i * W);
                        sum = {sum.a + next.a, sum.b + next.b};
                    }
                    store(a + j, load(a + j) + sum.a);
                    store(b + j, load(b + j) + sum.b);
                });
        };
        Int row = first;
        for (; row + STRIP_ROWS <= end; row += STRIP_ROWS) add_strip(row, STRIP_ROWS);
        for (; row < end; row++) add_strip(row, 1);
        for_columns(
            channels,
            LAMBDA(Int j, int lanes) { finish(block, j, lanes, end - first, Pair{load(a + j), load(b + j)}); });
    }
}

// The output is x · slope + shift.
struct Affine {
    float slope, shift;
    Affine(const float *weight, const float *bias, float mean, float scale, Int channel)
        : slope(weight ? scale * weight[channel] : scale), shift(std::fma(-mean, slope, bias ? bias[channel] : 0.f)) {}
};

// `scale` is 1 / √(variance + eps). Differences from a block's first row, and then from the batch's, do not cancel.
void batch_norm_statistics(Thread thread, const float *x, Int rows, Int channels, const float *weight,
                           const float *bias, float *running_mean, float *running_variance, double momentum, double eps,
                           float *mean, float *scale, float *slope, float *shift, double *partial) {
    const Sums sums(partial, channels);
    const auto terms = LAMBDA(Int block, Int j, int lanes, Int place, Int ahead) {
        prefetch(x, ahead);
        const v difference = load(x + place, lanes) - load(x + block + j, lanes);
        return Pair{difference, difference * difference};
    };
    const auto finish = LAMBDA(Int block, Int j, int lanes, Int n, Pair own) {
        const vd offset = widen(load(x + block + j, lanes)) - widen(load(x + j, lanes));
        const vd sum = widen(own.a) + offset * double(n);
        sums.add(thread.index, 0, j, sum);
        sums.add(thread.index, 1, j, widen(own.b) + offset * (widen(own.a) + sum));
    };
    if (thread.is_due()) sum_blocks(thread, rows, channels, sums, thread_scratch(2 * sums.width), terms, finish);
    if (thread.ends_phase()) return;
    const double share = 1. / rows, unbiased = rows / (rows - 1.);
    for (Int c = thread.first(channels), last = thread.last(channels); c < last; c++) {
        const double offset = sums.total(thread.count, 0, c) * share;
        const double variance = std::max(sums.total(thread.count, 1, c) * share - offset * offset, 0.);  // keeps NaN
        mean[c] = x[c] + offset;
        scale[c] = 1 / std::sqrt(float(variance + eps));
        const Affine affine(weight, bias, mean[c], scale[c], c);
        slope[c] = affine.slope;
        shift[c] = affine.shift;
        if (running_mean) running_mean[c] = momentum * mean[c] + (1 - momentum) * running_mean[c];
        if (running_variance)
            running_variance[c] = momentum * variance * unbiased + (1 - momentum) * running_variance[c];
    }
}

struct Backward {
    const float *gradient, *x;
    Int rows, channels;
    const float *weight, *bias, *mean, *scale;
    float low, high;
    float *dx, *dweight, *dbias;
    double *partial;
};

template <bool CLAMPS> KERNEL void differentiate(Thread thread, const Backward &arguments) {
    const Backward b = arguments;  // stores cannot change a copy
    const Int channels = b.channels;
    const Sums sums(b.partial, channels);
    float *slope = thread_scratch(4 * sums.width), *shift = slope + sums.width;
    float *of_x = shift + sums.width, *constant = of_x + sums.width;
    for (Int c = 0; c < channels; c++) {
        const Affine affine(b.weight, b.bias, b.mean[c], b.scale[c], c);
        slope[c] = affine.slope;
        shift[c] = affine.shift;
    }
    const auto pass = LAMBDA(v gradient, v x, v slope, v shift) {
        if (!CLAMPS) return gradient;
        const v y = x * slope + shift;
        return y >= all(b.high) ? all(0) : y <= all(b.low) ? all(0) : gradient;
    };
    const auto terms = LAMBDA(Int, Int j, int lanes, Int place, Int ahead) {
        prefetch(b.x, ahead);
        prefetch(b.gradient, ahead);
        const v x = load(b.x + place, lanes);
        const v gradient = pass(load(b.gradient + place, lanes), x, load(slope + j), load(shift + j));
        return Pair{gradient, gradient * (x - load(b.mean + j, lanes))};
    };
    const auto finish = LAMBDA(Int, Int j, int, Int, Pair own) {
        sums.add(thread.index, 0, j, widen(own.a));
        sums.add(thread.index, 1, j, widen(own.b));
    };
    if (thread.is_due()) sum_blocks(thread, b.rows, channels, sums, of_x, terms, finish);
    if (thread.ends_phase()) return;
    const double share = 1. / b.rows;
    for (Int c = 0; c < channels; c++) {
        const double dbias = sums.total(thread.count, 0, c), dweight = sums.total(thread.count, 1, c) * b.scale[c];
        of_x[c] = -dweight * b.scale[c] * share;
        constant[c] = -dbias * share;
        if (b.dweight && thread.index == 0) b.dweight[c] = dweight;
        if (b.dbias && thread.index == 0) b.dbias[c] = dbias;
    }
    if (!b.dx) return;
    for (Int row = thread.first(b.rows), last = thread.last(b.rows); row < last; row++)
        for_columns(
            channels, LAMBDA(Int j, int lanes) {
                const Int place = row * channels + j;
                const v x = load(b.x + place, lanes), own_slope = load(slope + j);
                const v gradient = pass(load(b.gradient + place, lanes), x, own_slope, load(shift + j));
                const v centered = x - load(b.mean + j, lanes);
                store(b.dx + place, (centered * load(of_x + j) + load(constant + j) + gradient) * own_slope, lanes);
            });
}

// Unless `low` is NaN, `gradient` is that of the output after a clamp to [low, high]; `high` is NaN for a ReLU.
// Computing the output again costs less than reading it.
void batch_norm_backward(Thread thread, const float *gradient, const float *x, Int rows, Int channels,
                         const float *weight, const float *bias, const float *mean, const float *scale, float low,
                         float high, float *dx, float *dweight, float *dbias, double *partial) {
    const Backward b{gradient, x, rows, channels, weight, bias, mean, scale, low, high, dx, dweight, dbias, partial};
    std::isnan(low) ? differentiate<false>(thread, b) : differentiate<true>(thread, b);
}

}  // namespace

INSTRUCTION(batch_norm_statistics)
INSTRUCTION(batch_norm_backward)
