// Elementary functions of vectors, to a few units in the last place, with the C library's results for NaN and infinity.
// The polynomials of exp, log and sin are those of Arm's Optimized Routines; that of expm1 is Cephes'.
#pragma once
#include "runtime/program.h"

namespace math {

typedef VECTOR(uint32_t, W) vu;

// Adding this rounds a number below 2²² to an integer, which then stands in the lowest bits.
constexpr float ROUNDER = 0x1.8p23f;

// a · b + c with one rounding, whatever the compiler's options are.
INLINE v fma(v a, v b, v c) {
#if defined(__AVX512F__) && W == 16
    return (v)_mm512_fmadd_ps((__m512)a, (__m512)b, (__m512)c);
#elif defined(__AVX2__) && W == 8
    return (v)_mm256_fmadd_ps((__m256)a, (__m256)b, (__m256)c);
#elif defined(__ARM_NEON) && W == 8
    const Halves x = split(a), y = split(b), z = split(c);
    return join(vfmaq_f32(z.low, x.low, y.low), vfmaq_f32(z.high, x.high, y.high));
#else
    for (int i = 0; i < W; i++) c[i] = std::fma(a[i], b[i], c[i]);
    return c;
#endif
}
INLINE bool any(vi condition) {
#if defined(__AVX512F__) && W == 16
    return _mm512_test_epi32_mask((__m512i)condition, (__m512i)condition);
#elif defined(__AVX2__) && W == 8
    return _mm256_movemask_ps((__m256)condition);
#else
    int found = 0;
    for (int i = 0; i < W; i++) found |= condition[i];
    return found;
#endif
}
INLINE v abs(v x) { return (v)((vu)x & 0x7FFFFFFFu); }
INLINE v with_sign_of(v magnitude, v x) { return (v)((vu)magnitude | ((vu)x & 0x80000000u)); }

// Both keep a NaN in x. GCC 12 does not find the single instruction by itself.
INLINE v at_most(v x, v bound) {
#if defined(__AVX512F__) && W == 16
    return (v)_mm512_maskz_min_ps(0xFFFF, (__m512)bound, (__m512)x);
#elif defined(__AVX2__) && W == 8
    return (v)_mm256_min_ps((__m256)bound, (__m256)x);
#else
    return bound < x ? bound : x;
#endif
}
INLINE v at_least(v x, v bound) {
#if defined(__AVX512F__) && W == 16
    return (v)_mm512_maskz_max_ps(0xFFFF, (__m512)bound, (__m512)x);
#elif defined(__AVX2__) && W == 8
    return (v)_mm256_max_ps((__m256)bound, (__m256)x);
#else
    return bound > x ? bound : x;
#endif
}
INLINE v at_most(v x, float bound) { return at_most(x, all(bound)); }
INLINE v at_least(v x, float bound) { return at_least(x, all(bound)); }

// To the nearest integer, and to the even one of two.
INLINE v round(v x) { return abs(x) < 0x1p23f ? with_sign_of(abs(x) + 0x1p23f - 0x1p23f, x) : x; }
INLINE v floor(v x) { return round(x) > x ? round(x) - 1 : round(x); }
INLINE v trunc(v x) { return with_sign_of(floor(abs(x)), x); }

// x = n · ln 2 + rest. `power` is 2ⁿ for n from −126 to 127, and zero for −127.
struct Reduced {
    v n, rest, power;
};
INLINE Reduced reduce_by_ln2(v x) {
    const v shifted = x * 0x1.715476p+0f + (ROUNDER + 127), n = shifted - (ROUNDER + 127);
    return {n, x - n * 0x1.62e4p-1f - n * 0x1.7f7d1cp-20f, (v)((vu)shifted << 23)};
}
INLINE v exp_near_zero(v r) {
    return ((((0x1.0e4020p-7f * r + 0x1.573e2ep-5f) * r + 0x1.555e66p-3f) * r + 0x1.fffdb6p-2f) * r + 0x1.ffffecp-1f) *
               r +
           1;
}
INLINE v expm1_near_zero(v r) {
    const v p = ((1.9875691500e-4f * r + 1.3981999507e-3f) * r + 8.3334519073e-3f) * r + 4.1665795894e-2f;
    return ((p * r + 1.6666665459e-1f) * r + 0.5f) * (r * r) + r;
}

// eˣ for x ≤ 88. It is exactly zero below −88, so it suits terms of sums, but no result whose logarithm may be taken.
INLINE v exp_bounded(v x) {
    const Reduced e = reduce_by_ln2(at_least(x, -88));
    return exp_near_zero(e.rest) * e.power;
}
// `factor` · 2ⁿ for |n| ≤ 252.
INLINE v scale_by_power_of_two(v factor, v n) {
#if defined(__AVX512F__) && W == 16
    return (v)_mm512_maskz_scalef_ps(0xFFFF, (__m512)factor, (__m512)n);
#else
    const vu exponent = (vu)(n + (ROUNDER + 254)) & 511, half = exponent >> 1;
    return factor * (v)(half << 23) * (v)((exponent - half) << 23);
#endif
}
INLINE v exp(v x) {
    const Reduced e = reduce_by_ln2(at_most(at_least(x, -105), 89));
    // An underflow takes Intel's processors a hundred cycles, which masked scores would pay in every vector.
    return scale_by_power_of_two(x < -104 ? all(0) : exp_near_zero(e.rest), e.n);
}
// eˣ − 1 for |x| ≤ 87.
INLINE v expm1_bounded(v x) {
    const Reduced e = reduce_by_ln2(x);
    return expm1_near_zero(e.rest) * e.power + (e.power - 1);
}
INLINE v expm1(v x) { return x > 80 ? exp(x) : expm1_bounded(at_least(x, -80)); }

INLINE v log(v x) {
    const vi is_tiny = x < 0x1p-126f;
    const vu bits = (vu)(is_tiny ? x * 0x1p23f : x) - 0x3F2AAAABu;  // the mantissa lies between 2/3 and 4/3
    const v n = __builtin_convertvector((vi)bits >> 23, v) - (is_tiny ? all(23) : all(0));
    const v r = (v)((bits & 0x7FFFFFu) + 0x3F2AAAABu) - 1;
    const v p = ((-0x1.3e737cp-3f * r + 0x1.5a9aa2p-3f) * r - 0x1.4f9934p-3f) * r + 0x1.961348p-3f;
    const v y =
        (((p * r - 0x1.00187cp-2f) * r + 0x1.555d7cp-2f) * r - 0x1.ffffc8p-2f) * (r * r) + (n * 0x1.62e43p-1f + r);
    return x > 0 ? (x < INFINITY ? y : x) : x == 0 ? all(-INFINITY) : all(NAN);
}
INLINE v log1p(v x) {
    const v sum = x + 1, lost = (x - (sum - 1)) / sum;
    return log(sum) + (lost == lost ? lost : all(0));
}

// Replaces the lanes of y for which `condition` holds by f(a, b).
template <class F> KERNEL v recompute_lanes(v y, vi condition, v a, v b, F f) {
    for (int i = 0; i < W; i++)
        if (condition[i]) y[i] = f(a[i], b[i]);
    return y;
}

// sin(x − n · π), negated where the lowest bit of `parity` is set.
INLINE v sine_of_rest(v x, v n, v parity) {
    const v r = fma(n, all(0x1.ee59dap-49f), fma(n, all(0x1.777a5cp-24f), fma(n, all(-0x1.921fb6p+1f), x))), s = r * r;
    const v y = (((0x1.5b2e76p-19f * s - 0x1.9f42eap-13f) * s + 0x1.110df4p-7f) * s - 0x1.555548p-3f) * s * r + r;
    return (v)((vu)y ^ (vu)parity << 31);
}
constexpr float MAX_REDUCIBLE_ANGLE = 0x1p17f, INVERSE_PI = 0x1.45f306p-2f;
INLINE v sin(v x) {
    const v shifted = x * INVERSE_PI + ROUNDER, y = sine_of_rest(x, shifted - ROUNDER, shifted);
    const vi is_large = abs(x) > MAX_REDUCIBLE_ANGLE;
    return any(is_large) ? recompute_lanes(y, is_large, x, x, [](float a, float) { return std::sin(a); }) : y;
}
INLINE v cos(v x) {
    const v shifted = (x * INVERSE_PI + 0.5f) + ROUNDER, y = sine_of_rest(x, shifted - ROUNDER - 0.5f, shifted);
    const vi is_large = abs(x) > MAX_REDUCIBLE_ANGLE;
    return any(is_large) ? recompute_lanes(y, is_large, x, x, [](float a, float) { return std::cos(a); }) : y;
}

INLINE v pow(v x, v y) {
    // The logarithm's rounding grows with the exponent of e. A zero or negative base fails this test, too.
    const v exponent = y * log(x), result = exp(exponent);
    const vi is_hard = ~(abs(exponent) < 8);
    return any(is_hard) ? recompute_lanes(result, is_hard, x, y, [](float a, float b) { return std::pow(a, b); })
                        : result;
}

INLINE v tanh(v x) {
    const v less = expm1_bounded(at_most(abs(x + x), 20));
    return with_sign_of(less / (less + 2), x);
}
INLINE v sigmoid(v x) {
    const v e = exp((v)((vu)x | 0x80000000u));
    return (x < 0 ? e : all(1)) / (1 + e);
}

// The standard normal distribution at x, by Abramowitz & Stegun 7.1.26 as in torch: the error is absolute, about 1e-7.
struct Gaussian {
    v tail;  // beyond |x|
    v cumulative;  // below x
    v density;
};
INLINE Gaussian gaussian(v x) {
    const v t = 1 / (1 + 0.3275911f * 0.70710678f * abs(x)), bell = exp_bounded(-0.5f * x * x);
    const v tail =
        ((((0.5307027145f * t - 0.7265760135f) * t + 0.7107068705f) * t - 0.142248368f) * t + 0.127414796f) * t * bell;
    return {tail, x < 0 ? tail : 1 - tail, 0.39894228f * bell};
}
INLINE v erf(v x) {
    const v s = x * x, p = ((1.2055333e-4f * s - 8.5483270e-4f) * s + 5.2239776e-3f) * s - 2.6866171e-2f;
    const v series = (((p * s + 1.1283792e-1f) * s - 3.7612639e-1f) * s + 1.1283792f) * x;
    return s < 0.4f ? series : with_sign_of(1 - 2 * gaussian(x * 1.41421356f).tail, x);
}

// A small x is moved to 2 + t by Γ(x + 1) = x · Γ(x), which keeps the zeros at 1 and 2 exact. Others take Stirling's
// series.
INLINE v lgamma(v x) {
    const v n = round(x), t = x - n, r = 1 / at_most(x, 0x1p24f);
    const v p = ((5.70346921e-04f * t - 1.31276862e-03f) * t + 2.87882691e-03f) * t - 7.36634468e-03f;
    const v of_two =
        ((((p * t + 2.05816306e-02f) * t - 6.73532729e-02f) * t + 3.22467018e-01f) * t + 4.22784343e-01f) * t;
    v factors = n < 1 ? x * (x + 1) : n < 2 ? x : all(1);
    for (float k = 2; k < 6; k++) factors = n > k ? factors * (t + k) : factors;
    const v l = log(n > 6 ? x : factors);
    const v stirling = (x - 0.5f) * (l - 1) + (0.41893853f + r * (1.0f / 12 - r * r * (1.0f / 360)));
    const v y = n > 6 ? stirling : n < 2 ? of_two - l : of_two + l;
    const vi is_hard = x < 0;
    return any(is_hard) ? recompute_lanes(y, is_hard, x, x, [](float a, float) { return std::lgamma(a); }) : y;
}
// As in torch, the error near its zeros is absolute.
INLINE v digamma(v x) {
    const v a = x < 0 ? 1 - x : x, b = at_most(a, 6), u = b * (b + 5);
    const v shifted = a < 6 ? a + 6 : a, r = 1 / at_most(shifted, 0x1p24f), s = r * r;
    const v passed = (b + b + 5) * ((3 * u + 20) * u + 24) / (u * (u + 4) * (u + 6));  // 1 / b + … + 1 / (b + 5)
    const v y =
        log(shifted) - 0.5f * r - s * (1.0f / 12 - s * (1.0f / 120 - s * (1.0f / 252))) - (a < 6 ? passed : all(0));
    if (!any(x < 0)) return y;
    const v angle = (x - round(x)) * 3.14159265f;
    return x < 0 ? (angle == 0 ? all(NAN) : y - 3.14159265f * cos(angle) / sin(angle)) : y;
}

// 1 / sigmoid(x), which is infinite from about where the sigmoid is denormal. That suits a gate.
INLINE v inverse_gate(v x) { return 1 + exp_bounded(at_most(-x, 88.5f)); }
INLINE v silu(v x) { return x / inverse_gate(x); }
INLINE v silu_slope(v x) {
    const v s = 1 / inverse_gate(x);
    return s * (1 + x * (1 - s));
}

}  // namespace math
