// Batch normalization (Ioffe & Szegedy 2015, arXiv:1502.03167), of feature maps or of vectors, while training.
//
//   x̂ = (x − μ) / √(σ² + ε),  y = γ·x̂ + β;  dx = γ / √(σ² + ε) · (dy − mean(dy) − x̂ · mean(dy · x̂))
//
// μ and σ² are over the whole batch, so it is one group. Sums are floats within a sample and doubles across samples.
#pragma once
#include "chain/layer.h"

struct BatchNormalization final : BatchedLayer {
    const Parameter weight, bias;
    float *const mean, *const variance;  // running statistics; null if they are not tracked
    int64_t *const batch_count;  // num_batches_tracked
    const float momentum, epsilon;
    Array<float> center, scale, slope, part;  // μ, 1 / √(σ² + ε), and that times γ
    Array<double> total;

    BatchNormalization(const Parameter &weight, const Parameter &bias, float *mean, float *variance,
                       int64_t *batch_count, float momentum, float epsilon, int c, int h, int w)
        : weight(weight), bias(bias), mean(mean), variance(variance), batch_count(batch_count), momentum(momentum),
          epsilon(epsilon) {
        channels = c, height = h, width = w, in = MapLayout::of(c, h, w, pad_to_vector(c));
        center.resize(in.depth), scale.resize(in.depth), slope.resize(in.depth), part.resize(2 * in.depth),
            total.resize(2 * in.depth);
    }
    bool needs_whole_batch() const override { return true; }
    bool is_trainable() const override { return weight.gradient || bias.gradient; }

    // Calls f(offset in x, offset in y, channel) for each vector of a sample's pixels.
    template <class F> void each(F f) const {
        for (int i = 0; i < height; i++)
            for (int j = 0; j < width; j++)
                for (int c = 0; c < in.depth; c += W) f(in.at(i, j) + c, out.at(i, j) + c, c);
    }
    // Sums into `total`, over all samples, what f adds to `part`.
    template <class F> void sum_up(int m, int n, F f) {
        total.clear();
        for (int s = 0; s < m; s++) {
            part.clear();
            f(s);
            for (int c = 0; c < n; c++) total[c] += part[c];
        }
    }
    void forward(int m, const float *x, size_t ldx, float *y) override {
        const double count = (double)m * height * width;
        sum_up(m, in.depth, [&](int s) {
            each([&](int from, int, int c) { store(part + c, load(part + c) + load(x + s * ldx + from)); });
        });
        for (int c = 0; c < channels; c++) center[c] = (float)(total[c] / count);
        sum_up(m, in.depth, [&](int s) {
            each([&](int from, int, int c) {
                const v d = load(x + s * ldx + from) - load(center + c);
                store(part + c, load(part + c) + d * d);
            });
        });
        for (int c = 0; c < channels; c++) {
            scale[c] = (float)(1 / std::sqrt(total[c] / count + epsilon));
            if (mean) mean[c] += momentum * (center[c] - mean[c]);
            if (variance) variance[c] += momentum * ((float)(total[c] / (count - 1)) - variance[c]);
        }
        if (batch_count) ++*batch_count;
        for (int c = 0; c < channels; c++) {
            slope[c] = scale[c] * (weight.value ? weight.value[c] : 1);
            part[c] = (bias.value ? bias.value[c] : 0) - center[c] * slope[c];
        }
        for (int s = 0; s < m; s++)
            each([&](int from, int to, int c) {
                store(y + (size_t)s * out.size + to, load(x + s * ldx + from) * load(slope + c) + load(part + c));
            });
    }
    void backward(int m, const float *x, size_t ldx, const float *, float *dy, float *dx, bool add) override {
        const double count = (double)m * height * width;
        sum_up(m, 2 * in.depth, [&](int s) {
            each([&](int from, int to, int c) {
                const v d = load(dy + (size_t)s * out.size + to),
                        unit = (load(x + s * ldx + from) - load(center + c)) * load(scale + c);
                store(part + c, load(part + c) + d);
                store(part + in.depth + c, load(part + in.depth + c) + d * unit);
            });
        });
        const double *d = total, *d_unit = total + in.depth;
        for (int c = 0; c < channels; c++) {
            if (bias.gradient) bias.gradient[c] = (float)d[c] + (add || bias.is_tied ? bias.gradient[c] : 0);
            if (weight.gradient)
                weight.gradient[c] = (float)d_unit[c] + (add || weight.is_tied ? weight.gradient[c] : 0);
        }
        if (!dx) return;
        for (int c = 0; c < channels; c++)
            part[c] = (float)(d[c] / count), part[in.depth + c] = (float)(d_unit[c] / count);
        for (int s = 0; s < m; s++)
            each([&](int from, int to, int c) {
                const v unit = (load(x + s * ldx + from) - load(center + c)) * load(scale + c);
                const v inner =
                    load(dy + (size_t)s * out.size + to) - load(part + c) - unit * load(part + in.depth + c);
                store(dx + (size_t)s * in.size + from, inner * load(slope + c));
            });
    }
};
