// Leaves out the parts of a matrix product that are exactly zero, as the gradients of padding, of ignored labels and of
// tokens that no head reads are. They are found in each call, and the rest is gathered into dense blocks.
//
// Zero times infinity is NaN, and stays so: one of the zero rows is computed for all, and a term of a sum is left out
// only if its other factor is finite.
#pragma once
#include "matmul/product.h"
#include "simd/lanes.h"

namespace zero_rows {

using Multiply = void (*)(const MatrixProduct &);

// Gathering an element takes about as long as a few dozen multiplications, so a smaller or thinner product stays whole.
constexpr Int MIN_WORK = 1 << 21, MIN_WIDTH = 64;
// At least one in so many rows or terms has to be zero.
constexpr Int MIN_ZERO_SHARE = 8;
// So many are looked at first, and one of them has to be.
constexpr Int SAMPLES = 48;
// A gathered block has at most so many rows, each of at most so many floats. Two of them take 4 MB.
constexpr Int MAX_ROWS = 512, MAX_LENGTH = 1024;
// The spare line keeps gathered rows from sharing the cache's sets.
constexpr Int SPARE = 16;

INLINE bool has_any(vi flags) {
    int any = 0;
    UNROLL for (int i = 0; i < W; i++)
        any |= flags[i];
    return any;
}

// Most rows that are not zero show it at once.
KERNEL bool is_zero(const float *row, Int length) {
    for (Int first = 0, count = W; first < length; first += count, count = 16 * W) {
        vi bits = {};
        const float *part = row + first;
        for_vectors(std::min(count, length - first), LAMBDA(Int j, int lanes) { bits |= (vi)load(part + j, lanes); });
        if (has_any(bits & alli(0x7FFFFFFF))) return false;
    }
    return true;
}

KERNEL bool is_finite(const float *row, Int length) {
    const vi exponent = alli(0x7F800000);
    vi flags = {};
    for_vectors(length, LAMBDA(Int j, int lanes) { flags |= ((vi)load(row + j, lanes) & exponent) == exponent; });
    return !has_any(flags);
}

// The numbers of the rows that have to be computed, in order, and then those of the others.
struct Selection {
    const Int *numbers;
    Int kept;
};

template <class F> INLINE Selection select_rows(Int count, F is_needless) {
    static thread_local Array<Int> numbers;
    // Each look is a miss of the cache. The golden ratio spreads the samples evenly, whatever the period of the zeros.
    bool has_zeros = count <= SAMPLES;
    for (uint32_t i = 0; i < SAMPLES && !has_zeros; i++) has_zeros = is_needless(Int(i * 0x9E3779B9u) * count >> 32);
    if (!has_zeros) return {nullptr, count};
    if (numbers.size < (size_t)count) numbers.resize(count);
    Int kept = 0, last = count;
    for (Int i = 0; i < count; i++) numbers.data[is_needless(i) ? --last : kept++] = i;
    return {numbers.data, kept};
}

INLINE bool pays(Selection selection, Int count) { return (count - selection.kept) * MIN_ZERO_SHARE >= count; }

// The size of the fewest equal parts of n that are at most `limit`, in whole cache lines.
INLINE Int choose_part(Int n, Int limit) { return divide_up(divide_up(n, divide_up(n, limit)), SPARE) * SPARE; }

KERNEL void gather(const float *from, Int from_row, const Int *numbers, Int rows, Int length, float *to, Int to_row) {
    for (Int i = 0; i < rows; i++) std::memcpy(to + i * to_row, from + numbers[i] * from_row, length * sizeof(float));
}

// Write `length` results and their addend to a row of C, from a column on.
KERNEL void write_row(const MatrixProduct &p, Int row, Int column, Int length, const float *from) {
    float *c = p.c + row * p.c_row + column;
    if (!p.addend) return (void)std::memcpy(c, from, length * sizeof(float));
    const float *addend = p.addend + row * p.addend_row + column;
    for_vectors(
        length, LAMBDA(Int j, int lanes) { store(c + j, load(from + j, lanes) + load(addend + j, lanes), lanes); });
}

// For a gradient of inputs: the rows of A are contiguous, and those that are zero all give the same.
inline bool try_rows(const MatrixProduct &p, Multiply multiply) {
    if (p.a.column != 1 || p.columns < MIN_WIDTH) return false;
    const Selection selection = select_rows(p.rows, LAMBDA(Int i) { return is_zero(p.a.from(i, 0).data, p.depth); });
    if (!pays(selection, p.rows)) return false;

    const Int count = selection.kept + 1, height = choose_part(count, MAX_ROWS);
    const Int depth = choose_part(p.depth, MAX_LENGTH), width = choose_part(p.columns, MAX_LENGTH);
    const Int a_row = depth + SPARE, c_row = width + SPARE;
    float *a = thread_scratch(height * (a_row + c_row)), *c = a + height * a_row;
    for (Int first = 0; first < count; first += height) {
        const Int rows = std::min(height, count - first), *numbers = selection.numbers + first;
        for (Int j = 0; j < p.columns; j += width) {
            const Int columns = std::min(width, p.columns - j);
            for (Int k = 0; k < p.depth; k += depth) {
                const Int length = std::min(depth, p.depth - k);
                if (!j || depth < p.depth) gather(p.a.data + k, p.a.row, numbers, rows, length, a, a_row);
                const float *addend = k ? c : nullptr;
                multiply({rows, columns, length, {a, a_row, 1}, p.b.from(k, j), c, c_row, addend, c_row, p.scale});
            }
            const Int written = first + rows < count ? rows : p.rows - first;
            for (Int i = 0; i < written; i++) write_row(p, numbers[i], j, columns, c + std::min(i, rows - 1) * c_row);
        }
    }
    return true;
}

// For a gradient of weights: each term of the sums has a contiguous column of A and row of B, either of which is zero.
inline bool try_terms(const MatrixProduct &p, Multiply multiply) {
    if (p.a.row != 1 || p.b.column != 1 || std::min(p.rows, p.columns) < MIN_WIDTH) return false;
    const Selection selection = select_rows(
        p.depth, LAMBDA(Int k) {
            const float *a = p.a.from(0, k).data, *b = p.b.from(k, 0).data;
            return is_zero(a, p.rows) ? is_finite(b, p.columns) : is_zero(b, p.columns) && is_finite(a, p.rows);
        });
    if (!pays(selection, p.depth)) return false;

    const Int count = std::max<Int>(selection.kept, 1), depth = choose_part(count, MAX_ROWS);
    const Int height = choose_part(p.rows, MAX_LENGTH), width = choose_part(p.columns, MAX_LENGTH);
    const Int a_column = height + SPARE, b_row = width + SPARE;
    float *a = thread_scratch(depth * (a_column + b_row)), *b = a + depth * a_column;
    for (Int k = 0; k < count; k += depth) {
        const Int terms = std::min(depth, count - k), *numbers = selection.numbers + k;
        for (Int i = 0; i < p.rows; i += height) {
            const Int rows = std::min(height, p.rows - i);
            gather(p.a.data + i, p.a.column, numbers, terms, rows, a, a_column);
            for (Int j = 0; j < p.columns; j += width) {
                const Int columns = std::min(width, p.columns - j);
                if (!i || width < p.columns) gather(p.b.data + j, p.b.row, numbers, terms, columns, b, b_row);
                float *c = p.c + i * p.c_row + j;
                const float *addend = k ? c : p.addend ? p.addend + i * p.addend_row + j : nullptr;
                const Int addend_row = k ? p.c_row : p.addend_row;
                multiply(
                    {rows, columns, terms, {a, 1, a_column}, {b, b_row, 1}, c, p.c_row, addend, addend_row, p.scale});
            }
        }
    }
    return true;
}

// Compute the product through `multiply` if enough of it is zero; return whether it did. It uses `thread_scratch`.
INLINE bool try_product(const MatrixProduct &p, Multiply multiply) {
    return p.rows * p.columns * p.depth >= MIN_WORK && (try_rows(p, multiply) || try_terms(p, multiply));
}

}  // namespace zero_rows
