// A linear layer, fused with a following ReLU. It takes a group of samples at once and uses torch's weights in place.
#pragma once
#include "chain/layer.h"
#include "chain/sparse.h"
#include "matmul/product.h"

struct Linear final : BatchedLayer {
    const int inputs, outputs;
    const bool has_relu;
    const Parameter weight, bias;
    SparseProduct sparse;  // used by the first layer if most inputs are zero
    bool uses_sparse = false;
    int group = 0;

    Linear(int inputs, int outputs, bool has_relu, const Parameter &weight, const Parameter &bias)
        : inputs(inputs), outputs(outputs), has_relu(has_relu), weight(weight), bias(bias) {
        channels = outputs, height = width = 1;
        in = MapLayout::of(inputs, 1, 1, pad_to_vector(inputs));
    }
    bool reads_input_directly() const override { return true; }
    bool is_trainable() const override { return weight.gradient || bias.gradient; }
    void reserve(int samples) override { group = samples; }

    // The choice depends only on the batch, so that results are reproducible.
    void inspect_batch(const float *x, int samples) override {
        uses_sparse = SparseProduct::is_faster(x, samples, inputs, outputs);
    }
    void begin() override {
        if (uses_sparse) sparse.begin(inputs, outputs, weight.value, group);
    }
    void end(bool add) override {
        if (uses_sparse && weight.gradient) sparse.end(weight.gradient, add || weight.is_tied);
    }

    void forward(int m, const float *x, size_t ldx, float *y) override {
        const Int ldy = out.size;
        if (uses_sparse) {
            for (int s = 0; s < m; s++)
                for (int i = 0; i < outputs; i++) y[s * ldy + i] = bias.value ? bias.value[i] : 0;
            sparse.read(m, x, ldx);
            sparse.forward(m, y, ldy);
        } else multiply({m, outputs, inputs, {x, Int(ldx), 1}, {weight.value, 1, inputs}, y, ldy, bias.value});
        if (has_relu)
            for (int s = 0; s < m; s++)
                for (int i = 0; i < outputs; i += W) store(y + s * ldy + i, relu(load(y + s * ldy + i)));
    }
    void backward(int m, const float *x, size_t ldx, const float *y, float *dy, float *dx, bool add) override {
        const Int ldy = out.size;
        if (has_relu)
            for (int s = 0; s < m; s++)
                for (Int i = s * ldy; i < s * ldy + outputs; i += W)
                    store(dy + i, load(y + i) > all(0) ? load(dy + i) : all(0));
        if (weight.gradient) {
            if (uses_sparse) sparse.backward(m, dy, ldy);
            else {
                const MatrixProduct product{outputs,          inputs,          m,     {dy, 1, ldy},
                                            {x, Int(ldx), 1}, weight.gradient, inputs};
                multiply(add || weight.is_tied ? accumulate(product) : product);
            }
        }
        if (bias.gradient)
            for (int i = 0; i < outputs; i += W) {
                v total = {};
                for (int s = 0; s < m; s++) total += load(dy + s * ldy + i);
                for (int j = i; j < i + W && j < outputs; j++)
                    bias.gradient[j] = add || bias.is_tied ? bias.gradient[j] + total[j - i] : total[j - i];
            }
        if (dx) multiply({m, inputs, outputs, {dy, ldy, 1}, {weight.value, inputs, 1}, dx, Int(in.size)});
    }
};
