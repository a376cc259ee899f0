// Winograd's convolution F(M×M, R×R) in all three passes (Lavin and Gray 2016); formulas in convolution/winograd.py.
// For sequences it is F(M, R) along the one row; with a dilation, the pixels of a tile lie that far apart.
//
// The tiles of one box are transformed for all source channels. Then each panel of target channels is multiplied and
// transformed back while it is in the cache. Transformed filters are four times the weights. Unless the plan keeps them,
// they are computed anew for each box, a piece at a time, which takes less time than reading them from memory.
#include "conv2d_job.h"
#include "conv2d_transforms.h"

namespace conv2d {
namespace {

// One vector of channels at the ROWS × COLUMNS pixels of a tile, where they lie. Pixels beyond the edges are zero.
template <int ROWS, int COLUMNS> struct Pixels {
    float *rows[ROWS];
    Mask masks[ROWS];
    Index columns[COLUMNS];  // negative beyond the edges

    __attribute__((always_inline))
    Pixels(const Images &images, float *image, Index lanes, Index y, Index x, Index dilation) {
        UNROLL for (int i = 0; i < ROWS; i++) {
            const bool is_inside = uint64_t(y + i) < uint64_t(images.height);
            rows[i] = image + (is_inside ? y + i : 0) * images.row, masks[i] = Mask(is_inside ? lanes : 0);
        }
        UNROLL for (int j = 0; j < COLUMNS; j++) {
            const Index column = x + j * dilation;
            columns[j] = uint64_t(column) < uint64_t(images.width) ? column * images.column : -1;
        }
    }
    v read(int i, int j) const { return columns[j] < 0 ? v{} : masks[i].read(rows[i] + columns[j]); }
    void write(int i, int j, v x) const {
        if (columns[j] >= 0) masks[i].write(rows[i] + columns[j], x);
    }
};

template <int M, int R, bool IS_SEQUENCE> struct Winograd : Job {
    static constexpr int N = M + R - 1;
    static constexpr int MY = IS_SEQUENCE ? 1 : M, RY = IS_SEQUENCE ? 1 : R, NY = MY + RY - 1;
    static constexpr int POINTS = NY * N, TAPS = RY * R;
    static constexpr Index SOURCES = 32;  // filters are reordered for so many source channels at a time
    template <class T> using Vertical = std::conditional_t<IS_SEQUENCE, Identity, T>;

    // One matrix for each point. They lie an odd number of lines apart, so that they use different cache sets.
    struct Matrices {
        float *data;
        Index stride;
        void take(Workspace &workspace, Index floats, Index copies = 1) {
            stride = (ceil_div(floats, LINE) | 1) * LINE, data = workspace.take(copies * POINTS * stride);
        }
        float *at(Index point, Index offset = 0) const { return data + point * stride + offset; }
    };
    Matrices sources, targets, all_kernels;  // [vector][tile][W], [tile][lane] and [source channel][lane]
    Index most_tiles, *tile_offsets, *channel_offsets;
    float *staged, *weights;

    Winograd(const Job &job, Workspace &workspace) : Job(job) {
        if (pass == INPUT_GRADIENT) y.padding = y.reach() - y.padding, x.padding = x.reach() - x.padding;
        most_tiles = tiles_of(largest_box()).size() | 1;
        depth = min(ceil_div(depth, W) * W, source.channels);
        sources.take(workspace, ceil_div(source.channels, W) * most_tiles * W);
        targets.take(workspace, most_tiles * panel_width);
        if (keeps_filters) all_kernels.take(workspace, source.channels * panel_width, most_panels());
        else all_kernels.take(workspace, depth * panel_width);
        const bool is_staged = source.channel != 1 || target.channel != 1;
        staged = workspace.take(is_staged ? window_of(largest_box(), 0).size() * panel_width : 0);
        weights = workspace.take(SOURCES * TAPS * panel_width);
        tile_offsets = workspace.take<Index>(most_tiles), channel_offsets = workspace.take<Index>(depth);
    }

    Index dilation() const { return IS_SEQUENCE ? x.dilation : 1; }
    // The corner stays in pixels, the sizes count tiles. A box begins at a multiple of M · dilation.
    Box tiles_of(const Box &b) const {
        const Index span = M * dilation(), across = b.width / span * dilation() + min(b.width % span, dilation());
        return {b.image, b.y, b.x, b.images, ceil_div(b.height, MY), across};
    }
    Box window_of(const Box &b, Index n) const {
        return {b.image + n, b.y - y.padding, b.x - x.padding, 1, b.height + y.reach(), b.width + x.reach()};
    }
    static Box image_of(const Box &b, Index n) { return {b.image + n, b.y, b.x, 1, b.height, b.width}; }

    // Calls visit(tile, lane, pixels) for each tile of image n and each vector of `lanes`. The first tile begins at the
    // corner of `area`. Unless the channels are last, the pixels are those of a panel that is moved before or after.
    template <Direction D, int ROWS, int COLUMNS, class Visit>
    void each_tile(Images images, Box area, Channels lanes, const Box tiles, Index n, Visit visit) {
        const Box whole = area;
        const Images tensor = images;
        float *image = images.data + area.image * images.image + lanes.first * images.channel;
        if (tensor.channel != 1) {
            if (D == READ) tensor.read(area, lanes, staged);
            images = {staged, lanes.count, area.height, area.width, 0, 1, area.width * panel_width, panel_width, 0};
            image = staged, area.y = area.x = 0;
        }
        const Index step = dilation();
        for (Index row = 0, tile = tiles.at(n, 0, 0); row < tiles.height; row++)
            for (Index column = 0, left = area.x, phase = 0; column < tiles.width; column++, tile++, left++) {
                for (Index l = 0; l < lanes.count; l += W) {
                    const Index count = min<Index>(W, lanes.count - l);
                    visit(tile, l, Pixels<ROWS, COLUMNS>(images, image + l, count, area.y + row * MY, left, step));
                }
                if (++phase == step) phase = 0, left += (M - 1) * step;
            }
        if (D == WRITE && tensor.channel != 1) tensor.write(whole, lanes, staged);
    }

    template <class T, class Read> INLINE void transform_to(Read read, float *to, Index stride) {
        transform<Vertical<T>, T>(read, LAMBDA(int, int, v value) {
            store(to, value), to += stride;
            asm("" : "+r"(to));  // or GCC keeps all 36 offsets on the stack
        });
    }
    template <class T, class Write> INLINE void transform_from(const float *from, Index stride, Write write) {
        const float *at = from;
        transform<Vertical<T>, T>(LAMBDA(int i, int j) {
            if (i || j) at = i ? at + N * stride : from += stride;
            asm("" : "+r"(at));
            return load(at);
        }, write);
    }

    __attribute__((noinline)) void read_sources(const Box &box, Index group) {
        const Index most = source.channel == 1 ? source.channels : panel_width, tiles = most_tiles;
        const Matrices to = sources;
        for (Index n = 0; n < box.images; n++)
            for (Index c = 0; c < source.channels; c += most) {
                const Channels lanes = {group * source.channels + c, min(most, source.channels - c)};
                each_tile<READ, NY, N>(source, window_of(box, n), lanes, tiles_of(box), n,
                                       LAMBDA(Index tile, Index l, const Pixels<NY, N> &pixels) {
                    transform_to<Spread<N>>(LAMBDA(int i, int j) { return pixels.read(i, j); },
                                            to.at(0, (c + l) * tiles + tile * W), to.stride);
                });
            }
    }

    __attribute__((noinline)) void read_targets(const Box &box, Channels lanes) {
        const Matrices to = targets;
        for (Index n = 0, width = panel_width; n < box.images; n++)
            each_tile<READ, MY, M>(target, image_of(box, n), lanes, tiles_of(box), n,
                                   LAMBDA(Index tile, Index l, const Pixels<MY, M> &pixels) {
                transform_to<Evaluate<M, N, false>>(LAMBDA(int i, int j) { return pixels.read(i, j); },
                                                    to.at(0, tile * width + l), to.stride);
            });
    }

    __attribute__((noinline)) void write_targets(const Box &box, Channels lanes) {
        float start[WIDEST_PANEL];
        read_bias(lanes, start);
        const Matrices from = targets;
        for (Index n = 0, width = panel_width; n < box.images; n++)
            each_tile<WRITE, MY, M>(target, image_of(box, n), lanes, tiles_of(box), n,
                                    LAMBDA(Index tile, Index l, const Pixels<MY, M> &pixels) {
                const v bias = load(start + l);
                transform_from<Combine<M, N, false>>(from.at(0, tile * width + l), from.stride,
                                                     LAMBDA(int i, int j, v value) { pixels.write(i, j, value + bias); });
            });
    }

    __attribute__((noinline)) void read_kernels(Channels lanes, Channels piece, const Matrices kernels) {
        // The gradient of the inputs is a convolution with the filters turned by 180 degrees.
        const Index width = panel_width, step = pass == INPUT_GRADIENT ? -width : width;
        for (Index done = 0; done < piece.count; done += SOURCES) {
            const Channels some = {piece.first + done, min(SOURCES, piece.count - done)};
            filters.read(lanes, some, weights);
            for (Index c = 0; c < some.count; c++)
                for (Index l = 0; l < width; l += W) {
                    const float *first = weights + (c * TAPS + (step < 0 ? TAPS - 1 : 0)) * width + l;
                    transform_to<Evaluate<R, N, true>>(LAMBDA(int i, int j) { return load(first + (i * R + j) * step); },
                                                       kernels.at(0, (done + c) * width + l), kernels.stride);
                }
        }
    }

    __attribute__((noinline)) void add_kernels(Channels lanes, Channels piece, const Matrices kernels, bool is_first) {
        for (Index done = 0, width = panel_width; done < piece.count; done += SOURCES) {
            const Channels some = {piece.first + done, min(SOURCES, piece.count - done)};
            if (!is_first) filters.read(lanes, some, weights);
            for (Index c = 0; c < some.count; c++)
                for (Index l = 0; l < width; l += W) {
                    float *first = weights + c * TAPS * width + l;
                    transform_from<Combine<R, N, true>>(kernels.at(0, (done + c) * width + l), kernels.stride,
                                                        LAMBDA(int i, int j, v value) {
                        float *at = first + (i * R + j) * width;
                        store(at, value + (is_first ? v{} : load(at)));
                    });
                }
            filters.write(lanes, some, weights);
        }
    }

    void multiply_points(Index tile_count, Channels piece, const Matrices &kernels, bool is_first, Ahead &ahead) {
        const Table tiles = {tile_offsets, tile_count}, channels = {channel_offsets, piece.count};
        const float *start = is_first ? ZEROS : nullptr;
        for (Index i = 0; i < POINTS; i++) {
            const float *a = sources.at(i, piece.first * most_tiles);
            if (pass == WEIGHT_GRADIENT)
                multiply({panel_width, a, channels, tiles, targets.at(i), kernels.at(i), start}, ahead);
            else multiply({panel_width, a, tiles, channels, kernels.at(i), targets.at(i), start}, ahead);
        }
    }

    // While a panel is computed: a share of the images that are moved next.
    Ahead fetch_images(const Box &box, const Box &next, Index panel) const {
        const Index panels = last_panel() - first_panel(), done = panel - first_panel();
        const Index every = groups * source.channels, first = every * done / panels;
        Box window = window_of(next, 0);
        window.images = next.images;
        const Span later = memory_of(source, window, {first, every * (done + 1) / panels - first});
        const Span soon = memory_of(target, pass == WEIGHT_GRADIENT || panels > 1 ? next : box, target.panel(panel));
        return Ahead(tiles_of(box).size(), POINTS * source.channels, panel_width, soon, later);
    }

    // While a piece is computed: the weights that are moved next.
    Ahead fetch_weights(Index tile_count, Index panel, Channels piece) const {
        Index first = piece.first + (pass == WEIGHT_GRADIENT ? 0 : piece.count);
        if (first == source.channels) first = 0, panel = panel + 1 < last_panel() ? panel + 1 : first_panel();
        const Channels lanes = target.panel(panel);
        const Index count = min(depth, source.channels - first);
        const Span by_lane = {filters.at(lanes, first), count * TAPS, lanes.count, filters.target};
        const Span by_source = {filters.at(lanes, first), lanes.count * TAPS, count, filters.source};
        return Ahead(tile_count, POINTS * piece.count, panel_width, pass == INPUT_GRADIENT ? by_source : by_lane);
    }

    void compute_panel(Index b, const Box &box, Index panel) {
        const Channels lanes = target.panel(panel);
        const Index tile_count = tiles_of(box).size();
        const bool is_first = b == first_box();
        Ahead ahead = keeps_filters ? fetch_images(box, box_at(b + 1), panel) : Ahead();
        if (pass == WEIGHT_GRADIENT) read_targets(box, lanes);
        for (Index c = 0; c < source.channels; c += depth) {
            const Channels piece = {c, min(depth, source.channels - c)};
            Matrices kernels = all_kernels;
            if (keeps_filters) kernels.data = kernels.at((panel - first_panel()) * POINTS, c * panel_width);
            else ahead = fetch_weights(tile_count, panel, piece);
            if (pass == WEIGHT_GRADIENT) {
                multiply_points(tile_count, piece, kernels, is_first || !keeps_filters, ahead);
                if (!keeps_filters || b + 1 == last_box()) add_kernels(lanes, piece, kernels, is_first || keeps_filters);
            } else {
                if (is_first || !keeps_filters) read_kernels(lanes, piece, kernels);
                multiply_points(tile_count, piece, kernels, c == 0, ahead);
            }
        }
        if (pass != WEIGHT_GRADIENT) write_targets(box, lanes);
    }

    void run() {
        for (Index t = 0; t < most_tiles; t++) tile_offsets[t] = t * W;
        for (Index c = 0; c < depth; c++) channel_offsets[c] = c / W * most_tiles * W + c % W;
        for (Index b = first_box(); b < last_box(); b++)
            for (Index p = first_panel(); p < last_panel(); p++) {
                const Box box = box_at(b);
                if (begins_group(p)) read_sources(box, group_of(p));
                compute_panel(b, box, p);
            }
    }
};

}  // namespace

EXPORT_CONV2D(conv2d_winograd_2_3, Winograd<2, 3, false>)
EXPORT_CONV2D(conv2d_winograd_4_3, Winograd<4, 3, false>)
EXPORT_CONV2D(conv2d_winograd_2_5, Winograd<2, 5, false>)
EXPORT_CONV2D(conv2d_winograd_row_5_2, Winograd<5, 2, true>)
EXPORT_CONV2D(conv2d_winograd_row_4_3, Winograd<4, 3, true>)
EXPORT_CONV2D(conv2d_winograd_row_3_4, Winograd<3, 4, true>)
EXPORT_CONV2D(conv2d_winograd_row_2_5, Winograd<2, 5, true>)

}  // namespace conv2d
