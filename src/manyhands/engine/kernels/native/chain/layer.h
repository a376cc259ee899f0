// The layers of a chain. Most process one sample at a time, so that its feature maps stay in the L2 cache.
#pragma once
#include "simd/simd.h"

// The layout of a sample's feature maps: rows of pixels with channels last, surrounded by a frame of zeros.
struct MapLayout {
    int channels, depth;  // depth: channels padded with zeros to whole vectors
    int height, width, top, left;
    int row, size;  // floats from row to row, and of a whole sample

    static MapLayout of(int channels, int height, int width, int depth, int top = 0, int left = 0, int rows = 0,
                        int columns = 0) {
        MapLayout m{channels, depth, height, width, top, left, 0, 0};
        rows = rows > height + 2 * top ? rows : height + 2 * top,
        columns = columns > width + 2 * left ? columns : width + 2 * left;
        m.row = columns * depth, m.size = pad_to_vector(rows * m.row + 2 * W);
        return m;
    }
    int at(int y, int x) const { return (y + top) * row + (x + left) * depth; }
    int pixels() const { return height * width; }
};

// A parameter and its gradient in torch's memory. The gradient is null if the parameter is frozen.
struct Parameter {
    const float *value;
    float *gradient;
    int64_t stride[4];
    int64_t is_tied;  // a later layer shares it and has already written its gradient
};

struct Layer : Allocated {
    MapLayout in, out;  // `out` is laid out as the next layer wants its input
    int channels, height, width;  // of the output

    virtual void reserve(int) {}  // allocates for groups of this many samples; `out` is set by now
    virtual void begin() {}  // reads the weights at the start of a step
    // s is the sample's index in its group. Frames must stay zero, and padding channels finite.
    virtual void forward(const float *x, float *y, int s) = 0;
    // dx has the layout of `in` and dy that of `out`; their frames are ignored. dx is null if it is not needed.
    virtual void backward(const float *x, const float *y, float *dy, float *dx, int s) = 0;
    virtual void end(bool) {}  // writes the gradients, or accumulates them
    virtual size_t random_count() const { return 0; }  // random numbers for each sample
    const float *random_numbers = nullptr;  // of the group's first sample
    virtual bool is_supported() const { return true; }  // whether the kernels support its sizes
    virtual bool is_trainable() const { return false; }
    virtual struct BatchedLayer *as_batched() { return nullptr; }
    virtual ~Layer() {}
};

// A layer that takes all samples of a group at once.
struct BatchedLayer : Layer {
    BatchedLayer *as_batched() override { return this; }
    void forward(const float *, float *, int) override {}
    void backward(const float *, const float *, float *, float *, int) override {}

    virtual bool needs_whole_batch() const { return false; }  // the group has to be the whole batch
    // as first layer, it reads torch's batch of vectors in place
    virtual bool reads_input_directly() const { return false; }
    virtual void inspect_batch(const float *, int) {}  // sees that batch before the step begins
    // Samples are `ldx` floats apart in the input and `out.size` apart in the output.
    virtual void forward(int m, const float *x, size_t ldx, float *y) = 0;
    // add: other groups of the batch have written their gradients before.
    virtual void backward(int m, const float *x, size_t ldx, const float *y, float *dy, float *dx, bool add) = 0;
};
