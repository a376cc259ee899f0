// BatchNorm in training mode over x [rows, channels]: its statistics, and its gradients.
//
// Each thread sums blocks of its rows in float32 and adds the blocks in float64; then the threads' sums are added.
#include "program.h"

namespace {

constexpr Int BLOCK_ROWS = 64;
constexpr int CHAINS = 4;  // independent sums, which hide the latency of an addition

typedef VECTOR(double, W) vd;
typedef vd anywhere_vd __attribute__((aligned(8), may_alias));
INLINE vd widen(v x) { return __builtin_convertvector(x, vd); }

// Two sums for each thread and channel. Python pads the channels to a multiple of 16.
struct Sums {
    double *data;
    Int width;
    Sums(double *data, Int channels) : data(data), width((channels + 15) / 16 * 16) {}
    double *of(int thread, int which) const { return data + (2 * thread + which) * width; }
    void add(int thread, int which, Int j, vd x) const { *(anywhere_vd *)(of(thread, which) + j) += x; }
    double total(int threads, int which, Int channel) const {
        double sum = 0;
        for (int thread = 0; thread < threads; thread++) sum += of(thread, which)[channel];
        return sum;
    }
};

struct Pair {
    v a, b;
};

// A block is read column by column, an order that the processor does not foresee. So the next is fetched line by line.
INLINE void prefetch(const float *p, Int ahead) { __builtin_prefetch((const void *)((uintptr_t)p + ahead * sizeof(float))); }

// Returns the sums that add(Pair &, row) makes over a block's rows.
template <class F> INLINE Pair sum_rows(Int rows, F add) {
    Pair sums[CHAINS] = {};
    Int row = 0;
    ONCE for (; row + CHAINS <= rows; row += CHAINS)
        UNROLL for (int k = 0; k < CHAINS; k++) add(sums[k], row + k);
    ONCE for (; row < rows; row++) add(sums[0], row);
    return {(sums[0].a + sums[1].a) + (sums[2].a + sums[3].a), (sums[0].b + sums[1].b) + (sums[2].b + sums[3].b)};
}

// Calls f(place of the first number, rows, first channel, lanes, place to prefetch) for the thread's columns of blocks.
template <class F> INLINE void for_columns(Thread thread, Int rows, Int channels, Sums sums, F f) {
    std::fill_n(sums.of(thread.index, 0), 2 * sums.width, 0.);
    for (Int row = thread.first(rows), last = thread.last(rows); row < last; row += BLOCK_ROWS) {
        const Int n = std::min(BLOCK_ROWS, last - row), next = (row + n) * channels;
        Int j = 0;
        ONCE for (; j + W <= channels; j += W) f(row * channels + j, n, j, W, next + j * n);
        if (j < channels) f(row * channels + j, n, j, int(channels - j) & (W - 1), next + j * n);
    }
}

// The output is x · slope + shift.
struct Affine {
    float slope, shift;
    Affine(const float *weight, const float *bias, float mean, float scale, Int channel)
        : slope(weight ? scale * weight[channel] : scale), shift(std::fma(-mean, slope, bias ? bias[channel] : 0.f)) {}
};

// `scale` is 1 / √(variance + eps). Differences from a block's first row, and then from the batch's, do not cancel.
void batch_norm_statistics(Thread thread, const float *x, Int rows, Int channels, const float *weight, const float *bias,
                           float *running_mean, float *running_variance, double momentum, double eps, float *mean,
                           float *scale, float *slope, float *shift, double *partial) {
    const Sums sums(partial, channels);
    for_columns(thread, rows, channels, sums, LAMBDA(Int place, Int n, Int j, int lanes, Int next) {
        const v pivot = load(x + place, lanes);
        const Pair block = sum_rows(n, LAMBDA(Pair &sum, Int row) {
            prefetch(x, next + row * W);
            const v difference = load(x + place + row * channels, lanes) - pivot;
            sum.a += difference;
            sum.b += difference * difference;
        });
        const vd offset = widen(pivot) - widen(load(x + j, lanes)), sum = widen(block.a) + offset * double(n);
        sums.add(thread.index, 0, j, sum);
        sums.add(thread.index, 1, j, widen(block.b) + offset * (widen(block.a) + sum));
    });
    thread.barrier();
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
        if (running_variance) running_variance[c] = momentum * variance * unbiased + (1 - momentum) * running_variance[c];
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

template <bool CLAMPS> KERNEL void differentiate(Thread thread, const Backward b) {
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
    for_columns(thread, b.rows, channels, sums, LAMBDA(Int place, Int n, Int j, int lanes, Int next) {
        const v mean = load(b.mean + j, lanes), own_slope = load(slope + j, lanes), own_shift = load(shift + j, lanes);
        const Pair block = sum_rows(n, LAMBDA(Pair &sum, Int row) {
            prefetch(b.x, next + row * W);
            prefetch(b.gradient, next + row * W);
            const v x = load(b.x + place + row * channels, lanes);
            const v gradient = pass(load(b.gradient + place + row * channels, lanes), x, own_slope, own_shift);
            sum.a += gradient;
            sum.b += gradient * (x - mean);
        });
        sums.add(thread.index, 0, j, widen(block.a));
        sums.add(thread.index, 1, j, widen(block.b));
    });
    thread.barrier();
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
        for_vectors(channels, LAMBDA(Int j, int lanes) {
            const Int place = row * channels + j;
            const v x = load(b.x + place, lanes), own_slope = load(slope + j);
            const v gradient = pass(load(b.gradient + place, lanes), x, own_slope, load(shift + j));
            const v centered = x - load(b.mean + j, lanes);
            store(b.dx + place, (centered * load(of_x + j) + load(constant + j) + gradient) * own_slope, lanes);
        });
}

// Unless `low` is NaN, `gradient` is that of the output after a clamp to [low, high]; `high` is NaN for a ReLU.
// Computing the output again costs less than reading it.
void batch_norm_backward(Thread thread, const float *gradient, const float *x, Int rows, Int channels, const float *weight,
                         const float *bias, const float *mean, const float *scale, float low, float high, float *dx,
                         float *dweight, float *dbias, double *partial) {
    const Backward b{gradient, x, rows, channels, weight, bias, mean, scale, low, high, dx, dweight, dbias, partial};
    std::isnan(low) ? differentiate<false>(thread, b) : differentiate<true>(thread, b);
}

}  // namespace

INSTRUCTION(batch_norm_statistics)
INSTRUCTION(batch_norm_backward)
