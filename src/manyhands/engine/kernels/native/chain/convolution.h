// A convolution fused with a following 2×2 max-pooling and ReLU.
//
//   forward    direct, or by Winograd's tiles (`chain/winograd.h`) for 3×3 and 5×5 kernels; tiles hold whole pooling
//   windows,
//              so only pooled values are ever written
//   backward   over lists of the nonzero gradients. After max-pooling and ReLU that is at most one in four, and
//              both products, for weights and for inputs, visit only those
#pragma once
#include "chain/gather.h"
#include "chain/layer.h"

struct Convolution final : Layer {
    struct Options {
        int channels, ky, kx, sy, sx, py, px, pool, relu;  // out, kernel, stride, padding; pool: 2, or 1 for none
    };
    Convolution(const Options &o, const Parameter &weight, const Parameter &bias, int channels, int height, int width,
                bool first);
    void begin() override;
    void forward(const float *x, float *y, int s) override;
    void backward(const float *x, const float *y, float *dy, float *dx, int s) override;
    void end(bool add) override;
    void reserve(int samples) override;
    bool is_supported() const override { return for_weights.fit() && for_inputs.fit(); }
    bool is_trainable() const override { return weight.gradient || bias.gradient; }

  private:
    template <int n, int P, int T> void tile(const float *x, int ch, int oy, int ox, float *y, uint8_t *win) const;
    template <int n, int T> void direct(const float *x, int ch, float *y, uint8_t *win) const;
    template <int T> void direct(const float *x, float *y, uint8_t *win) const;
    template <int T, int m> void winograd(const float *x, float *y, uint8_t *win);
    template <int T, int K> void transform_weights();
    void list_nonzero_gradients(const float *y, const float *dy, const uint8_t *win, bool by_pixel);

    const Options o;
    const Parameter weight, bias;
    int ci, co;  // floats per input pixel and per output pixel
    // Winograd's tiles: input and output side (0: direct), their counts, and the rows of tiles computed at once.
    int read_side = 0, tile_side = 0, tiles_y = 0, tiles_x = 0, tile_rows = 0;
    void (Convolution::*by_tiles)(const float *, float *, uint8_t *) = nullptr;
    void (Convolution::*weights_in)() = nullptr;
    int right, below;  // offsets from an output's inputs to those of its right and lower neighbors
    int frame_y, frame_x, wb_row, wb_size, dw_row, dw_size;
    Array<float> wf, wb, biases;  // weights for forward; for backward, each channel's in a frame of zeros
    Array<float> dw, db, across, V, M, U;
    Array<uint8_t> argmax;  // the argmax within each pooling window, for the samples of a group
    // The nonzero gradients, with the offsets of their inputs (by channel) and of their weights (by pixel).
    Array<float> by_channel, by_pixel;
    Array<int32_t> inputs, weights, in_channel, in_pixel, from, to;
    GatherTiles for_weights, for_inputs;
};
