// Winograd's convolution F(M×M, R×R) in all three passes (Lavin and Gray 2016); formulas in convolution/winograd.py.
// For sequences it is F(M, R) along the one row; with a dilation, the pixels of a tile lie that far apart.
//
// The gradient of the inputs is a convolution with flipped filters, or the transpose of forward, whose tiles overlap
// and are added up. That has fewer tiles where the outputs are smaller than the inputs.
//
// The tiles of one box are transformed for all source channels. Then each panel of target channels is multiplied and
// transformed back while it is in the cache. Transformed filters are four times the weights. Unless a job keeps them,
// they are computed anew for each box, a piece at a time, which takes less time than reading them from memory. Where
// many jobs need the same ones, and those fit the caches, a first phase computes them once.
#include "conv/job.h"
#include "conv/transforms.h"

namespace conv2d {
namespace {

// One vector of channels at the ROWS × COLUMNS pixels of a tile, where they lie. Pixels beyond the edges are zero.
template <int ROWS, int COLUMNS> struct Pixels {
    float *rows[ROWS];
    Mask masks[ROWS];
    Index columns[COLUMNS];  // negative beyond the edges

    __attribute__((always_inline)) Pixels(const Images &images, float *image, Index lanes, Index y, Index x,
                                          Index dilation) {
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

template <class F, bool IS_SEQUENCE = false> struct Winograd : Job {
    static constexpr int M = F::M, R = F::R, N = F::N, S = F::STRIDE, FILTER_N = F::Filter::TO;
    static constexpr int MY = IS_SEQUENCE ? 1 : M, RY = IS_SEQUENCE ? 1 : R, NY = IS_SEQUENCE ? 1 : N;
    static constexpr int POINTS = NY * N, FILTER_POINTS = (IS_SEQUENCE ? 1 : FILTER_N) * FILTER_N, TAPS = RY * R;
    static constexpr bool CAN_SCATTER = !IS_SEQUENCE && N != 8;
    static constexpr Index SOURCES = 32;  // filters are reordered for so many source channels at a time
    template <class T> using Vertical = std::conditional_t<IS_SEQUENCE, Identity, T>;

    // One matrix for each point. They lie an odd number of lines apart, so that they use different cache sets.
    struct Matrices {
        float *data;
        Index stride;
        void take(Workspace &workspace, Index floats, Index count = POINTS) {
            stride = (ceil_div(floats, LINE) | 1) * LINE, data = workspace.take(count * stride);
        }
        float *at(Index point, Index offset = 0) const { return data + point * stride + offset; }
    };
    Matrices sources, targets, all_kernels;  // [vector][tile][W], [tile][lane] and [source channel][lane]
    Index max_tiles, *tile_offsets, *channel_offsets;
    float *staged, *weights;
    LinePrefetcher next_weights;

    Winograd(const Job &job, Workspace &workspace) : Job(job) {
        if (flips_filters()) y.padding = y.reach() - y.padding, x.padding = x.reach() - x.padding;
        max_tiles = get_tiles(largest_box()).size() | 1;
        depth = min(ceil_div(depth, W) * W, source.channels);
        sources.take(workspace, ceil_div(source.channels, W) * max_tiles * W);
        targets.take(workspace, max_tiles * panel_width);
        if (shares_filters) all_kernels = {shared_filters, source.channels * panel_width + LINE};
        else if (keeps_filters)
            all_kernels.take(workspace, source.channels * panel_width, max_panels() * FILTER_POINTS);
        else all_kernels.take(workspace, depth * panel_width, FILTER_POINTS);
        const bool is_staged = source.channel != 1 || target.channel != 1;
        staged = workspace.take(is_staged ? get_window(largest_box(), 0).size() * panel_width : 0);
        filters.panel_width = W, weights = workspace.take(SOURCES * TAPS * W);
        tile_offsets = workspace.take<Index>(max_tiles), channel_offsets = workspace.take<Index>(depth);
    }

    bool flips_filters() const { return pass == INPUT_GRADIENT && !scatters; }
    Index dilation() const { return IS_SEQUENCE ? x.dilation : 1; }
    // The corner stays in pixels, the sizes count tiles. A box begins at a multiple of M · dilation.
    Box get_tiles(const Box &b) const {
        const Index span = M * dilation(), across = b.width / span * dilation() + min(b.width % span, dilation());
        return {b.image, b.y, b.x, b.images, ceil_div(b.height, MY), across};
    }
    Box get_window(const Box &b, Index n) const {
        const Index height = (b.height - 1) * S + y.reach() + 1, width = (b.width - 1) * S + x.reach() + 1;
        return {b.image + n, b.y * S - y.padding, b.x * S - x.padding, 1, height, width};
    }
    static Box get_image(const Box &b, Index n) { return {b.image + n, b.y, b.x, 1, b.height, b.width}; }

    // Calls visit(tile, row, column, lane, pixels) for each tile of image n and each vector of `lanes`. The first
    // tile begins at the corner of `area`. Unless the channels are last, the pixels are moved through a panel.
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
        constexpr int STRIDE = COLUMNS == N ? S : 1;
        const Index step = dilation();
        for (Index row = 0, tile = tiles.at(n, 0, 0); row < tiles.height; row++)
            for (Index column = 0, left = area.x, phase = 0; column < tiles.width; column++, tile++, left++) {
                for (Index l = 0; l < lanes.count; l += W) {
                    const Index count = min<Index>(W, lanes.count - l);
                    const Index top = area.y + row * MY * STRIDE;
                    visit(tile, row, column, l, Pixels<ROWS, COLUMNS>(images, image + l, count, top, left, step));
                }
                if (++phase == step) phase = 0, left += (M * STRIDE - 1) * step;
            }
        if (D == WRITE && tensor.channel != 1) tensor.write(whole, lanes, staged);
    }

    template <class T, class Read> INLINE void transform_to(Read read, float *to, Index stride) {
        transform<Vertical<T>, T>(
            read, LAMBDA(int, int, v value) {
                store(to, value), to += stride;
                asm("" : "+r"(to));  // or GCC keeps all 36 offsets on the stack
            });
    }
    template <class T, class Write> INLINE void transform_from(const float *from, Index stride, Write write) {
        const float *at = from;
        transform<Vertical<T>, T>(
            LAMBDA(int i, int j) {
                if (i || j) at = i ? at + T::FROM *stride : from += stride;
                asm("" : "+r"(at));
                return load(at);
            },
            write);
    }

    template <class T> __attribute__((noinline)) void read_sources(const Box &box, Index group) {
        constexpr int ROWS = Vertical<T>::FROM, COLUMNS = T::FROM;
        const Index most = source.channel == 1 ? source.channels : panel_width, tiles = max_tiles;
        const Matrices to = sources;
        for (Index n = 0; n < box.images; n++)
            for (Index c = 0; c < source.channels; c += most) {
                const Channels lanes = {group * source.channels + c, min(most, source.channels - c)};
                const Box area = scatters ? get_image(box, n) : get_window(box, n);
                each_tile<READ, ROWS, COLUMNS>(
                    source, area, lanes, get_tiles(box), n,
                    LAMBDA(Index tile, Index, Index, Index l, const Pixels<ROWS, COLUMNS> &pixels) {
                        transform_to<T>(
                            LAMBDA(int i, int j) { return pixels.read(i, j); }, to.at(0, (c + l) * tiles + tile * W),
                            to.stride);
                    });
            }
    }

    __attribute__((noinline)) void read_targets(const Box &box, Channels lanes) {
        const Matrices to = targets;
        for (Index n = 0, width = panel_width; n < box.images; n++)
            each_tile<READ, MY, M>(
                target, get_image(box, n), lanes, get_tiles(box), n,
                LAMBDA(Index tile, Index, Index, Index l, const Pixels<MY, M> &pixels) {
                    transform_to<typename F::OutputGradient>(
                        LAMBDA(int i, int j) { return pixels.read(i, j); }, to.at(0, tile * width + l), to.stride);
                });
    }

    __attribute__((noinline)) void write_targets(const Box &box, Channels lanes) {
        float start[WIDEST_PANEL];
        read_bias(lanes, start);
        const Matrices from = targets;
        for (Index n = 0, width = panel_width; n < box.images; n++)
            each_tile<WRITE, MY, M>(
                target, get_image(box, n), lanes, get_tiles(box), n,
                LAMBDA(Index tile, Index, Index, Index l, const Pixels<MY, M> &pixels) {
                    const v bias = load(start + l);
                    const auto write = LAMBDA(int i, int j, v value) { pixels.write(i, j, value + bias); };
                    transform_from<typename F::Outputs>(from.at(0, tile * width + l), from.stride, write);
                });
    }

    // The first rows and columns of a tile are added to what the tiles above it and to its left have written.
    __attribute__((noinline)) void scatter_targets(const Box &box, Channels lanes) {
        constexpr int OVERLAP = R - S;
        float start[WIDEST_PANEL];
        read_bias(lanes, start);
        const Matrices from = targets;
        for (Index n = 0, width = panel_width; n < box.images; n++)
            each_tile<WRITE, N, N>(
                target, get_window(box, n), lanes, get_tiles(box), n,
                LAMBDA(Index tile, Index row, Index column, Index l, const Pixels<N, N> &pixels) {
                    const v bias = load(start + l);
                    const bool has_above = row || box.y, has_left = column || box.x;
                    const auto add = LAMBDA(int i, int j, v value) {
                        const bool is_written = (i < OVERLAP && has_above) || (j < OVERLAP && has_left);
                        pixels.write(i, j, value + (is_written ? pixels.read(i, j) : bias));
                    };
                    transform_from<typename F::InputGradient>(from.at(0, tile * width + l), from.stride, add);
                });
    }

    // Calls visit(lanes, sources, offset in the kernels) for blocks of a piece of filters that fit the L1 cache.
    template <class Visit> void each_block(Channels lanes, Channels piece, Visit visit) const {
        for (Index c = 0; c < piece.count; c += SOURCES)
            for (Index l = 0; l < lanes.count; l += W)
                visit(Channels{lanes.first + l, min<Index>(W, lanes.count - l)},
                      Channels{piece.first + c, min(SOURCES, piece.count - c)}, c * panel_width + l);
    }

    __attribute__((noinline)) void read_kernels(Channels lanes, Channels piece, const Matrices kernels) {
        const Index width = panel_width, step = flips_filters() ? -W : W;
        LinePrefetcher next = next_weights;
        each_block(
            lanes, piece, LAMBDA(Channels some_lanes, Channels some, Index offset) {
                filters.read(some_lanes, some, weights);
                const float *first = weights + (step < 0 ? TAPS - 1 : 0) * W;
                for (Index c = 0; c < some.count; c++, first += TAPS * W) {
                    next.fetch(TAPS / 3);
                    transform_to<typename F::Filter>(
                        LAMBDA(int i, int j) { return load(first + (i * R + j) * step); },
                        kernels.at(0, offset + c * width), kernels.stride);
                }
            });
        next_weights = next;
    }

    __attribute__((noinline)) void add_kernels(Channels lanes, Channels piece, const Matrices kernels, bool is_first) {
        const Index width = panel_width;
        each_block(
            lanes, piece, LAMBDA(Channels some_lanes, Channels some, Index offset) {
                if (!is_first) filters.read(some_lanes, some, weights);
                float *first = weights;
                for (Index c = 0; c < some.count; c++, first += TAPS * W) {
                    const auto add = LAMBDA(int i, int j, v value) {
                        float *at = first + (i * R + j) * W;
                        store(at, value + (is_first ? v{} : load(at)));
                    };
                    transform_from<typename F::FilterGradient>(kernels.at(0, offset + c * width), kernels.stride, add);
                }
                filters.write(some_lanes, some, weights);
            });
    }

    void multiply_points(Index tile_count, Channels piece, const Matrices &kernels, bool is_first,
                         EvenPrefetcher &ahead) {
        const OffsetTable tiles = {tile_offsets, tile_count}, channels = {channel_offsets, piece.count};
        const bool is_narrow = W == 16 && panel_width == W && piece.count == W;
        const Index lines = ceil_div(next_weights.count(), POINTS);
        for (int i = 0; i < POINTS; i++) {
            next_weights.fetch(lines);
            // Several points may share one of the filters'; their gradients are added.
            const int row = F::filter_point(i / N), column = F::filter_point(i % N);
            const bool adds = !is_first || (pass == WEIGHT_GRADIENT && row * N + column != i);
            const float *a = sources.at(i, piece.first * max_tiles), *start = adds ? nullptr : ZEROS;
            float *const kernel = kernels.at(row * FILTER_N + column), *const sums = targets.at(i);
            if (pass == WEIGHT_GRADIENT) {
                if (is_narrow) multiply_narrow<true>(tile_count, a, sums, kernel, adds, ahead);
                else multiply({panel_width, a, channels, tiles, sums, kernel, start}, ahead);
            } else if (is_narrow) multiply_narrow<false>(tile_count, a, kernel, sums, adds, ahead);
            else multiply({panel_width, a, tiles, channels, kernel, sums, start}, ahead);
        }
    }

    // What to prefetch while a panel is computed: a share of the next images.
    EvenPrefetcher fetch_images(const Box &box, const Box &next, Index panel) const {
        const Index panels = last_panel() - first_panel(), done = panel - first_panel();
        const Index every = groups * source.channels, first = every * done / panels;
        const auto widen = [&](const Box &b, bool is_input) {
            Box area = is_input ? get_window(b, 0) : b;
            area.images = b.images;
            return area;
        };
        const Span later = get_memory(source, widen(next, !scatters), {first, every * (done + 1) / panels - first});
        const Box &moved = pass == WEIGHT_GRADIENT || panels > 1 ? next : box;
        const Span soon = get_memory(target, widen(moved, scatters), target.panel(panel));
        return EvenPrefetcher(get_tiles(box).size(), POINTS * source.channels, panel_width, soon, later);
    }

    // What to prefetch while a chunk of channels is computed: the next weights.
    Span find_next_weights(Index panel, Channels piece) const {
        Index first = piece.first + (pass == WEIGHT_GRADIENT ? 0 : piece.count);
        if (first == source.channels) first = 0, panel = panel + 1 < last_panel() ? panel + 1 : first_panel();
        return get_memory(filters, target.panel(panel), {first, min(depth, source.channels - first)});
    }

    void compute_panel(Index b, const Box &box, Index panel) {
        const Channels lanes = target.panel(panel);
        const Index tile_count = get_tiles(box).size();
        const bool is_first = b == first_box();
        EvenPrefetcher ahead = keeps_filters ? fetch_images(box, box_at(b + 1), panel) : EvenPrefetcher();
        if (pass == WEIGHT_GRADIENT) read_targets(box, lanes);
        for (Index c = 0; c < source.channels; c += depth) {
            const Channels piece = {c, min(depth, source.channels - c)};
            Matrices kernels = all_kernels;
            const Index kept = shares_filters ? panel : panel - first_panel();
            if (keeps_filters) kernels.data = kernels.at(kept * FILTER_POINTS, c * panel_width);
            else next_weights = find_next_weights(panel, piece);
            if (pass == WEIGHT_GRADIENT) {
                multiply_points(tile_count, piece, kernels, is_first || !keeps_filters, ahead);
                if (!keeps_filters || b + 1 == last_box())
                    add_kernels(lanes, piece, kernels, is_first || keeps_filters);
            } else {
                if ((is_first && !shares_filters) || !keeps_filters) read_kernels(lanes, piece, kernels);
                multiply_points(tile_count, piece, kernels, c == 0, ahead);
            }
        }
        if (pass != WEIGHT_GRADIENT && !scatters) write_targets(box, lanes);
        if constexpr (CAN_SCATTER)
            if (scatters) scatter_targets(box, lanes);
    }

    // Transforms a share of the filters of all panels, which have to be full.
    void prepare_filters(Share share) {
        const Index channels = source.channels, rows = groups * target.panels() * channels;
        for (Index row = share.first(rows), last = share.last(rows); row < last;) {
            const Channels piece = {row % channels, min(channels - row % channels, last - row)};
            float *const first = all_kernels.at(row / channels * FILTER_POINTS, piece.first * panel_width);
            read_kernels(target.panel(row / channels), piece, {first, all_kernels.stride});
            row += piece.count;
        }
    }

    void run() {
        // Vectors without any channel are multiplied too. Denormal numbers there would slow some processors down.
        if (ceil_div(target.channels, W) * W % panel_width) {
            const Index kernels = (keeps_filters ? max_panels() : 1) * FILTER_POINTS;
            if (pass == WEIGHT_GRADIENT) clear(targets.data, POINTS * targets.stride);
            else clear(all_kernels.data, kernels * all_kernels.stride);
        }
        for (Index t = 0; t < max_tiles; t++) tile_offsets[t] = t * W;
        for (Index c = 0; c < depth; c++) channel_offsets[c] = c / W * max_tiles * W + c % W;
        for (Index b = first_box(); b < last_box(); b++)
            for (Index p = first_panel(); p < last_panel(); p++) {
                const Box box = box_at(b);
                if (begins_group(p) && !scatters) read_sources<typename F::Inputs>(box, get_group(p));
                if constexpr (CAN_SCATTER)
                    if (begins_group(p) && scatters) read_sources<typename F::OutputGradient>(box, get_group(p));
                compute_panel(b, box, p);
            }
    }
};

}  // namespace

EXPORT_CONV2D(conv2d_winograd_2_3, Winograd<Plain<2, 3>>)
EXPORT_CONV2D(conv2d_winograd_4_3, Winograd<Plain<4, 3>>)
EXPORT_CONV2D(conv2d_winograd_2_5, Winograd<Plain<2, 5>>)
EXPORT_CONV2D(conv2d_winograd_4_5, Winograd<Plain<4, 5>>)
EXPORT_CONV2D(conv2d_winograd_strided_4_3, Winograd<Strided>)
EXPORT_CONV2D(conv2d_winograd_row_5_2, Winograd<Plain<5, 2>, true>)
EXPORT_CONV2D(conv2d_winograd_row_4_3, Winograd<Plain<4, 3>, true>)
EXPORT_CONV2D(conv2d_winograd_row_3_4, Winograd<Plain<3, 4>, true>)
EXPORT_CONV2D(conv2d_winograd_row_2_5, Winograd<Plain<2, 5>, true>)

}  // namespace conv2d
