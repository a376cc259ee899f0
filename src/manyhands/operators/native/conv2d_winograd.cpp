// Winograd's convolution F(M×M, R×R) in all three passes (Lavin and Gray 2016); formulas in convolution/winograd.py.
//
// The tiles of one box are transformed for all source channels. Then each panel of target channels is multiplied and
// transformed back while it is in the cache. Filters are transformed anew for each box, a piece at a time: all of them
// would be four times the weights, and computing a piece takes less time than reading it from memory.
#include "conv2d_job.h"
#include "conv2d_transforms.h"

namespace conv2d {
namespace {

template <int M, int R> struct Winograd : Job {
    static constexpr int N = M + R - 1, POINTS = N * N;

    // One matrix for each point. They lie an odd number of positions apart, so that they use different cache sets.
    struct Matrices {
        float *data;
        Index stride;
        void take(Workspace &workspace, Index positions) {
            stride = (positions | 1) * PANEL, data = workspace.take(POINTS * stride);
        }
        float *at(Index point, Index position = 0) const { return data + point * stride + position * PANEL; }
        Tile tile(Index position) const { return {at(0, position), N * stride, stride}; }
    };
    Matrices sources, targets, kernels;  // [panel][tile], [tile] and [source channel]
    Index most_tiles, *tile_offsets, *channel_offsets;
    float *staged, *weights;

    Winograd(const Job &job, Workspace &workspace) : Job(job) {
        if (pass == INPUT_GRADIENT) y.padding = R - 1 - y.padding, x.padding = R - 1 - x.padding;
        const Box tiles = tiles_of(largest_box());
        most_tiles = tiles.size() | 1;
        depth = min(ceil_div(depth, PANEL) * PANEL, source.channels);
        sources.take(workspace, source.panels() * most_tiles);
        targets.take(workspace, most_tiles);
        kernels.take(workspace, depth);
        staged = workspace.take(window_of(tiles, 0).size() * PANEL);
        weights = workspace.take(PANEL * R * R * PANEL);
        tile_offsets = workspace.take<Index>(most_tiles), channel_offsets = workspace.take<Index>(depth);
    }

    // The corner stays in pixels, the sizes count tiles.
    static Box tiles_of(const Box &b) {
        return {b.image, b.y, b.x, b.images, ceil_div(b.height, M), ceil_div(b.width, M)};
    }
    static Box pixels_of(const Box &t, Index n) { return {t.image + n, t.y, t.x, 1, t.height * M, t.width * M}; }
    Box window_of(const Box &t, Index n) const {
        return {t.image + n, t.y - y.padding, t.x - x.padding, 1, t.height * M + R - 1, t.width * M + R - 1};
    }

    // Calls visit(number, place in `staged`) for the tiles of image n.
    template <class Visit> void each_tile(const Box &tiles, Index n, const Box &staged_box, Visit visit) {
        for (Index row = 0; row < tiles.height; row++)
            for (Index column = 0; column < tiles.width; column++)
                visit(tiles.at(n, row, column),
                      Tile{staged + staged_box.at(0, row * M, column * M) * PANEL, staged_box.width * PANEL, PANEL});
    }

    __attribute__((noinline)) void read_sources(const Box &tiles, Index group) {
        for (Index n = 0; n < tiles.images; n++)
            for (Index p = 0; p < source.panels(); p++) {
                const Box window = window_of(tiles, n);
                source.read(window, source.panel(group * source.panels() + p), staged);
                each_tile(tiles, n, window, [&](Index t, Tile pixels) {
                    transform<Spread<N>>(pixels, sources.tile(p * most_tiles + t));
                });
            }
    }

    __attribute__((noinline)) void read_targets(const Box &tiles, Channels lanes) {
        for (Index n = 0; n < tiles.images; n++) {
            target.read(pixels_of(tiles, n), lanes, staged);
            each_tile(tiles, n, pixels_of(tiles, n),
                      [&](Index t, Tile pixels) { transform<Evaluate<M, N, false>>(pixels, targets.tile(t)); });
        }
    }

    __attribute__((noinline)) void write_targets(const Box &tiles, Channels lanes) {
        float start[PANEL];
        read_bias(lanes, start);
        for (Index n = 0; n < tiles.images; n++) {
            each_tile(tiles, n, pixels_of(tiles, n), [&](Index t, Tile pixels) {
                transform<Combine<M, N, false>, ADD_BIAS>(targets.tile(t), pixels, start);
            });
            target.write(pixels_of(tiles, n), lanes, staged);
        }
    }

    // The gradient of the inputs is a convolution with the filters turned by 180 degrees.
    Tile filter(Index c) const {
        if (pass == INPUT_GRADIENT) return {weights + ((c + 1) * R * R - 1) * PANEL, -R * PANEL, -PANEL};
        return {weights + c * R * R * PANEL, R * PANEL, PANEL};
    }

    __attribute__((noinline)) void read_kernels(Channels lanes, Channels piece) {
        for (Index done = 0; done < piece.count; done += PANEL) {
            const Channels some = {piece.first + done, min(PANEL, piece.count - done)};
            filters.read(lanes, some, weights);
            for (Index c = 0; c < some.count; c++) transform<Evaluate<R, N, true>>(filter(c), kernels.tile(done + c));
        }
    }

    __attribute__((noinline)) void add_kernels(Channels lanes, Channels piece, bool first) {
        for (Index done = 0; done < piece.count; done += PANEL) {
            const Channels some = {piece.first + done, min(PANEL, piece.count - done)};
            if (first) clear(weights, some.count * R * R * PANEL);
            else filters.read(lanes, some, weights);
            for (Index c = 0; c < some.count; c++)
                transform<Combine<R, N, true>, ADD>(kernels.tile(done + c), filter(c));
            filters.write(lanes, some, weights);
        }
    }

    void multiply_points(Index tile_count, Channels piece) {
        const Table tiles = {tile_offsets, tile_count}, channels = {channel_offsets, piece.count};
        const Index first = piece.first / PANEL * most_tiles, size = ceil_div(piece.count, PANEL) * most_tiles;
        for (Index i = 0; i < POINTS; i++) {
            const float *a = sources.at(i, first), *start = piece.first ? nullptr : ZEROS;
            const Index following = piece.first + piece.count < source.channels ? first + size : 0;
            const float *next = i + 1 < POINTS ? sources.at(i + 1, first) : sources.at(0, following);
            Ahead ahead(tile_count, piece.count, {next, size * PANEL, 1});
            if (pass == WEIGHT_GRADIENT) multiply({a, channels, tiles, targets.at(i), kernels.at(i), ZEROS}, ahead);
            else multiply({a, tiles, channels, kernels.at(i), targets.at(i), start}, ahead);
        }
    }

    void run() {
        for (Index t = 0; t < most_tiles; t++) tile_offsets[t] = t * PANEL;
        for (Index c = 0; c < depth; c++) channel_offsets[c] = c / PANEL * most_tiles * PANEL + c % PANEL;
        for (Index b = first_box(); b < last_box(); b++)
            for (Index p = first_panel(); p < last_panel(); p++) {
                const Box tiles = tiles_of(box_at(b));
                const Channels lanes = target.panel(p);
                if (begins_group(p)) read_sources(tiles, group_of(p));
                if (pass == WEIGHT_GRADIENT) read_targets(tiles, lanes);
                for (Index c = 0; c < source.channels; c += depth) {
                    const Channels piece = {c, min(depth, source.channels - c)};
                    if (pass != WEIGHT_GRADIENT) read_kernels(lanes, piece);
                    multiply_points(tiles.size(), piece);
                    if (pass == WEIGHT_GRADIENT) add_kernels(lanes, piece, b == first_box());
                }
                if (pass != WEIGHT_GRADIENT) write_targets(tiles, lanes);
            }
    }
};

}  // namespace

EXPORT_CONV2D(mh_conv2d_winograd_2_3, Winograd<2, 3>)
EXPORT_CONV2D(mh_conv2d_winograd_4_3, Winograd<4, 3>)
EXPORT_CONV2D(mh_conv2d_winograd_2_5, Winograd<2, 5>)

}  // namespace conv2d
