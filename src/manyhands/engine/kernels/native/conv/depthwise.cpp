// Depthwise convolution with 3×3 kernels, padding 1 and stride S = 1 or 2, on the images in place.
//
// A strip is one vector wide. It walks along one axis of an image and keeps the nine weights and the unfinished sums in
// registers, so that three loads serve nine multiply-adds. In NCHW its lanes are neighboring columns and it walks down
// a plane. With channels last (LAST) they are channels, a multiple of 8, and it walks along a row. Vectors have 8 lanes
// on every processor, since images of 7 or 14 columns are common.
#include "conv/job.h"

namespace conv2d {
namespace {

struct Strip {
    float *input, *output;  // at the first step; `input` is under the middle tap
    Index inputs, outputs;  // steps
    Index input_step, output_step;
    Index before, after, beside;  // offsets across the strip: of the outer taps, and of the next output
    Index input_ahead, output_ahead;  // what is fetched meanwhile begins at these offsets
    // Lanes in which the first, middle and last tap and the next output exist. Masks stop NaN, which 0 · x would not.
    const vi8 *masks;
};

INLINE v8 masked(v8 x, vi8 mask) { return (v8)((vi8)x & mask); }

INLINE v8 even_lanes(v8 a, v8 b) {
#if defined(__AVX2__)
    return (v8)_mm256_permute4x64_pd((__m256d)_mm256_shuffle_ps(a, b, 0x88), 0xD8);
#else
    return v8{a[0], a[2], a[4], a[6], b[0], b[2], b[4], b[6]};
#endif
}

// Weights and their gradients are [tap along the strip][tap across it].
template <int S, bool LAST> struct Walk {
    struct Taps {
        v8 at[3];
        v8 added_to(v8 sum, const v8 *w) const { return sum + at[0] * w[0] + at[1] * w[1] + at[2] * w[2]; }
    };
    INLINE v8 tap(const Strip &s, Index step, int across) {
        const Index offset = !LAST ? across - 1 : across == 0 ? s.before : across == 2 ? s.after : 0;
        const float *p = s.input + step * s.input_step + offset;
        const v8 x = S == 2 && !LAST ? even_lanes(load8(p), load8(p + 8)) : load8(p);
        return LAST && across == 1 ? x : masked(x, s.masks[across]);
    }
    INLINE Taps taps(const Strip &s, Index step) { return {tap(s, step, 0), tap(s, step, 1), tap(s, step, 2)}; }
    INLINE v8 gradient(const Strip &s, Index i) { return masked(load8(s.output + i * s.output_step), s.masks[1]); }
    INLINE void fetch(const Strip &s, Index step) {
        __builtin_prefetch(s.output + s.output_ahead + 8 * step);
        UNROLL for (int i = 0; i < S; i++)
            __builtin_prefetch(s.input + s.input_ahead + 8 * S * S * step + i * LINE);
    }

    KERNEL void forward(const Strip &strip, const v8 *weights, v8 bias) {
        const Strip s = strip;
        v8 w[9], sum = bias, next = bias;
        UNROLL for (int i = 0; i < 9; i++)
            w[i] = weights[i];
        if (S == 1) sum = taps(s, 0).added_to(bias, w + 3), next = taps(s, 0).added_to(bias, w);
        const Index whole = S == 1 ? s.inputs - 1 : s.inputs / 2;
        NO_UNROLL for (Index i = 0; i < whole; i++) {
            fetch(s, i);
            if (S == 2) sum = taps(s, 2 * i).added_to(sum, w + 3);
            const Taps t = taps(s, S * i + 1);
            store8(s.output + i * s.output_step, t.added_to(sum, w + 6));
            if (S == 1) sum = t.added_to(next, w + 3), next = t.added_to(bias, w);
            else sum = t.added_to(bias, w);
        }
        if (whole < s.outputs)
            store8(s.output + whole * s.output_step, S == 1 ? sum : taps(s, 2 * whole).added_to(sum, w + 3));
    }

    KERNEL void add_weight_gradient(const Strip &strip, v8 *totals) {
        const Strip s = strip;
        v8 sums[9] = {}, previous = {}, current = gradient(s, 0);
        const auto add = [&](Index i, v8 next, bool whole) __attribute__((always_inline)) {
            UNROLL for (int k = 0; k < 3; k++) {
                v8 x = tap(s, S * i, k);
                sums[3 + k] += x * current;
                if (S == 2 && !whole) continue;
                if (S == 2) x = tap(s, 2 * i + 1, k);
                sums[k] += x * next, sums[6 + k] += x * (S == 1 ? previous : current);
            }
            previous = current, current = next;
        };
        NO_UNROLL for (Index i = 0; i + 1 < s.outputs; i++)
            fetch(s, i), add(i, gradient(s, i + 1), true);
        add(s.outputs - 1, v8{}, s.inputs % 2 == 0);
        UNROLL for (int i = 0; i < 9; i++)
            totals[i] += sums[i];
    }

    // The gradient of the inputs for stride 2: four outputs give a square of four inputs.
    KERNEL void spread(const Strip &strip, const v8 *w) {
        const Strip s = strip;
        const auto beside = [&](Index i) { return masked(load8(s.output + i * s.output_step + s.beside), s.masks[3]); };
        const auto put = [&](Index step, v8 e, v8 o) {
            float *to = s.input + step * s.input_step;
            if (LAST) return store8(to + s.after, o), store8(to, e);  // without an odd row, `after` is 0
            store8(to, v8{e[0], o[0], e[1], o[1], e[2], o[2], e[3], o[3]});
            store8(to + 8, v8{e[4], o[4], e[5], o[5], e[6], o[6], e[7], o[7]});
        };
        v8 a = gradient(s, 0), b = beside(0);
        NO_UNROLL for (Index i = 0; i < s.outputs; i++) {
            fetch(s, i);
            v8 c = {}, d = {};
            if (i + 1 < s.outputs) c = gradient(s, i + 1), d = beside(i + 1);
            put(2 * i, a * w[4], a * w[5] + b * w[3]);
            if (2 * i + 1 < s.inputs) put(2 * i + 1, a * w[7] + c * w[1], a * w[8] + b * w[6] + c * w[2] + d * w[0]);
            a = c, b = d;
        }
    }

    INLINE void run(Pass pass, const Strip &strip, v8 *weights, v8 bias) {
        if (pass == WEIGHT_GRADIENT) add_weight_gradient(strip, weights);
        else if (pass == FORWARD) forward(strip, weights, bias);
        else if constexpr (S == 2) spread(strip, weights);
    }
};

template <int S> struct Depthwise : Job {
    static constexpr Index MARGIN = 32;  // strips in NCHW reach less than this beyond their plane
    static constexpr Index MIN_PREFETCH_DISTANCE = 1024;  // a prefetch over fewer floats comes too late
    Index input_plane, output_plane, strips;
    bool is_flipped = false;
    float *input_copy = nullptr, *output_copy = nullptr;
    vi8 *masks = nullptr;
    v8 *weights;

    // From here on `source` is the larger side. With stride 1, the inputs' gradient is forward with flipped filters.
    Depthwise(const Job &job, Workspace &workspace)
        : Job(job), input_plane(y.input * x.input), output_plane(y.output * x.output), strips(ceil_div(x.output, 8)) {
        if (pass == INPUT_GRADIENT && S == 1) pass = FORWARD, is_flipped = true;
        if (pass == INPUT_GRADIENT) std::swap(source, target);
        weights = workspace.take<v8>(channels_last ? groups / 8 * 9 : 9);
        if (channels_last) return;
        input_copy = workspace.take(input_plane + 2 * MARGIN), output_copy = workspace.take(output_plane + 2 * MARGIN);
        masks = workspace.take<vi8>(4 * strips);
    }

    float &weight(Index channel, int tap) const { return filters.data[9 * channel + (is_flipped ? 8 - tap : tap)]; }

    void mask_at(vi8 places, vi8 *to) const {
        const Axis &across = channels_last ? y : x;
        const vi8 inside = places < alli8(across.output);
        to[0] = inside & (places > 0), to[1] = inside, to[2] = places * S + 1 < alli8(across.input);
        to[3] = places + 1 < alli8(across.output);
    }

    // The last strip of a row writes into the next row or plane, so it goes first. A plane whose strips would reach
    // outside the planes [first, last) is computed in a copy. `ahead` counts planes.
    void compute_plane(Index plane, Index first, Index last, Index ahead, v8 start) {
        float *const input = source.data + plane * input_plane, *const output = target.data + plane * output_plane;
        const bool copied = plane == first || (last - plane - 1) * output_plane < MARGIN;
        float *in = copied ? input_copy + MARGIN : input, *out = copied ? output_copy + MARGIN : output;
        if (copied && pass != INPUT_GRADIENT) std::copy_n(input, input_plane, in);
        if (copied && pass != FORWARD) std::copy_n(output, output_plane, out);
        for (Index i = strips - 1, done = 0; i >= 0; i--, done += 8 * y.output) {
            const Strip strip = {in + 8 * S * i,
                                 out + 8 * i,
                                 y.input,
                                 y.output,
                                 x.input,
                                 x.output,
                                 -1,
                                 1,
                                 1,
                                 ahead * input_plane + S * S * done - 8 * S * i,
                                 ahead * output_plane + done - 8 * i,
                                 masks + 4 * i};
            Walk<S, false>::run(pass, strip, weights, start);
        }
        if (copied && pass == INPUT_GRADIENT) std::copy_n(in, input_plane, input);
        if (copied && pass == FORWARD) std::copy_n(out, output_plane, output);
    }

    void run_planes() {
        for (Index i = 0; i < strips; i++) mask_at(alli8(8 * i) + vi8{0, 1, 2, 3, 4, 5, 6, 7}, masks + 4 * i);
        const Index planes = batch * groups, ahead = ceil_div(MIN_PREFETCH_DISTANCE, input_plane);
        if (pass != WEIGHT_GRADIENT) {
            const Share job = {int(part * slices + slice), int(parts * slices)};
            const Index first = job.first(planes), last = job.last(planes);
            for (Index plane = first, c = first % groups; plane < last; plane++, c = c + 1 < groups ? c + 1 : 0) {
                for (int tap = 0; tap < 9; tap++) weights[tap] = all8(weight(c, tap));
                compute_plane(plane, first, last, ahead, all8(bias ? bias[c] : 0));
            }
            return;
        }
        const Index first = batch * part / parts, last = batch * (part + 1) / parts;
        for (Index c = groups * slice / slices; c < groups * (slice + 1) / slices; c++) {
            std::fill_n(weights, 9, v8{});
            for (Index n = first; n < last; n++) {
                const Index next = n + 1 < last ? groups : 1 - (n - first) * groups;
                compute_plane(n * groups + c, 0, planes, ahead > 1 ? 1 : next, v8{});
            }
            for (int tap = 0; tap < 9; tap++) {
                const v8 w = weights[tap];
                weight(c, tap) = ((w[0] + w[4]) + (w[1] + w[5])) + ((w[2] + w[6]) + (w[3] + w[7]));
            }
        }
    }

    void run_rows() {
        const Index first = groups / 8 * slice / slices * 8, last = groups / 8 * (slice + 1) / slices * 8;
        const auto each_weight = [&](auto visit) {
            for (Index c = first; c < last; c++)
                for (int tap = 0; tap < 9; tap++)
                    visit(weight(c, tap), ((float *)(weights + c / 8 * 9 + tap % 3 * 3 + tap / 3))[c % 8]);
        };
        each_weight([&](float &tensor, float &lane) { lane = pass == WEIGHT_GRADIENT ? 0 : tensor; });
        for (Index row = batch * y.output * part / parts; row < batch * y.output * (part + 1) / parts; row++) {
            const Index n = row / y.output, i = row % y.output;
            vi8 exist[4];
            mask_at(alli8(i), exist);
            Strip strip = {nullptr,
                           nullptr,
                           x.input,
                           x.output,
                           groups,
                           groups,
                           exist[0][0] ? -source.row : 0,
                           exist[2][0] ? source.row : 0,
                           exist[3][0] ? target.row : 0,
                           0,
                           0,
                           exist};
            for (Index c = first; c < last; c += 8) {
                strip.input = source.data + source.at(n, S * i, 0) + c;
                strip.output = target.data + target.at(n, i, 0) + c;
                strip.input_ahead = 2 * source.row + (S * S * x.output - 1) * c;
                strip.output_ahead = 2 * target.row + (x.output - 1) * c;
                Walk<S, true>::run(pass, strip, weights + c / 8 * 9, bias ? load8(bias + c) : v8{});
            }
        }
        if (pass == WEIGHT_GRADIENT) each_weight([](float &tensor, float &lane) { tensor = lane; });
    }

    void run() { channels_last ? run_rows() : run_planes(); }
};

}  // namespace

EXPORT_CONV2D(conv2d_depthwise_stride_1, Depthwise<1>)
EXPORT_CONV2D(conv2d_depthwise_stride_2, Depthwise<2>)

}  // namespace conv2d
