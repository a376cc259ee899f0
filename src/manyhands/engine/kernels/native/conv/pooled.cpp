// A convolution together with the max pooling behind it, so that nothing of the unpooled size is read or written.
//
// Only the winner of a window has a gradient, and behind a ReLU only some of those. So the backward passes list the
// nonzero gradients of an image, and visit only these. The image lies in a frame of zeros with its channels last, so
// that a row of a filter meets one run of numbers. Tasks take whole images. There is one group and no dilation.
#include "conv/gather.h"
#include "conv/job.h"

namespace conv2d {
namespace {

struct PoolingAxis {
    Int size, kernel, stride;  // without padding or dilation
};

// `pooled` has the results or their gradient. It and `winners` are dense, with their channels last.
struct Call {
    const Plan *plan;
    float *input, *weight, *pooled, *winners;
    PoolingAxis rows, columns;
};

// What is not finite makes a product with zero NaN, also where that product is skipped.
INLINE bool is_finite(const float *x, Int n) {
    v zeros = {};
    for_vectors(n, LAMBDA(Int j, int lanes) { zeros += load(x + j, lanes) * all(0); });
    return sum_lanes(zeros) == 0;
}

// The gradients of eight channels of one window, and how far down and right of its corner their winners lie.
struct Winners {
    v8 g;
    vi8 down, right;
};

struct Pooled : Call {
    explicit Pooled(const Call &call) : Call(call) {}

    const Plan &p = *plan;
    const int ci = p.inputs, co = p.outputs, windows = rows.size * columns.size;
    // How much more than one filter the outputs of a window reach, in pixels.
    const int more_y = (rows.kernel - 1) * p.y.stride, more_x = (columns.kernel - 1) * p.x.stride;
    const int height = get_extent(p.y, rows), row = pad_to_vector(get_extent(p.x, columns) * ci) + W;
    const int below = p.y.stride * row, beside = p.x.stride * ci;  // from the inputs of an output to its neighbors'
    float *image, *values;
    int32_t *offsets, *counts, *corners, *firsts;
    int capacity;  // of each list

    static Int get_extent(const Axis &a, const PoolingAxis &pooling) {
        const Int last = (pooling.size - 1) * pooling.stride + pooling.kernel - 1;
        return std::max(a.padding + a.input, last * a.stride + a.kernel);
    }

    // Returns `more` zeros beside the image and the lists.
    float *allocate(int lists, int length, Int more) {
        float *zeros;
        capacity = length + 8;
        const auto take = [&](Workspace memory) {
            zeros = memory.take(more), image = memory.take(height * row);
            values = memory.take((lists + 8) * capacity), offsets = memory.take<int32_t>((lists + 8) * capacity);
            counts = memory.take<int32_t>(lists + 8);
            corners = memory.take<int32_t>(windows + 8), firsts = memory.take<int32_t>(windows);
            return memory.used_B;
        };
        take({(char *)thread_scratch(take({nullptr}) / sizeof(float))});
        std::fill_n(zeros, more, 0.f), std::fill_n(image, height * row, 0.f), std::fill_n(corners + windows, 8, 0);
        for (int y = 0, q = 0; y < rows.size * rows.stride; y += rows.stride)
            for (int x = 0; x < columns.size * columns.stride; x += columns.stride, q++)
                corners[q] = y * below + x * beside, firsts[q] = y * p.x.output + x;
        return zeros;
    }
    Terms get_terms(int list) const { return {counts[list], offsets + list * capacity, values + list * capacity}; }
    void append(int list, v8 g, vi8 offset) {
        const int at = list * capacity + counts[list];
        counts[list] += compress(g, offset, values + at, offsets + at);
    }

    // Channels beyond the last have no gradient.
    Winners read_winners(Int n, int q, int c) const {
        const Int at = (n * windows + q) * co + c;
        v8 g = {}, winner = {};
        if (c + 8 <= co) g = load8(pooled + at), winner = load8(winners + at);
        else memcpy(&g, pooled + at, (co - c) * sizeof(float)), memcpy(&winner, winners + at, (co - c) * 4);
        vi8 down = {}, right = (vi8)winner - firsts[q];
        const int width = p.x.output;
        for (int i = 1; i < rows.kernel; i++) {
            const vi8 is_lower = right >= width;
            down -= is_lower, right -= is_lower & width;
        }
        return {g, down, right};
    }

    // Calls f(in the tensor, in the frame, count) for the runs of numbers of image n.
    template <class F> void for_runs(Int n, F f) const {
        const Strides s = p.input_strides;
        const bool is_dense = s.channel == 1 && s.column == ci;
        for (Int y = 0; y < p.y.input; y++) {
            float *outer = input + n * s.image + y * s.row, *inner = image + (y + p.y.padding) * row + p.x.padding * ci;
            if (is_dense) f(outer, inner, p.x.input * ci);
            for (Int c = 0; !is_dense && c < ci; c++)
                for (Int x = 0; x < p.x.input; x++) f(outer + c * s.channel + x * s.column, inner + x * ci + c, 1);
        }
    }

    void read_image(Int n) {
        for_runs(n, LAMBDA(const float *outer, float *inner, Int count) { memcpy(inner, outer, count * 4); });
    }

    // Calls f(weight, output channel, row of the filter, place in that row) for some output channels.
    template <class F> void for_weights(Int first, Int last, F f) const {
        const Int taps = p.y.kernel * p.x.kernel;
        const Int channel = p.weight_channels_last ? 1 : taps, tap = p.weight_channels_last ? ci : 1;
        for (Int k = first; k < last; k++)
            for (Int y = 0; y < p.y.kernel; y++)
                for (Int x = 0; x < p.x.kernel; x++) {
                    float *w = weight + k * ci * taps + (y * p.x.kernel + x) * tap;
                    for (Int c = 0; c < ci; c++) f(w[c * channel], k, y, x * ci + c);
                }
    }

    // N vectors of channels from c on, for whole windows of 2 × 2. The winner is chosen as in `max_pool`.
    template <int N> __attribute__((noinline)) void pool_image(Int n, int c, const float *filters, float floor) const {
        const int length = p.x.kernel * ci, depth = pad_to_vector(co), taps = p.y.kernel, width = p.x.output;
        const int places[] = {0, beside, below, below + beside}, step = row;
        for (int q = 0; q < windows; q++) {
            v sums[4][N] = {};
            const float *x = image + corners[q], *w = filters + c;
            for (int y = 0; y < taps; y++, x += step) NO_UNROLL
                for (int t = 0; t < length; t++, w += depth) {
                    Held held[N];
                    UNROLL for (int k = 0; k < N; k++)
                        held[k] = load_held(w + k * W);
                    UNROLL for (int i = 0; i < 4; i++) UNROLL
                        for (int k = 0; k < N; k++) sums[i][k] += all(x[places[i] + t]) * release(held[k]);
                }
            UNROLL for (int k = 0; k < N; k++) {
                v best = all(floor);
                vi winner = alli(0);
                UNROLL for (int i = 0; i < 4; i++) {
                    const v next = sums[i][k] + load(w + k * W);  // the biases follow the weights
                    const vi wins = (next > best) | (next != next);
                    winner = wins ? alli(i / 2 * width + i % 2) : winner, best = wins ? next : best;
                }
                const Int at = (n * windows + q) * co + c + k * W;
                const int lanes = std::min(W, co - c - k * W);
                store(pooled + at, best, lanes), store(winners + at, (v)(winner + firsts[q]), lanes);
            }
        }
    }

    void compute_forward(Thread thread, const float *bias, float floor) {
        const int length = p.x.kernel * ci, depth = pad_to_vector(co);
        float *const filters = allocate(0, 0, (p.y.kernel * length + 1) * depth);
        for_weights(0, co, LAMBDA(float w, Int k, Int y, Int x) { filters[(y * length + x) * depth + k] = w; });
        if (bias) memcpy(filters + p.y.kernel * length * depth, bias, co * sizeof(float));
        for (Int n = thread.first(p.batch); n < thread.last(p.batch); n++) {
            read_image(n);
            int c = 0;
            for (; c + W < co; c += 2 * W) pool_image<2>(n, c, filters, floor);
            if (c < co) pool_image<1>(n, c, filters, floor);
        }
    }

    void list_by_channel(Int n) {
        std::fill_n(counts, co + 8, 0);
        for (int q = 0; q < windows; q += 8)
            for (int c = 0; c < co; c += 8) {
                v8 g[8], offset[8];
                UNROLL for (int j = 0; j < 8; j++) {
                    const Winners each = q + j < windows ? read_winners(n, q + j, c) : Winners{};
                    g[j] = each.g, offset[j] = (v8)(corners[q + j] + each.down * below + each.right * beside);
                }
                transpose(g), transpose(offset);
                UNROLL for (int j = 0; j < 8; j++)
                    append(c + j, g[j], (vi8)offset[j]);
            }
    }

    void compute_weight_gradient(Thread thread) {
        const int sums_row = pad_to_vector(p.x.kernel * ci), filter = p.y.kernel * sums_row;
        if (thread.is_due()) {
            float *const sums = thread.keep(co * filter);
            std::fill_n(sums, co * filter, 0.f);
            allocate(co, windows, 0);
            for (Int n = thread.first(p.batch); n < thread.last(p.batch); n++) {
                read_image(n);
                list_by_channel(n);
                for_tiles(p.y.kernel, sums_row / W, [&](Gather *add, int y, int x) {
                    for (int k = 0; k < co; k++)
                        add(get_terms(k), image + y * row + x, row, sums + k * filter + y * sums_row + x, sums_row);
                });
                if (!is_finite(image, height * row)) std::fill_n(sums, co * filter, NAN);
            }
        }
        if (thread.ends_phase()) return;
        for (int task = 0; task < thread.count; task++) {
            const float *sums = thread.kept_by(task);
            for_weights(
                thread.first(co), thread.last(co),
                LAMBDA(float &w, Int k, Int y, Int x) { w = sums[k * filter + y * sums_row + x] + (task ? w : 0.f); });
        }
    }

    // Each filter lies in a frame of zeros, so that all winners of a window add to the same block of the image.
    void compute_input_gradient(Thread thread) {
        const int filter_row = (p.x.kernel + 2 * more_x) * ci + W, filter = (p.y.kernel + 2 * more_y) * filter_row;
        const int corner = more_y * filter_row + more_x * ci, filter_below = p.y.stride * filter_row;
        float *const filters = allocate(windows, co, co * filter);
        for_weights(
            0, co, LAMBDA(float w, Int k, Int y, Int x) { filters[k * filter + corner + y * filter_row + x] = w; });
        const float start = is_finite(filters, co * filter) ? 0.f : NAN;
        for (Int n = thread.first(p.batch); n < thread.last(p.batch); n++) {
            std::fill_n(counts, windows, 0), std::fill_n(image, height * row, start);
            for (int c = 0; c < co; c += 8) {
                const vi8 own = (vi8{0, 1, 2, 3, 4, 5, 6, 7} + c) * filter + corner;
                for (int q = 0; q < windows; q++) {
                    const Winners each = read_winners(n, q, c);
                    append(q, each.g, own - each.down * filter_below - each.right * beside);
                }
            }
            for_tiles(p.y.kernel + more_y, ceil_div((p.x.kernel + more_x) * ci, W), [&](Gather *add, int y, int x) {
                for (int q = 0; q < windows; q++)
                    add(get_terms(q), filters + y * filter_row + x, filter_row, image + corners[q] + y * row + x, row);
            });
            for_runs(n, LAMBDA(float *outer, const float *inner, Int count) { memcpy(outer, inner, count * 4); });
        }
    }
};

// The forward pass alone has a `bias`, and a `floor` of zero for a ReLU.
void conv2d_pooled(Thread thread, const Plan *plan, const PoolingAxis *axes, float *input, float *weight, float *pooled,
                   float *winners, const float *bias, float floor) {
    Pooled layer(Call{plan, input, weight, pooled, winners, axes[0], axes[1]});
    if (plan->pass == FORWARD) layer.compute_forward(thread, bias, floor);
    else if (plan->pass == WEIGHT_GRADIENT) layer.compute_weight_gradient(thread);
    else layer.compute_input_gradient(thread);
}

}  // namespace

INSTRUCTION(conv2d_pooled)

}  // namespace conv2d
