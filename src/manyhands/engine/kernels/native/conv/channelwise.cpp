// Depthwise convolution with channels last, on the images in place. Along a row the kernel has K taps, padding
// K / 2, stride S = 1 or 2 and no dilation; across the rows any sizes will do.
//
// A block of four neighboring pixels runs through all channels, so that memory is read in order. Its sums stay in
// registers, and each vector that is loaded serves up to K of them.
#include "conv/job.h"

namespace conv2d {
namespace {

template <int K, int S> struct Channelwise : Job {
    static constexpr int BLOCK = 4, PADDING = K / 2;
    static constexpr Index BLOCKS_PER_SUM = 256;  // the weights' gradient is summed in two levels, for accuracy
    static constexpr Index PREFETCH_DISTANCE = 2048;  // in floats

    // A row of the source, and the weights that join it with the target's row.
    struct Row {
        const float *source;
        float *weights;
    };
    Index first, count, pitch;  // this job's channels, and the floats between taps
    float *weights, *totals, *start;
    Row *rows;

    Channelwise(const Job &job, Workspace &workspace) : Job(job) {
        const Index vectors = ceil_div(groups, W);
        first = vectors * slice / slices * W, count = min(vectors * (slice + 1) / slices * W, groups) - first;
        pitch = (ceil_div(vectors, slices) | 1) * W;
        weights = workspace.take(filters.taps * pitch), totals = workspace.take(filters.taps * pitch);
        start = workspace.take(pitch), rows = workspace.take<Row>(y.kernel);
        filters.targets = groups, filters.target = filters.group, filters.panel_width = pitch;
    }

    Index list_rows(Index n, Index target_row) {
        Index listed = 0;
        for (Index tap = 0; tap < y.kernel; tap++) {
            const Index shift = tap * y.dilation - y.padding;
            Index row = target_row * y.stride + shift;
            if (pass == INPUT_GRADIENT) row = (target_row - shift) % y.stride ? -1 : (target_row - shift) / y.stride;
            if (row >= 0 && row < source.height)
                rows[listed++] = {source.data + source.at(n, row, 0) + first, weights + tap * K * pitch};
        }
        return listed;
    }

    // The tap that joins the block's pixel i with its source column j; there is none outside [0, K).
    template <Pass P> static constexpr int get_tap(int i, int j) {
        return P == INPUT_GRADIENT ? i + PADDING - (j - PADDING / S) * S : j - i * S;
    }

    template <Pass P, bool IS_INSIDE>
    __attribute__((noinline)) void compute_block(float *to, Index width, Index left, Index row_count,
                                                 const float *ahead) const {
        constexpr int COLUMNS = count_columns<P>(), SOURCES = count_sources<P>();
        const Index source_step = source.column, target_step = target.column, tap_step = pitch, channels = count;
        const Row *const begin = rows, *const end = rows + row_count;
        unsigned inside = 0;
        UNROLL for (int j = 0; j < COLUMNS; j++)
            inside |= unsigned(uint64_t(left + j) < uint64_t(source.width)) << j;
        const auto compute_vector = LAMBDA(Index c, int lanes) {
            UNROLL for (int i = 0; i < BLOCK * W; i += LINE)
                __builtin_prefetch(to + PREFETCH_DISTANCE + c * BLOCK + i, 0, 2);
            UNROLL for (int i = 0; i < SOURCES * W; i += LINE)
                __builtin_prefetch(ahead + c * SOURCES + i, 0, 2);
            v sums[BLOCK];  // or the outputs' gradient
            UNROLL for (int i = 0; i < BLOCK; i++) {
                if (P != WEIGHT_GRADIENT) sums[i] = load(start + c);
                else sums[i] = IS_INSIDE || i < width ? load(to + i * target_step + c, lanes) : v{};
            }
            NO_UNROLL for (const Row *row = begin; row != end; row++) {
                float *const filter = row->weights + c;
                const Index corner = left * source_step + c;
                v w[K];
                UNROLL for (int tap = 0; tap < K; tap++)
                    w[tap] = load(filter + tap * tap_step);
                UNROLL for (int j = 0; j < COLUMNS; j++) {
                    if (!IS_INSIDE && !(inside >> j & 1)) continue;
                    v value = load(row->source + (corner + j * source_step), lanes);
                    HOLD(value);
                    UNROLL for (int i = 0; i < BLOCK; i++) {
                        const int tap = get_tap<P>(i, j);
                        if (tap < 0 || tap >= K) continue;
                        if (P != WEIGHT_GRADIENT) sums[i] += value * w[tap];
                        else w[tap] += value * sums[i];
                    }
                }
                if (P == WEIGHT_GRADIENT) UNROLL
                    for (int tap = 0; tap < K; tap++) store(filter + tap * tap_step, w[tap]);
            }
            UNROLL for (int i = 0; i < BLOCK; i++)
                if (P != WEIGHT_GRADIENT && (IS_INSIDE || i < width)) store(to + i * target_step + c, sums[i], lanes);
        };
        Index c = 0;
        NO_UNROLL for (; c + W <= channels; c += W)
            compute_vector(c, W);
        if (c < channels) compute_vector(c, int(channels - c) & (W - 1));
    }

    template <Pass P> static constexpr int count_columns() {
        return P == INPUT_GRADIENT ? (BLOCK - 1 + PADDING) / S + PADDING / S + 1 : (BLOCK - 1) * S + K;
    }

    // The new pixels of the source that a block needs, on average.
    template <Pass P> static constexpr int count_sources() { return P == INPUT_GRADIENT ? BLOCK / S : BLOCK * S * S; }

    void add_to_totals() {
        for (Index i = 0; i < filters.taps * pitch; i++) totals[i] += weights[i], weights[i] = 0;
    }

    template <Pass P> void compute_rows() {
        const Index all_rows = batch * target.height;
        for (Index row = all_rows * part / parts, blocks = 0; row < all_rows * (part + 1) / parts; row++) {
            const Index n = row / target.height, i = row % target.height, row_count = list_rows(n, i);
            const float *lowest = row_count ? rows[P == INPUT_GRADIENT ? 0 : row_count - 1].source : source.data;
            for (Index column = 0; column < target.width; column += BLOCK) {
                const float *ahead = lowest + PREFETCH_DISTANCE + column / BLOCK * count_sources<P>() * source.column;
                float *const to = target.data + target.at(n, i, column) + first;
                const Index left = P == INPUT_GRADIENT ? column / S - PADDING / S : column * S - PADDING;
                const Index width = target.width - column;
                if (left >= 0 && left + count_columns<P>() <= source.width && width >= BLOCK)
                    compute_block<P, true>(to, width, left, row_count, ahead);
                else compute_block<P, false>(to, width, left, row_count, ahead);
                if (P == WEIGHT_GRADIENT && ++blocks % BLOCKS_PER_SUM == 0) add_to_totals();
            }
        }
    }

    void run() {
        if (pass == WEIGHT_GRADIENT) {
            clear(weights, filters.taps * pitch), clear(totals, filters.taps * pitch);
            compute_rows<WEIGHT_GRADIENT>();
            add_to_totals();
            return filters.write({first, count}, {0, 1}, totals);
        }
        filters.read({first, count}, {0, 1}, weights);
        clear(start, pitch);
        if (bias) copy_lanes(bias + first, start, count);
        pass == FORWARD ? compute_rows<FORWARD>() : compute_rows<INPUT_GRADIENT>();
    }
};

}  // namespace

EXPORT_CONV2D(conv2d_channelwise_3_1, Channelwise<3, 1>)
EXPORT_CONV2D(conv2d_channelwise_3_2, Channelwise<3, 2>)
EXPORT_CONV2D(conv2d_channelwise_5_1, Channelwise<5, 1>)
EXPORT_CONV2D(conv2d_channelwise_5_2, Channelwise<5, 2>)
EXPORT_CONV2D(conv2d_channelwise_7_1, Channelwise<7, 1>)

}  // namespace conv2d
