// What softmax, layer normalization and attention share.
#pragma once
#include "simd/functions.h"
#include "simd/lanes.h"

// What a softmax subtracts, given the maximum. If a row of −∞ `is_safe`, it gets zeros; otherwise NaN.
INLINE v choose_shift(v maximum, bool is_safe) {
    return is_safe ? (maximum == all(-INFINITY) ? v{} : maximum) : maximum;
}
// The factor that normalizes a row with this sum of exponentials, which is 0 only for a safe row of −∞.
INLINE v invert_sum(v sum) { return sum == v{} ? v{} : 1 / sum; }

// The kernels below call f(place, access) for each vector of a row; `access` is a `Tail` for the last one, else
// `Whole`.
struct Whole {
    v read(const float *p, float = 0) const { return load(p); }
    void write(float *p, v x) const { store(p, x); }
    v keep(v x) const { return x; }
};
struct Sum {
    static constexpr float NEUTRAL = 0;
    v operator()(v a, v b) const { return a + b; }
};
struct Maximum {
    static constexpr float NEUTRAL = -INFINITY;
    v operator()(v a, v b) const { return larger(a, b); }
};

// Rows of V vectors, or of any length if V is 0.
template <int V> struct Row {
    const Int length, last = (V ? V - 1 : (length - 1) / W) * W;
    const Tail tail{int(length - last)};

    template <class F> __attribute__((always_inline)) void for_each(F f) const {
        const Int end = count_whole();
        _Pragma("GCC unroll 3") for (Int j = 0; j < end; j += W) f(j, Whole{});
        f(end, tail);
    }

    // Combine the values of f lane by lane. Long rows go in blocks, which keeps sums accurate.
    template <class Combine, class F> __attribute__((always_inline)) v reduce(Combine combine, F f) const {
        constexpr Int BLOCK = 256 * W;
        const Int end = count_whole();
        v total = all(Combine::NEUTRAL);
        Int j = 0;
        while (j + 4 * W <= end) {
            v parts[4];
            UNROLL for (v &part : parts)
                part = all(Combine::NEUTRAL);
            NO_UNROLL for (const Int stop = std::min(end, j + BLOCK); j + 4 * W <= stop; j += 4 * W) UNROLL
                for (int i = 0; i < 4; i++) parts[i] = combine(parts[i], f(j + i * W, Whole{}));
            total = combine(total, combine(combine(parts[0], parts[1]), combine(parts[2], parts[3])));
        }
        UNROLL for (int i = 0; i < 3; i++)
            if (j + i * W < end) total = combine(total, f(j + i * W, Whole{}));
        return combine(total, f(end, tail));
    }

    // Lane r of the result combines the values of f(r, place, access) over row r, for up to W rows.
    template <class Combine, class F>
    __attribute__((always_inline)) v reduce_rows(int rows, Combine combine, F f) const {
        v totals[W];
        NO_UNROLL for (int r = 0; r < rows; r++)
            totals[r] = reduce(combine, LAMBDA(Int j, auto access) { return f(r, j, access); });
        NO_UNROLL for (int r = rows; r < W; r++)
            totals[r] = totals[0];
        return reduce_each(totals, combine);
    }

    Int count_whole() const { return V ? (V - 1) * W : last; }
};

// Call f with the `Row` for this length.
template <class F> INLINE void with_row(Int length, F f) {
    if (length <= W) f(Row<1>{length});
    else if (length <= 2 * W) f(Row<2>{length});
    else if (length <= 3 * W) f(Row<3>{length});
    else if (length <= 4 * W) f(Row<4>{length});
    else f(Row<0>{length});
}

// One number for each of W rows.
struct PerRow {
    float values[W];
    PerRow(v x) { store(values, x); }
    float operator[](int r) const { return values[r]; }
};
