// Products with a dense matrix that is mostly zero, such as bags of words. They read it once and skip its zeros, so the
// other factor must be finite.
#include "runtime/program.h"

namespace {

// One bit for each lane that is not zero.
INLINE uint64_t find_nonzero(v x) {
#if defined(__AVX512F__) && W == 16
    return _mm512_cmp_ps_mask((__m512)x, _mm512_setzero_ps(), _CMP_NEQ_UQ);
#elif defined(__AVX2__) && W == 8
    return _mm256_movemask_ps(_mm256_cmp_ps((__m256)x, _mm256_setzero_ps(), _CMP_NEQ_UQ));
#else
    uint64_t bits = 0;
    for (int i = 0; i < W; i++) bits |= uint64_t(x[i] != 0) << i;
    return bits;
#endif
}

// Call f(k) for each x[k] that is not zero, from `first` to before `last`. The `next` row is fetched meanwhile.
template <class F> INLINE void for_nonzero(const float *x, const float *next, Int first, Int last, F f) {
    for (Int k = first; k < last; k += 64) {
        uint64_t bits = 0;
        for_vectors(
            std::min<Int>(64, last - k), LAMBDA(Int j, int lanes) {
                __builtin_prefetch(next + k + j, 0, 2);
                bits |= find_nonzero(load(x + k + j, lanes)) << j;
            });
        for (; bits; bits &= bits - 1) f(k + __builtin_ctzll(bits));
    }
}

INLINE void add_row(Int n, float factor, const float *from, float *to) {
    for_vectors(
        n, LAMBDA(Int j, int lanes) { store(to + j, load(to + j, lanes) + factor * load(from + j, lanes), lanes); });
}

// C = X·B, where X is rows × depth. All are contiguous.
void sparse_product(Thread thread, Int rows, Int depth, Int columns, const float *x, const float *b, float *c) {
    for (Int i = thread.first(rows), end = thread.last(rows); i < end; i++) {
        const float *row = x + i * depth;
        std::fill_n(c + i * columns, columns, 0.0f);
        for_nonzero(
            row, row + depth, 0, depth, LAMBDA(Int k) { add_row(columns, row[k], b + k * columns, c + i * columns); });
    }
}

// C = Xᵀ·B. Threads divide the columns of X. Blocks of rows are summed apart, which keeps long sums accurate.
void sparse_transposed_product(Thread thread, Int rows, Int depth, Int columns, const float *x, const float *b,
                               float *c) {
    constexpr Int BLOCK = 4096;
    const Int first = thread.first(depth), last = thread.last(depth), size = (last - first) * columns;
    for (Int top = 0; top < rows; top += BLOCK) {
        float *sums = top ? thread_scratch(size) : c + first * columns;
        std::fill_n(sums, size, 0.0f);
        for (Int i = top; i < std::min(rows, top + BLOCK); i++) {
            const float *row = x + i * depth;
            for_nonzero(
                row, row + depth, first, last,
                LAMBDA(Int k) { add_row(columns, row[k], b + i * columns, sums + (k - first) * columns); });
        }
        if (top) add_row(size, 1, sums, c + first * columns);
    }
}

}  // namespace

INSTRUCTION(sparse_product)
INSTRUCTION(sparse_transposed_product)
