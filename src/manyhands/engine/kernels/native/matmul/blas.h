// Matrix products by torch's BLAS: MKL on Intel's processors, and Accelerate on Apple's, which alone reaches their
// matrix unit. Python hands over its functions, so nothing is linked.
#pragma once
#include <climits>

#include "matmul/product.h"

struct Blas {
    // Its matrices are stored by columns.
    void (*sgemm)(const char *a_form, const char *b_form, const int *rows, const int *columns, const int *depth,
                  const float *scale, const float *a, const int *a_stride, const float *b, const int *b_stride,
                  const float *c_scale, float *c, const int *c_stride);
    // For the calling thread only; returns the previous setting. Accelerate has none.
    int (*set_threads)(int);

    bool is_mkl() const { return set_threads; }
};
inline Blas blas = {};

// The form is 'N' for contiguous rows, 'T' for contiguous columns, and 0 if BLAS cannot address the matrix.
struct BlasLayout {
    char form;
    int stride;
};

INLINE BlasLayout find_blas_layout(Int rows, Int columns, StridedMatrix m) {
    if (std::max({rows, columns, m.row, m.column}) > INT_MAX) return {};
    if (m.column == 1 && (rows == 1 || m.row >= columns)) return {'N', int(std::max(m.row, columns))};
    if (m.row == 1 && (columns == 1 || m.column >= rows)) return {'T', int(std::max(m.column, rows))};
    return {};
}

// Rows of B that are whole pages apart share few sets of Intel's caches. For up to about 192 rows of A, MKL
// then loses up to half of its speed, and packed panels do not.
INLINE bool has_cache_conflicts(const MatrixProduct &p) {
    return W == 16 && p.b.row % 1024 == 0 && p.depth >= 256 && p.rows >= 96 && p.rows <= 192;
}

// With AVX2, MKL waits for a weight that no cache holds, while `multiply_packed` fetches it during the arithmetic. For
// so many rows that gains 2 to 17 %. With half or twice as many, MKL is up to a fifth faster.
INLINE bool waits_for_weight(const MatrixProduct &p) {
    const Int weight = p.depth * p.columns;
    return W == 8 && p.depth >= 256 && weight >= 1 << 16 && p.rows >= 96 && p.rows <= (weight >= 1 << 18 ? 264 : 192);
}

// Not measured: Apple's matrix unit works on blocks of 32 × 32, and its operands pass through the second cache.
INLINE bool suits_accelerate(Int rows, Int columns, Int depth) {
    return blas.sgemm && !blas.is_mkl() && rows * columns * depth >= 1 << 20 && std::min({rows, columns, depth}) >= 32;
}

// Measured on Skylake-SP. Our tiles start sooner, and do not copy A for a few columns. MKL uses the caches better.
INLINE bool suits_mkl(const MatrixProduct &p) {
    if (!blas.is_mkl()) return false;
    const char a_form = find_blas_layout(p.rows, p.depth, p.a).form;
    const char b_form = find_blas_layout(p.depth, p.columns, p.b).form;
    const Int size = p.rows * p.columns, work = size * p.depth;
    if (work < 16384) return false;
    if (W == 16 && work <= 262144 && size <= 8192 && std::max(p.rows, p.columns) <= 256) return false;
    if (a_form == 'T') return true;
    if (has_cache_conflicts(p) || waits_for_weight(p)) return false;
    if (b_form == 'N') return p.columns >= (W == 16 ? 128 : 32) || p.depth * p.columns > 8192;
    if (p.depth < 16) return true;
    return p.columns >= 12 * W && (p.rows > 8 * W || p.depth < 512);
}

// Compute the product on this thread if BLAS can address its matrices; return whether it did.
INLINE bool try_blas(const MatrixProduct &p) {
    const BlasLayout a = find_blas_layout(p.rows, p.depth, p.a), b = find_blas_layout(p.depth, p.columns, p.b);
    const BlasLayout c = find_blas_layout(p.rows, p.columns, {p.c, p.c_row, 1});
    if (!a.form || !b.form || c.form != 'N') return false;

    if (p.addend && p.addend != p.c) {
        for (Int i = 0; i < p.rows; i++) {
            const float *from = p.addend + i * p.addend_row;
            float *to = p.c + i * p.c_row;
            for_vectors(p.columns, LAMBDA(Int j, int lanes) { store(to + j, load(from + j, lanes), lanes); });
        }
    }
    const int rows = p.rows, columns = p.columns, depth = p.depth, threads = blas.is_mkl() ? blas.set_threads(1) : 0;
    const float c_scale = p.addend ? 1 : 0;
    blas.sgemm(&b.form, &a.form, &columns, &rows, &depth, &p.scale, p.b.data, &b.stride, p.a.data, &a.stride, &c_scale,
               p.c, &c.stride);
    if (blas.is_mkl()) blas.set_threads(threads);
    return true;
}
