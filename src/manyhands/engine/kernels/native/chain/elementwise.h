// Elementwise layers: activations, and dropout with masks that torch has drawn.
#pragma once
#include "chain/layer.h"

INLINE v sigmoid(v x) { return all(1) / (all(1) + exponential(-x)); }

INLINE v hyperbolic_tangent(v x) {  // (e²ˣ − 1) / (e²ˣ + 1), whose numerator loses nothing near zero
    const Exponential e = exponential_parts(x + x);
    const v less = e.rest * e.power + (e.power - all(1));
    return less / (less + all(2));
}

// The standard normal distribution's CDF and density at x. The error function is Abramowitz & Stegun 7.1.26,
// with an error of at most 1.5e-7.
struct Normal {
    v cdf, density;
};
INLINE Normal normal(v x) {
    const v size = x < all(0) ? -x : x, t = all(1) / (all(1) + all(0.3275911f * 0.70710678f) * size);
    const v bell = exponential(all(-0.5f) * x * x);
    v p = all(1.061405429f);
    p = p * t - all(1.453152027f);
    p = p * t + all(1.421413741f);
    p = p * t - all(0.284496736f);
    p = p * t + all(0.254829592f);
    const v above = all(0.5f) * p * t * bell;  // of |x|
    return {x < all(0) ? above : all(1) - above, all(0.39894228f) * bell};
}

// Each activation has apply(x), and its derivative slope(x, y) for y = apply(x).
struct Relu {
    static v apply(v x) { return relu(x); }
    static v slope(v, v y) { return y > all(0) ? all(1) : all(0); }
};
struct Sigmoid {
    static v apply(v x) { return sigmoid(x); }
    static v slope(v, v y) { return y * (all(1) - y); }
};
struct Tanh {
    static v apply(v x) { return hyperbolic_tangent(x); }
    static v slope(v, v y) { return all(1) - y * y; }
};
struct Gelu {
    static v apply(v x) { return x * normal(x).cdf; }
    static v slope(v x, v) {
        const Normal n = normal(x);
        return n.cdf + x * n.density;
    }
};

struct SameSizeLayer : Layer {
    SameSizeLayer(int c, int h, int w) {
        channels = c, height = h, width = w;
        in = MapLayout::of(c, h, w, pad_to_vector(c));
    }
};

template <class F> struct Activation final : SameSizeLayer {
    using SameSizeLayer::SameSizeLayer;
    void forward(const float *x, float *y, int) override {
        for (int i = 0; i < height; i++)
            for (int j = 0; j < width * in.depth; j += W)
                store(y + out.at(i, 0) + j, F::apply(load(x + in.at(i, 0) + j)));
    }
    void backward(const float *x, const float *y, float *dy, float *dx, int) override {
        if (!dx) return;
        for (int i = 0; i < height; i++)
            for (int j = 0; j < width * in.depth; j += W) {
                const int from = out.at(i, 0) + j, to = in.at(i, 0) + j;
                store(dx + to, load(dy + from) * F::slope(load(x + to), load(y + from)));
            }
    }
};

// Multiplies by a mask of 0 and 1 / (1 − p) that torch has drawn, ordered by sample and then by channel.
struct Dropout final : SameSizeLayer {
    Array<float> mask;
    Dropout(int c, int h, int w) : SameSizeLayer(c, h, w) { mask.resize((size_t)h * w * in.depth); }
    size_t random_count() const override { return (size_t)channels * height * width; }
    void scale(const float *from, const MapLayout &f, float *to, const MapLayout &t, int s) {
        if (height * width == 1) memcpy(mask, random_numbers + s * random_count(), random_count() * sizeof(float));
        else transpose(channels, height * width, random_numbers + s * random_count(), height * width, mask, in.depth);
        for (int i = 0; i < height; i++)
            for (int j = 0; j < width * in.depth; j += W)
                store(to + t.at(i, 0) + j, load(from + f.at(i, 0) + j) * load(mask + (size_t)i * width * in.depth + j));
    }
    void forward(const float *x, float *y, int s) override { scale(x, in, y, out, s); }
    void backward(const float *, const float *, float *dy, float *dx, int s) override {
        if (dx) scale(dy, out, dx, in, s);
    }
};
