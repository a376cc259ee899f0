// Small matrix products whose sizes are known at run time only. Rows may have any stride; nothing is copied or packed.
#pragma once
#include "simd/simd.h"

// ---- C[m][n] = bias[n] + Σ_k A[m][k]·B[n][k]: a linear layer's forward, on torch's weight in place ------------------

INLINE void sum4(v a, v b, v c, v d, float *to, int stride) {
#if defined(__AVX2__) && W == 8
    const __m256 s = _mm256_hadd_ps(_mm256_hadd_ps((__m256)a, (__m256)b), _mm256_hadd_ps((__m256)c, (__m256)d));
    float t[4];
    _mm_storeu_ps(t, _mm_add_ps(_mm256_castps256_ps128(s), _mm256_extractf128_ps(s, 1)));
    UNROLL for (int i = 0; i < 4; i++) to[i * stride] = t[i];
#else
    to[0] = sum(a), to[stride] = sum(b), to[2 * stride] = sum(c), to[3 * stride] = sum(d);
#endif
}

template <int R, int N>
INLINE void dots_tile(int K, const float *A, size_t lda, const float *B, size_t ldb, const float *bias, float *C,
                      size_t ldc) {
    v acc[R][N] = {};
    int k = 0;
    for (; k + W <= K; k += W) {
        v b[N];
        UNROLL for (int n = 0; n < N; n++) {
            b[n] = load(B + n * ldb + k);
            HOLD(b[n]);
        }
        UNROLL for (int r = 0; r < R; r++) {
            v a = load(A + r * lda + k);
            HOLD(a);
            UNROLL for (int n = 0; n < N; n++) acc[r][n] += a * b[n];
        }
    }
    float rest[R][N];
    UNROLL for (int r = 0; r < R; r++) UNROLL for (int n = 0; n < N; n++) rest[r][n] = bias ? bias[n] : 0;
    for (; k < K; k++)
        UNROLL for (int r = 0; r < R; r++)
            UNROLL for (int n = 0; n < N; n++) rest[r][n] += A[r * lda + k] * B[n * ldb + k];
    if constexpr (R == 4) {
        UNROLL for (int n = 0; n < N; n++) {
            float t[4];
            sum4(acc[0][n], acc[1][n], acc[2][n], acc[3][n], t, 1);
            UNROLL for (int r = 0; r < R; r++) C[r * ldc + n] = t[r] + rest[r][n];
        }
    } else
        UNROLL for (int r = 0; r < R; r++)
            UNROLL for (int n = 0; n < N; n++) C[r * ldc + n] = sum(acc[r][n]) + rest[r][n];
}
template <int N>
KERNEL void dots_rows(int M, int K, const float *A, size_t lda, const float *B, size_t ldb, const float *bias, float *C,
                      size_t ldc) {
    int m = 0;
    for (; m + 4 <= M; m += 4) dots_tile<4, N>(K, A + m * lda, lda, B, ldb, bias, C + m * ldc, ldc);
    for (; m < M; m++) dots_tile<1, N>(K, A + m * lda, lda, B, ldb, bias, C + m * ldc, ldc);
}
static void dots(int M, int N, int K, const float *A, size_t lda, const float *B, size_t ldb, const float *bias,
                 float *C, size_t ldc) {
    // Four samples stay in L1 while the weights stream by; weights larger than half of L2 are read only once instead.
    const int rows = (size_t)N * K > 65536 ? M : 4;
    for (int m = 0; m < M; m += rows) {
        const int r = M - m < rows ? M - m : rows;
        int n = 0;
        for (; n + 3 <= N; n += 3)
            dots_rows<3>(r, K, A + m * lda, lda, B + n * ldb, ldb, bias ? bias + n : bias, C + m * ldc + n, ldc);
        for (; n < N; n++)
            dots_rows<1>(r, K, A + m * lda, lda, B + n * ldb, ldb, bias ? bias + n : bias, C + m * ldc + n, ldc);
    }
}

// ---- C[m][n] (+)= Σ_k A(m, k)·B[k][n]: gradients of weights (A = δᵀ) and of inputs (A = δ) --------------------------
// A(m, k) is at A[m·sm + k·sk].

template <int R, int N>
INLINE void sums_tile(int K, const float *A, size_t sm, size_t sk, const float *B, size_t ldb, float *C, size_t ldc,
                      bool add) {
    v acc[R][N] = {};
    if (add)
        UNROLL for (int r = 0; r < R; r++) UNROLL for (int n = 0; n < N; n++) acc[r][n] = load(C + r * ldc + n * W);
    NO_UNROLL for (int k = 0; k < K; k++) {  // unrolled, GCC loads too far ahead and spills
        if constexpr (N > 2) {               // keep the broadcast scalars in registers and stream the vectors
            v a[R];
            UNROLL for (int r = 0; r < R; r++) a[r] = all(A[r * sm + k * sk]);
            UNROLL for (int n = 0; n < N; n++) {
                v b = load(B + k * ldb + n * W);
                HOLD(b);
                UNROLL for (int r = 0; r < R; r++) acc[r][n] += a[r] * b;
            }
        } else {
            v b[N];
            UNROLL for (int n = 0; n < N; n++) {
                b[n] = load(B + k * ldb + n * W);
                HOLD(b[n]);
            }
            UNROLL for (int r = 0; r < R; r++) {
                v a = all(A[r * sm + k * sk]);
                UNROLL for (int n = 0; n < N; n++) acc[r][n] += a * b[n];
            }
        }
    }
    UNROLL for (int r = 0; r < R; r++) UNROLL for (int n = 0; n < N; n++) store(C + r * ldc + n * W, acc[r][n]);
}
template <int N, int MAX_ROWS>
KERNEL void sums_rows(int M, int K, const float *A, size_t sm, size_t sk, const float *B, size_t ldb, float *C,
                      size_t ldc, bool add) {
    for (int left = (M + MAX_ROWS - 1) / MAX_ROWS, m = 0; left; left--) {  // balanced: 7 rows are 4 and 3, not 6 and 1
        const int r = (M - m + left - 1) / left;
#define ROWS(r) \
    case r: if constexpr (r <= MAX_ROWS) sums_tile<r, N>(K, A + m * sm, sm, sk, B, ldb, C + m * ldc, ldc, add); break;
        switch (r) { ROWS(1) ROWS(2) ROWS(3) ROWS(4) ROWS(5) ROWS(6) }
#undef ROWS
        m += r;
    }
}
static void sums(int M, int N, int K, const float *A, size_t sm, size_t sk, const float *B, size_t ldb, float *C,
                 size_t ldc, bool add) {
    int n = 0;
    for (; n + 2 * W <= N; n += 2 * W) sums_rows<2, 6>(M, K, A, sm, sk, B + n, ldb, C + n, ldc, add);
    for (; n + W <= N; n += W) sums_rows<1, 6>(M, K, A, sm, sk, B + n, ldb, C + n, ldc, add);
    for (; n < N; n++)
        for (int m = 0; m < M; m++) {
            float s = add ? C[m * ldc + n] : 0;
            for (int k = 0; k < K; k++) s += A[m * sm + k * sk] * B[k * ldb + n];
            C[m * ldc + n] = s;
        }
}

// The same for whole vectors of columns, a few of them for each row at once: the products of a Winograd convolution.
static void block_product(int M, int N, int K, const float *A, const float *B, float *C) {
    int n = 0;
    if (W == 8)
        for (; n + 4 * W <= N; n += 4 * W) sums_rows<4, 3>(M, K, A, K, 1, B + n, N, C + n, N, false);
    for (; n + 2 * W <= N; n += 2 * W) sums_rows<2, 6>(M, K, A, K, 1, B + n, N, C + n, N, false);
    for (; n < N; n += W) sums_rows<1, 6>(M, K, A, K, 1, B + n, N, C + n, N, false);
}
