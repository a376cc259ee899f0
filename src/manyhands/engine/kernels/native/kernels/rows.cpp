// Softmax and layer normalization. Up to W rows go through each pass together, so that their maxima, sums, divisions
// and roots are computed as one vector.
#include "kernels/rows.h"

namespace {

// The rows of a group stay in the L1 cache between the passes.
constexpr Int GROUP_FLOATS = 3072;

// Call f(first row, rows) for the groups of these rows.
template <class F> INLINE void for_groups(Int first, Int last, Int length, F f) {
    const Int size = std::clamp<Int>(GROUP_FLOATS / length, 1, W);
    for (Int row = first; row < last; row += size) f(row, int(std::min(size, last - row)));
}

// ---- softmax --------------------------------------------------------------------------------------------------------

// `rules/rows.py` has the same numbers. SAFE gives zeros for a row of −∞.
enum class Softmax { PLAIN, SAFE, LOG };

// A row with NaN may have any maximum: its sum is NaN.
template <int V> KERNEL void softmax_rows(const Row<V> row, int rows, Softmax kind, const float *x, float *y) {
    const Int n = row.length;
    const v maximum =
        row.reduce_rows(rows, Maximum{}, LAMBDA(int r, Int j, auto at) { return at.read(x + r * n + j, -INFINITY); });
    const PerRow shift = choose_shift(maximum, kind == Softmax::SAFE);
    if (kind == Softmax::LOG) {
        const PerRow log_sum = math::log(row.reduce_rows(
            rows, Sum{},
            LAMBDA(int r, Int j, auto at) { return at.keep(math::exp_bounded(at.read(x + r * n + j) - shift[r])); }));
        for (int r = 0; r < rows; r++)
            row.for_each(
                LAMBDA(Int j, auto at) { at.write(y + r * n + j, at.read(x + r * n + j) - shift[r] - log_sum[r]); });
        return;
    }
    // A load waits long for an earlier masked store that it overlaps, so short rows are kept apart until the last pass.
    v apart[V ? V * W : 1];
    const PerRow factor = invert_sum(row.reduce_rows(
        rows, Sum{}, LAMBDA(int r, Int j, auto at) {
            const v e = at.keep(math::exp(at.read(x + r * n + j) - shift[r]));
            if constexpr (V > 0) apart[r * V + j / W] = e;
            else at.write(y + r * n + j, e);
            return e;
        }));
    for (int r = 0; r < rows; r++)
        row.for_each(LAMBDA(Int j, auto at) {
            at.write(y + r * n + j, (V ? apart[r * V + j / W] : at.read(y + r * n + j)) * factor[r]);
        });
}

template <int V>
KERNEL void softmax_backward_rows(const Row<V> row, int rows, Softmax kind, const float *dy, const float *y,
                                  float *dx) {
    const Int n = row.length;
    if (kind == Softmax::LOG) {
        const PerRow sum =
            row.reduce_rows(rows, Sum{}, LAMBDA(int r, Int j, auto at) { return at.read(dy + r * n + j); });
        for (int r = 0; r < rows; r++)
            row.for_each(LAMBDA(Int j, auto at) {
                at.write(dx + r * n + j, at.read(dy + r * n + j) - math::exp_bounded(at.read(y + r * n + j)) * sum[r]);
            });
        return;
    }
    const PerRow sum = row.reduce_rows(
        rows, Sum{}, LAMBDA(int r, Int j, auto at) { return at.read(dy + r * n + j) * at.read(y + r * n + j); });
    for (int r = 0; r < rows; r++)
        row.for_each(LAMBDA(Int j, auto at) {
            at.write(dx + r * n + j, at.read(y + r * n + j) * (at.read(dy + r * n + j) - sum[r]));
        });
}

// W columns of an array [outer][length][inner], along which a softmax runs.
struct Columns {
    Int start, length, inner;
    Tail tail;

    template <class F> __attribute__((always_inline)) void for_each(F f) const {
        for (Int i = 0; i < length; i++) f(start + i * inner);
    }
    template <class Combine, class F> __attribute__((always_inline)) v reduce(Combine combine, F f) const {
        constexpr Int BLOCK = 256;
        v total = all(Combine::NEUTRAL);
        for (Int first = 0; first < length; first += BLOCK) {
            v part = all(Combine::NEUTRAL);
            for (Int i = first; i < std::min(length, first + BLOCK); i++) part = combine(part, f(start + i * inner));
            total = combine(total, part);
        }
        return total;
    }
};

template <class F> INLINE void for_columns(Thread thread, Int outer, Int length, Int inner, F f) {
    const Int vectors = divide_up(inner, W);
    for (Int item = thread.first(outer * vectors), end = thread.last(outer * vectors); item < end; item++) {
        const Int j = item % vectors * W;
        f(Columns{item / vectors * length * inner + j, length, inner, {int(std::min<Int>(W, inner - j))}});
    }
}

// Along the middle dim of dense arrays [outer][length][inner].
void softmax(Thread thread, Int outer, Int length, Int inner, Softmax kind, const float *x, float *y) {
    if (inner == 1)
        return with_row(
            length, LAMBDA(auto row) {
                for_groups(
                    thread.first(outer), thread.last(outer), length,
                    LAMBDA(Int i, int rows) { softmax_rows(row, rows, kind, x + i * length, y + i * length); });
            });
    for_columns(
        thread, outer, length, inner, LAMBDA(const Columns columns) {
            const Tail at = columns.tail;
            const v shift = choose_shift(
                columns.reduce(Maximum{}, LAMBDA(Int i) { return at.read(x + i); }), kind == Softmax::SAFE);
            const v sum = columns.reduce(Sum{}, LAMBDA(Int i) { return math::exp_bounded(at.read(x + i) - shift); });
            if (kind == Softmax::LOG) {
                const v log_sum = math::log(sum);
                columns.for_each(LAMBDA(Int i) { at.write(y + i, at.read(x + i) - shift - log_sum); });
            } else {
                const v factor = invert_sum(sum);
                columns.for_each(LAMBDA(Int i) { at.write(y + i, math::exp(at.read(x + i) - shift) * factor); });
            }
        });
}

void softmax_backward(Thread thread, Int outer, Int length, Int inner, Softmax kind, const float *dy, const float *y,
                      float *dx) {
    if (inner == 1)
        return with_row(
            length, LAMBDA(auto row) {
                for_groups(
                    thread.first(outer), thread.last(outer), length, LAMBDA(Int i, int rows) {
                        softmax_backward_rows(row, rows, kind, dy + i * length, y + i * length, dx + i * length);
                    });
            });
    for_columns(
        thread, outer, length, inner, LAMBDA(const Columns columns) {
            const Tail at = columns.tail;
            if (kind == Softmax::LOG) {
                const v sum = columns.reduce(Sum{}, LAMBDA(Int i) { return at.read(dy + i); });
                columns.for_each(
                    LAMBDA(Int i) { at.write(dx + i, at.read(dy + i) - math::exp_bounded(at.read(y + i)) * sum); });
            } else {
                const v sum = columns.reduce(Sum{}, LAMBDA(Int i) { return at.read(dy + i) * at.read(y + i); });
                columns.for_each(LAMBDA(Int i) { at.write(dx + i, at.read(y + i) * (at.read(dy + i) - sum)); });
            }
        });
}

// ---- layer normalization --------------------------------------------------------------------------------------------

template <int V>
KERNEL void normalize_rows(const Row<V> row, int rows, float eps, const float *x, const float *weight,
                           const float *bias, float *y, float *means, float *scales) {
    const Int n = row.length;
    const v mean_vector =
        row.reduce_rows(rows, Sum{}, LAMBDA(int r, Int j, auto at) { return at.read(x + r * n + j); }) / float(n);
    const PerRow mean = mean_vector;
    const v squares = row.reduce_rows(
        rows, Sum{}, LAMBDA(int r, Int j, auto at) {
            const v deviation = at.keep(at.read(x + r * n + j) - mean[r]);
            return deviation * deviation;
        });
    const v scale_vector = 1 / square_root(squares / float(n) + eps);
    const PerRow scale = scale_vector;
    store(means, mean_vector, rows);
    store(scales, scale_vector, rows);
    for (int r = 0; r < rows; r++)
        row.for_each(LAMBDA(Int j, auto at) {
            at.write(y + r * n + j,
                     (at.read(x + r * n + j) - mean[r]) * scale[r] * at.read(weight + j) + at.read(bias + j));
        });
}

void layer_norm(Thread thread, Int count, Int length, float eps, const float *x, const float *weight, const float *bias,
                float *y, float *means, float *scales) {
    with_row(
        length, LAMBDA(auto row) {
            for_groups(
                thread.first(count), thread.last(count), length, LAMBDA(Int i, int rows) {
                    normalize_rows(row, rows, eps, x + i * length, weight, bias, y + i * length, means + i, scales + i);
                });
        });
}

// Write dx, and add to the gradients of the weight and the bias, which have whole vectors.
template <int V>
KERNEL void normalize_backward_rows(const Row<V> row, int rows, const float *dy, const float *x, const float *weight,
                                    const float *means, const float *scales, float *dx, float *dweight, float *dbias) {
    const Int n = row.length;
    const PerRow mean = load(means, rows), scale = load(scales, rows);
    const auto normalize = LAMBDA(int r, Int j, auto at) {
        return at.keep((at.read(x + r * n + j) - mean[r]) * scale[r]);
    };
    const PerRow offset =
        row.reduce_rows(
            rows, Sum{}, LAMBDA(int r, Int j, auto at) { return at.read(dy + r * n + j) * at.read(weight + j); }) /
        float(n);
    const PerRow slope = row.reduce_rows(
                             rows, Sum{},
                             LAMBDA(int r, Int j, auto at) {
                                 return at.read(dy + r * n + j) * at.read(weight + j) * normalize(r, j, at);
                             }) /
                         float(n);
    row.for_each(LAMBDA(Int j, auto at) {
        const v w = at.read(weight + j);
        v weight_sum = {}, bias_sum = {};
        NO_UNROLL for (int r = 0; r < rows; r++) {
            const v gradient = at.read(dy + r * n + j), unit = normalize(r, j, at);
            weight_sum += gradient * unit;
            bias_sum += gradient;
            at.write(dx + r * n + j, (gradient * w - offset[r] - unit * slope[r]) * scale[r]);
        }
        store(dweight + j, load(dweight + j) + weight_sum);
        store(dbias + j, load(dbias + j) + bias_sum);
    });
}

// `parts` has two rows of `width` floats, a multiple of W, for each of `max_parts` threads. dweight and dbias may be
// null.
void layer_norm_backward(Thread thread, Int count, Int length, const float *dy, const float *x, const float *weight,
                         const float *means, const float *scales, float *dx, float *dweight, float *dbias, float *parts,
                         Int max_parts, Int width) {
    constexpr Int BLOCK_ROWS = 512;  // summed on their own, for accuracy
    const Share worker{thread.index, int(std::min<Int>(thread.count, max_parts))};
    if (thread.is_due() && worker.index < worker.count) {
        float *own = parts + worker.index * 2 * width, *block = thread_scratch(2 * width);
        std::fill_n(own, 2 * width, 0);
        for (Int first = worker.first(count), last = worker.last(count); first < last; first += BLOCK_ROWS) {
            std::fill_n(block, 2 * width, 0);
            with_row(
                length, LAMBDA(auto row) {
                    for_groups(
                        first, std::min(last, first + BLOCK_ROWS), length, LAMBDA(Int i, int rows) {
                            normalize_backward_rows(row, rows, dy + i * length, x + i * length, weight, means + i,
                                                    scales + i, dx + i * length, block, block + width);
                        });
                });
            for (Int j = 0; j < 2 * width; j += W) store(own + j, load(own + j) + load(block + j));
        }
    }
    if (thread.ends_phase()) return;
    const Int vectors = divide_up(length, W);
    for (Int j = thread.first(vectors) * W, end = thread.last(vectors) * W; j < end; j += W) {
        v weight_sum = {}, bias_sum = {};
        for (Int part = 0; part < worker.count; part++) {
            weight_sum += load(parts + part * 2 * width + j);
            bias_sum += load(parts + part * 2 * width + width + j);
        }
        const int lanes = std::min<Int>(W, length - j);
        if (dweight) store(dweight + j, weight_sum, lanes);
        if (dbias) store(dbias + j, bias_sum, lanes);
    }
}

}  // namespace

INSTRUCTION(softmax)
INSTRUCTION(softmax_backward)
INSTRUCTION(layer_norm)
INSTRUCTION(layer_norm_backward)
