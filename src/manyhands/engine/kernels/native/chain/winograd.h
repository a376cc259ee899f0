// Winograd's minimal filtering in one dimension (Lavin & Gray 2016, arXiv:1509.09308): m outputs of a filter of K taps
// by T = m + K − 1 products, y = Aᵀ[(G·g) ⊙ (Bᵀ·d)]. Polynomials are evaluated at 0, ±1, ±2, for T = 8 at ±½ too, and
// at ∞.
//
// In two dimensions, with T×T tiles, the products per output (K² in a direct convolution) are
//
//              T = 6   T = 8
//   3×3, of 9   2.25    1.78
//   5×5, of 25  9       4
//
// at the cost of a gradient error of 1e-6 instead of 3e-7 (T = 8).
#pragma once
#include "simd/simd.h"

INLINE void winograd_in(const v (&d)[6], v (&y)[6]) {  // Bᵀ·d
    const v a = d[4] - all(4) * d[2], b = d[3] - all(4) * d[1], e = d[4] - d[2], f = all(2) * (d[3] - d[1]);
    y[0] = all(4) * d[0] - all(5) * d[2] + d[4];
    y[1] = a + b, y[2] = a - b, y[3] = e + f, y[4] = e - f;
    y[5] = all(4) * d[1] - all(5) * d[3] + d[5];
}
INLINE void winograd_in(const v (&d)[8], v (&y)[8]) {
    const v a = d[2] + d[6] - all(4.25f) * d[4], b = d[1] + d[5] - all(4.25f) * d[3];
    const v e = all(0.25f) * d[2] - all(1.25f) * d[4] + d[6], f = all(0.5f) * d[1] - all(2.5f) * d[3] + all(2) * d[5];
    const v g = all(4) * d[2] - all(5) * d[4] + d[6], h = all(2) * d[1] - all(2.5f) * d[3] + all(0.5f) * d[5];
    y[0] = d[0] - d[6] + all(5.25f) * (d[4] - d[2]);
    y[1] = a + b, y[2] = a - b, y[3] = e + f, y[4] = e - f, y[5] = g + h, y[6] = g - h;
    y[7] = d[7] - d[1] + all(5.25f) * (d[3] - d[5]);
}

template <int m> INLINE void winograd_out(const v (&a)[6], v (&y)[m]) {  // Aᵀ·a
    const v s = a[1] + a[2], d = a[1] - a[2], s2 = a[3] + a[4], d2 = a[3] - a[4];
    y[0] = a[0] + s + s2;
    y[1] = d + all(2) * d2;
    if constexpr (m == 4) y[2] = s + all(4) * s2, y[3] = d + all(8) * d2;
    y[m - 1] += a[5];
}
template <int m> INLINE void winograd_out(const v (&a)[8], v (&y)[m]) {
    const v s = a[1] + a[2], d = a[1] - a[2], s2 = a[3] + a[4], d2 = a[3] - a[4], sh = a[5] + a[6], dh = a[5] - a[6];
    y[0] = a[0] + s + s2 + sh;
    y[1] = d + all(2) * d2 + all(0.5f) * dh;
    y[2] = s + all(4) * s2 + all(0.25f) * sh;
    y[3] = d + all(8) * d2 + all(0.125f) * dh;
    if constexpr (m == 6) y[4] = s + all(16) * s2 + all(0.0625f) * sh, y[5] = d + all(32) * d2 + all(0.03125f) * dh;
    y[m - 1] += a[7];
}

// Σ g[k]·pᵏ over even and over odd k: at −p the odd ones change their sign.
template <int K> INLINE void at_point(const v (&g)[K], float p, float scale, v &plus, v &minus) {
    v even = g[0] + all(p * p) * g[2], odd = all(p) * g[1];
    if constexpr (K == 5) even += all(p * p * p * p) * g[4], odd += all(p * p * p) * g[3];
    plus = all(scale) * (even + odd), minus = all(scale) * (even - odd);
}
template <int T, int K> INLINE void winograd_weights(const v (&g)[K], v (&u)[T]) {  // G·g
    u[T - 1] = g[K - 1];
    if constexpr (T == 6) {
        u[0] = all(1 / 4.f) * g[0];
        at_point(g, 1, -1 / 6.f, u[1], u[2]), at_point(g, 2, 1 / 24.f, u[3], u[4]);
    } else {
        u[0] = g[0];
        at_point(g, 1, -2 / 9.f, u[1], u[2]), at_point(g, 2, 1 / 90.f, u[3], u[4]),
            at_point(g, 0.5f, 32 / 45.f, u[5], u[6]);
    }
}
