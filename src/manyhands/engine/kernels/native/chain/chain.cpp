// A chain of layers as one program: forward, loss and backward of a batch, gradients written where torch has them.
//
// Feature maps are processed sample by sample; linear layers take a group of samples at once. Sizes are run-time
// values, so nothing is compiled for a model. A chain owns all its memory, so any number can run concurrently.
#include "chain/convolution.h"
#include "chain/elementwise.h"
#include "chain/linear.h"
#include "chain/loss.h"
#include "chain/normalization.h"
#include "chain/pooling.h"

namespace {

enum Kind { CONVOLUTION, POOLING, RELU, SIGMOID, TANH, GELU, DROPOUT, FLATTEN, LINEAR, BATCH_NORMALIZATION };
struct LayerSpec {
    int32_t kind, weight, bias;  // indices into the table of parameters; −1: none
    int32_t o[9];  // the layer's options, in the order of its constructor or `Options`
};

// Flattens feature maps to a vector in torch's order, channel by channel.
struct Flatten final : Layer {
    int pixels;
    Flatten(int c, int h, int w) : pixels(h * w) {
        channels = c * h * w, height = width = 1;
        in = MapLayout::of(c, h, w, pad_to_vector(c));
    }
    void forward(const float *x, float *y, int) override { transpose(pixels, in.channels, x, in.depth, y, pixels); }
    void backward(const float *, const float *, float *dy, float *dx, int) override {
        if (dx) transpose(in.channels, pixels, dy, pixels, dx, in.depth);
    }
};

template <class T> void swap(T &a, T &b) {
    const T c = a;
    a = b, b = c;
}

struct Chain : Allocated {
    int count = 0, classes = 0, first_trainable = 0, group = 0;
    bool needs_whole_batch = false;  // some layer needs all samples of a batch in one group
    Array<Layer *> layer;
    MapLayout input_layout;  // the layout of the input images or vectors
    Array<float> *activations = nullptr;  // each layer's inputs for the samples of a group, then the outputs
    Array<float> group_gradients[2], sample_gradients[2];  // gradients of a group, and of one sample

    ~Chain() {
        for (int l = 0; l < count; l++) delete layer[l];
        delete[] activations;
    }
    const MapLayout &map(int l) const { return l < count ? layer[l]->in : layer[count - 1]->out; }
    bool reads_input_directly() const {
        return layer[0]->as_batched() && layer[0]->as_batched()->reads_input_directly();
    }

    void reserve(int samples) {
        if (samples <= group) return;
        group = samples;
        size_t largest = 0, widest = 0;
        for (int l = 0; l <= count; l++) {
            if (l || !reads_input_directly()) activations[l].resize((size_t)group * map(l).size);
            if ((size_t)map(l).size > largest) largest = map(l).size;
            if (!l || l == count || layer[l]->as_batched() || layer[l - 1]->as_batched())
                if ((size_t)map(l).size > widest) widest = map(l).size;
        }
        for (int l = 0; l < count; l++) layer[l]->reserve(group);
        for (int i = 0; i < 2; i++) group_gradients[i].resize(group * widest), sample_gradients[i].resize(largest);
    }
    const float *input(int l, const float *x) const {
        return l || !reads_input_directly() ? (const float *)activations[l] : x;
    }
    size_t stride(int l) const {
        return l || !reads_input_directly() ? map(l).size : input_layout.channels * input_layout.pixels();
    }

    void copy_inputs(const float *x, int m) {
        const MapLayout &to = layer[0]->in;
        const int pixels = input_layout.pixels();
        for (int s = 0; s < m; s++, x += (size_t)input_layout.channels * pixels) {
            float *y = activations[0] + (size_t)s * to.size;
            if (input_layout.channels == 1 && to.depth == 1)
                for (int i = 0; i < input_layout.height; i++)
                    memcpy(y + to.at(i, 0), x + i * input_layout.width, input_layout.width * sizeof(float));
            else
                for (int i = 0; i < input_layout.height; i++)
                    transpose(input_layout.channels, input_layout.width, x + i * input_layout.width, pixels,
                              y + to.at(i, 0), to.depth);
        }
    }
    void forward(const float *x, int m) {
        if (!reads_input_directly()) copy_inputs(x, m);
        for (int l = 0, next; l < count; l = next) {
            if (BatchedLayer *batched = layer[l]->as_batched()) {
                batched->forward(m, input(l, x), stride(l), activations[next = l + 1]);
                continue;
            }
            for (next = l; next < count && !layer[next]->as_batched();) next++;
            for (int s = 0; s < m; s++)
                for (int k = l; k < next; k++)
                    layer[k]->forward(activations[k] + (size_t)s * map(k).size,
                                      activations[k + 1] + (size_t)s * map(k + 1).size, s);
        }
    }
    float *outputs_gradient() { return group_gradients[1]; }  // the buffer that `backward` expects
    // Overwrites the gradient of the outputs, d.
    void backward(const float *x, int m, float *d, bool add) {
        const int last = first_trainable;
        float *other = group_gradients[0], *spare = group_gradients[1];
        for (int l = count - 1, next; l >= last; l = next) {
            next = l - 1;
            if (BatchedLayer *batched = layer[l]->as_batched()) {
                batched->backward(m, input(l, x), stride(l), activations[l + 1], d, l > last ? other : nullptr, add);
            } else {
                while (next >= last && !layer[next]->as_batched()) next--;
                const bool needs_dx = next >= last;
                for (int s = 0; s < m; s++) {
                    float *dy = d + (size_t)s * map(l + 1).size, *a = sample_gradients[0], *b = sample_gradients[1];
                    for (int k = l; k > next; k--) {
                        float *dx = k > next + 1 ? a : needs_dx ? other + (size_t)s * map(k).size : nullptr;
                        layer[k]->backward(activations[k] + (size_t)s * map(k).size,
                                           activations[k + 1] + (size_t)s * map(k + 1).size, dy, dx, s);
                        dy = dx, swap(a, b);
                    }
                }
            }
            d = other, other = spare, spare = d;
        }
    }
    void start(const float *x, int samples) {
        if (needs_whole_batch) reserve(samples);
        if (reads_input_directly()) layer[0]->as_batched()->inspect_batch(x, samples);
        for (int l = 0; l < count; l++) layer[l]->begin();
    }
    void set_random_numbers(const float *const *random_numbers, int from) {
        for (int l = 0, k = 0; l < count; l++)
            if (const size_t random_count = layer[l]->random_count())
                layer[l]->random_numbers = random_numbers[k++] + from * random_count;
    }
    void end(bool add) {
        for (int l = count - 1; l >= 0; l--) layer[l]->end(add);
    }
};

Parameter get_parameter(const int64_t (*table)[7], int i) {
    Parameter p{};
    if (i < 0) return p;
    p.value = (const float *)table[i][0], p.gradient = (float *)table[i][1];
    for (int k = 0; k < 4; k++) p.stride[k] = table[i][2 + k];
    p.is_tied = table[i][6];
    return p;
}

Layer *make_layer(const LayerSpec &s, const int64_t (*table)[7], int c, int h, int w, bool is_first) {
    const int32_t *o = s.o;
    switch (s.kind) {
    case CONVOLUTION:
        return new Convolution({o[0], o[1], o[2], o[3], o[4], o[5], o[6], o[7], o[8]}, get_parameter(table, s.weight),
                               get_parameter(table, s.bias), c, h, w, is_first);
    case POOLING:
        return new Pooling({o[0], o[1], o[2], o[3], o[4], o[5], o[6]}, c, h, w);
    case RELU:
        return new Activation<Relu>(c, h, w);
    case SIGMOID:
        return new Activation<Sigmoid>(c, h, w);
    case TANH:
        return new Activation<Tanh>(c, h, w);
    case GELU:
        return new Activation<Gelu>(c, h, w);
    case DROPOUT:
        return new Dropout(c, h, w);
    case FLATTEN:
        return new Flatten(c, h, w);
    case BATCH_NORMALIZATION: {
        float numbers[2];
        memcpy(numbers, o + 3, sizeof numbers);
        float *const mean = (float *)get_parameter(table, o[0]).value, *const variance =
                                                                           (float *)get_parameter(table, o[1]).value;
        return new BatchNormalization(get_parameter(table, s.weight), get_parameter(table, s.bias), mean, variance,
                                      (int64_t *)get_parameter(table, o[2]).value, numbers[0], numbers[1], c, h, w);
    }
    case LINEAR:
        return new Linear(c, o[0], o[1], get_parameter(table, s.weight), get_parameter(table, s.bias));
    }
    return nullptr;
}

}  // namespace

// A row of `parameters` holds the addresses of values and gradient (0: frozen), their strides, and whether a later
// layer shares the parameter. Returns null if some sizes exceed what the kernels are compiled for.
EXPORT Chain *mh_chain_new(int count, const LayerSpec *spec, const int64_t (*parameters)[7], int channels, int height,
                           int width) {
    Chain *chain = new Chain;
    chain->layer.resize(count), chain->activations = new Array<float>[count + 1];
    chain->input_layout = MapLayout::of(channels, height, width, 1);
    int c = channels, h = height, w = width, group = height * width > 1 ? 16 : 128;
    chain->first_trainable = count;
    for (int l = 0; l < count; l++) {
        Layer *layer = chain->layer[l] = make_layer(spec[l], parameters, c, h, w, l == 0);
        chain->count = l + 1;
        if (!layer->is_supported()) {
            delete chain;
            return nullptr;
        }
        c = layer->channels, h = layer->height, w = layer->width;
        if (layer->is_trainable() && l < chain->first_trainable) chain->first_trainable = l;
        if (layer->as_batched() && layer->as_batched()->needs_whole_batch()) chain->needs_whole_batch = true;
        // Weights larger than the L2 cache are slow to read, so more samples share each pass over them.
        if (spec[l].kind == LINEAR && (size_t)layer->in.channels * c > 65536) group = 128;
    }
    for (int l = 0; l + 1 < count; l++) chain->layer[l]->out = chain->layer[l + 1]->in;
    chain->layer[count - 1]->out = MapLayout::of(c, h, w, pad_to_vector(c));
    chain->classes = c;
    chain->reserve(group);
    return chain;
}
EXPORT void mh_chain_free(Chain *chain) { delete chain; }

// Runs forward and backward and returns the summed loss. Its gradient times `scale` is written, or added if `add`.
// Returns −1 without computing anything if a target is not a valid class.
// `random_numbers` holds, for each dropout layer, the mask that torch has drawn for the batch.
EXPORT double mh_chain_step(Chain *chain, const float *x, const void *target, int samples, int loss, int by_class,
                            float scale, int add, const float *const *random_numbers) {
    Chain &c = *chain;
    const size_t size = (size_t)c.input_layout.channels * c.input_layout.pixels();
    double total = 0;
    for (int s = 0; by_class && s < samples; s++)
        if (((const int64_t *)target)[s] < 0 || ((const int64_t *)target)[s] >= c.classes) return -1;
    c.start(x, samples);
    for (int from = 0; from < samples; from += c.group) {
        const int m = samples - from < c.group ? samples - from : c.group;
        c.set_random_numbers(random_numbers, from);
        c.forward(x + from * size, m);
        float *const z = c.outputs_gradient();
        const size_t stride = c.map(c.count).size;
        memcpy(z, c.activations[c.count], m * stride * sizeof(float));
        if (loss == CROSS_ENTROPY)
            total += cross_entropy(m, c.classes, z, stride, (const int64_t *)target + from, scale);
        else {
            const float *numbers = by_class ? nullptr : (const float *)target + (size_t)from * c.classes;
            total += squared_error(m, c.classes, z, stride, numbers,
                                   by_class ? (const int64_t *)target + from : nullptr, scale);
        }
        c.backward(x + from * size, m, z, add || from);
    }
    c.end(add);
    return total;
}

// Writes the outputs of a batch in torch's layout.
EXPORT void mh_chain_forward(Chain *chain, const float *x, int samples, float *y, const float *const *random_numbers) {
    Chain &c = *chain;
    c.reserve(samples), c.start(x, samples), c.set_random_numbers(random_numbers, 0), c.forward(x, samples);
    const MapLayout &m = c.map(c.count);
    for (int s = 0; s < samples; s++)
        transpose(m.pixels(), m.channels, c.activations[c.count] + (size_t)s * m.size, m.depth,
                  y + (size_t)s * m.channels * m.pixels(), m.pixels());
}
