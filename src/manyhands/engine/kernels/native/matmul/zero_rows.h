// Finds the parts of a matrix product that are exactly zero, as the gradients of padding, of ignored labels and of
// tokens that no head reads are. The tasks search together, so that they can divide the rest evenly.
#pragma once
#include "matmul/stored.h"
#include "simd/functions.h"

namespace zero_rows {

// Looking at an element takes about as long as a few dozen multiplications, so a smaller or thinner product stays
// whole.
constexpr Int MIN_WORK = 1 << 21, MIN_WIDTH = 64;
// At least one in so many rows or terms has to be needless.
constexpr Int MIN_SHARE = 16;
// So many are looked at first, and one of them has to be zero.
constexpr Int SAMPLES = 48;

// Most rows that are not zero show it at once.
template <Format F> KERNEL bool is_zero_in(const void *row, Int length) {
    for (Int first = 0, count = W; first < length; first += count, count = 16 * W) {
        vi bits = {};
        for_vectors(
            std::min(count, length - first),
            LAMBDA(Int j, int lanes) { bits |= (vi)load_as<F>(row, first + j, lanes); });
        if (math::any((bits & alli(0x7FFFFFFF)) != 0)) return false;
    }
    return true;
}

template <Format F> KERNEL bool is_finite_in(const void *row, Int length) {
    const vi exponent = alli(0x7F800000);
    vi flags = {};
    for_vectors(length, LAMBDA(Int j, int lanes) { flags |= ((vi)load_as<F>(row, j, lanes) & exponent) == exponent; });
    return !math::any(flags);
}

// Both look at contiguous numbers from the first element on.
INLINE bool is_zero(StoredMatrix x, Int length) { return FOR_FORMAT(x.format, is_zero_in)(x.data, length); }
INLINE bool is_finite(StoredMatrix x, Int length) { return FOR_FORMAT(x.format, is_finite_in)(x.data, length); }

// Return those of the indices that have to be computed; the others follow in the same list, which is valid until this
// thread's next call. If too few are needless, return all without a list.
template <class F> INLINE Indices select(Indices all, F is_needless) {
    static thread_local Array<Int> list;
    if (list.size < (size_t)all.count) list.resize(all.count);
    Int kept = 0, last = all.count;
    for (Int i = 0; i < all.count; i++) list.data[is_needless(i) ? --last : kept++] = all[i];
    return (all.count - kept) * MIN_SHARE >= all.count ? Indices{kept, 0, list} : all;
}

// The same for a costly test, which may take a phase. All tasks call it, at most once in an instruction.
template <class F> INLINE Indices search(Thread &thread, Indices all, F is_needless) {
    // Each look is a miss of the cache. The golden ratio spreads the samples evenly, whatever the period of the zeros.
    bool has_zeros = false;
    for (uint32_t i = 0; i < SAMPLES && !has_zeros; i++)
        has_zeros = is_needless(Int(i * 0x9E3779B9u) * all.count >> 32);
    if (!has_zeros) return all;
    if (thread.count == 1) return select(all, is_needless);
    if (thread.is_due()) {
        const Int first = thread.first(all.count), count = thread.last(all.count) - first;
        float *const answers = thread.keep(count);
        for (Int i = 0; i < count; i++) answers[i] = is_needless(first + i);
    }
    if (thread.ends_phase()) return all;
    Share owner{-1, thread.count};
    Int first = 0, last = 0;
    return select(
        all, LAMBDA(Int i) {
            while (i == last) owner.index++, first = last, last = owner.last(all.count);
            return thread.kept_by(owner.index)[i - first];
        });
}

// For a gradient of inputs, whose A has contiguous rows.
inline Indices find_rows(Thread &thread, const StoredProduct &p) {
    if (p.columns < MIN_WIDTH) return p.rows;
    return search(thread, p.rows, [&](Int i) { return is_zero(p.a.from(p.rows[i], p.terms.first), p.terms.count); });
}

// For a gradient of weights. Zero times infinity is NaN, so a term is left out only if its other factor is finite.
inline Indices find_terms(Thread &thread, const StoredProduct &p) {
    if (p.a.row != 1 || p.b.column != 1 || std::min(p.rows.count, p.columns) < MIN_WIDTH) return p.terms;
    Indices terms = search(thread, p.terms, [&](Int k) {
        const StoredMatrix a = p.a.from(p.rows.first, p.terms[k]), b = p.b.from(p.terms[k], 0);
        return is_zero(a, p.rows.count) ? is_finite(b, p.columns) : is_zero(b, p.columns) && is_finite(a, p.rows.count);
    });
    terms.count = std::max<Int>(terms.count, 1);
    return terms;
}

}  // namespace zero_rows
