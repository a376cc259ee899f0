// Both kinds of GELU and their derivatives. Call `prepare_gelu` first.
#pragma once
#include "simd/functions.h"

// (1 + tanh u) / 2 = sigmoid 2u, and 2u = GELU_LINEAR · x + GELU_CUBIC · x³.
constexpr float GELU_LINEAR = 1.5957691216f, GELU_CUBIC = 0.044715f * GELU_LINEAR;

#if defined(__AVX512F__) && W == 16

constexpr double PI = 3.14159265358979323846;

// A function with f(x) + f(−x) = 1 that is zero below −5.8, as one polynomial for each interval of its lower half. One
// vector holds a coefficient of all intervals, so this takes half the time of a formula. The error is about 3e-8.
struct Piecewise {
    static constexpr int TERMS = 6;
    static constexpr float INTERVALS_PER_UNIT = 2.5f;
    v coefficients[TERMS];

    // Interpolates at the Chebyshev nodes of each interval but the last, which stays zero.
    void fit(double (*f)(double)) {
        for (int interval = 0; interval < W - 1; interval++) {
            double nodes[TERMS], c[TERMS];
            for (int i = 0; i < TERMS; i++) {
                nodes[i] = std::cos(PI * (i + 0.5) / TERMS) / 2;
                c[i] = f(-(interval + nodes[i]) / INTERVALS_PER_UNIT);
            }
            for (int k = 1; k < TERMS; k++)  // divided differences
                for (int i = TERMS - 1; i >= k; i--) c[i] = (c[i] - c[i - 1]) / (nodes[i] - nodes[i - k]);
            for (int k = TERMS - 2; k >= 0; k--)  // from Newton's form to powers
                for (int i = k; i < TERMS - 1; i++) c[i] -= nodes[k] * c[i + 1];
            for (int i = 0; i < TERMS; i++) coefficients[i][interval] = c[i];
        }
    }
    __attribute__((always_inline)) v operator()(v x) const {
        const v place = math::at_most(math::abs(x) * INTERVALS_PER_UNIT, W - 1), shifted = place + math::ROUNDER;
        const v rest = place - (shifted - math::ROUNDER);
        const auto select = LAMBDA(int i) {
            return (v)_mm512_maskz_permutexvar_ps(0xFFFF, (__m512i)shifted, (__m512)coefficients[i]);
        };
        v y = select(TERMS - 1);
        UNROLL for (int i = TERMS - 2; i >= 0; i--)
            y = y * rest + select(i);
        return x < 0 ? y : 1 - y;
    }
};

static Piecewise gelu_gate, gelu_derivative, gelu_tanh_gate, gelu_tanh_derivative;

// Not at load time, when no instruction of this build may run yet.
static void prepare_gelu() {
    static constexpr auto normal = [](double x) { return std::erfc(-x * 0.70710678118654752440) / 2; };
    static constexpr auto logistic = [](double x) {
        return 1 / (1 + std::exp(-(GELU_LINEAR + GELU_CUBIC * x * x) * x));
    };
    [[maybe_unused]] static const bool is_prepared = [] {
        gelu_gate.fit(normal);
        gelu_derivative.fit([](double x) { return normal(x) + x * std::exp(-x * x / 2) / std::sqrt(2 * PI); });
        gelu_tanh_gate.fit(logistic);
        gelu_tanh_derivative.fit(
            [](double x) { return logistic(x) * (1 + logistic(-x) * x * (GELU_LINEAR + 3. * GELU_CUBIC * x * x)); });
        return true;
    }();
}

INLINE v gelu(v x) { return x * gelu_gate(x); }
INLINE v gelu_tanh(v x) { return x * gelu_tanh_gate(x); }
// At infinity, torch's derivatives are NaN.
INLINE v gelu_slope(v x) { return x * 0 + gelu_derivative(x); }
INLINE v gelu_tanh_slope(v x) { return x * 0 + gelu_tanh_derivative(x); }

#else

INLINE void prepare_gelu() {}

INLINE v gelu(v x) { return x * math::gaussian(x).cumulative; }
INLINE v gelu_tanh(v x) { return x / math::inverse_gate((GELU_CUBIC * (x * x) + GELU_LINEAR) * x); }
INLINE v gelu_slope(v x) {
    const math::Gaussian g = math::gaussian(x);
    return g.cumulative + x * g.density;
}
INLINE v gelu_tanh_slope(v x) {
    const v square = x * x, s = 1 / math::inverse_gate((GELU_CUBIC * square + GELU_LINEAR) * x);
    return s * (1 - s) * x * (3 * GELU_CUBIC * square + GELU_LINEAR) + s;
}

#endif
