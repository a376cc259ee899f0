// Losses of a group of samples. Each returns the sum and overwrites the outputs with its gradient times `scale`.
#pragma once
#include "simd/simd.h"

enum Loss { CROSS_ENTROPY, SQUARED_ERROR };

INLINE v lanes_below(int n, v x, float other) {  // x in the first n lanes, `other` in the rest
    vi lane;
    UNROLL for (int i = 0; i < W; i++)
        lane[i] = i;
    return lane < alli(n) ? x : all(other);
}
INLINE float max_lane(v x) {
    float t[W];
    store(t, x);
    for (int half = W / 2; half; half /= 2)
        for (int i = 0; i < half; i++) t[i] = t[i + half] > t[i] ? t[i + half] : t[i];
    return t[0];
}

// −log softmax(z)[class]
static double cross_entropy(int samples, int classes, float *z, size_t stride, const int64_t *target, float scale) {
    double loss = 0;
    for (int s = 0; s < samples; s++, z += stride) {
        v top = all(-INFINITY), total = {};
        for (int i = 0; i < classes; i += W) {
            const v a = lanes_below(classes - i, load(z + i), -INFINITY);
            top = a > top ? a : top;
        }
        const float max_logit = max_lane(top), target_logit = z[target[s]] - max_logit;
        for (int i = 0; i < classes; i += W) {
            const v e = lanes_below(classes - i, exponential(load(z + i) - all(max_logit)), 0);
            store(z + i, e), total += e;
        }
        const float normalizer = sum(total);
        loss += std::log(normalizer) - target_logit;
        for (int i = 0; i < classes; i += W) store(z + i, load(z + i) * all(scale / normalizer));
        z[target[s]] -= scale;
    }
    return loss;
}

// Σ (z − target)²; targets are values, or class indices that stand for one-hot vectors.
static double squared_error(int samples, int outputs, float *z, size_t stride, const float *target,
                            const int64_t *classes, float scale) {
    double loss = 0;
    for (int s = 0; s < samples; s++, z += stride) {
        if (classes) z[classes[s]] -= 1;
        v total = {};
        for (int i = 0; i < outputs; i += W) {
            v d = load(z + i);
            if (!classes) {
                float t[W] = {};
                memcpy(t, target + (size_t)s * outputs + i, sizeof(float) * (outputs - i < W ? outputs - i : W));
                d -= load(t);
            }
            d = lanes_below(outputs - i, d, 0);
            total += d * d;
            store(z + i, d * all(2 * scale));
        }
        loss += sum(total);
    }
    return loss;
}
