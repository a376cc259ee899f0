// Convolution as an implicit product (Chetlur et al. 2014), and its depthwise form.
//
// The window of the source that a box needs is copied into panels once, with its padding. Tables of offsets into that
// copy stand for the matrix of patches. See convolution/implicit_gemm.py for formulas and cost.
#include "conv/job.h"

namespace conv2d {
namespace {

template <bool DEPTHWISE> struct Implicit : Job {
    // The pixels of a box that use the same taps. Only the gradient of strided inputs has more than one phase.
    struct Phase {
        Index pixels, depths;
    };
    // Evenly spaced pairs of places in the source and the target.
    struct Partners {
        Index count, first_source, source_step, first_target, target_step;
        Index source(Index i) const { return first_source + i * source_step; }
        Index target(Index i) const { return first_target + i * target_step; }
    };
    Index sources, pitch, panel_size, phase_count;
    bool is_in_place;
    float *staged, *all_weights, *weights = nullptr, *sorted, *results;
    Index *pixels, *places, *depths, *order;
    Phase *phases;

    Implicit(const Job &job, Workspace &workspace) : Job(job) {
        sources = source.channels;
        if (DEPTHWISE) {  // lanes are groups
            source.channels = target.channels = filters.targets = groups;
            filters.target = filters.group, groups = 1;
        }
        if (pass != INPUT_GRADIENT) {
            skip_unused(y, source.height, source.row);
            skip_unused(x, source.width, source.column);
        }
        // Too few planes to transpose them in registers stay planes: panels of one lane.
        pitch = DEPTHWISE ? PANEL : sources < 8 && source.channel != 1 ? 1 : sources < 2 * PANEL ? sources : PANEL;
        const Index size = largest_box().size(), patch = sources * filters.taps, back = pass == INPUT_GRADIENT;
        panel_size = (get_window(largest_box()).size() | 1) * pitch;  // odd, so that panels use different cache sets
        const bool is_dense = target.row == target.width * target.column && target.image == target.height * target.row;
        is_in_place = pass == WEIGHT_GRADIENT ? is_dense && uses_target(depth + 1) : uses_target(patch);
        phase_count = back ? min(y.stride, box_height) * min(x.stride, box_width) : 0;
        staged = workspace.take(ceil_div(sources, pitch) * panel_size);
        all_weights = workspace.take((keeps_filters ? max_panels() : 1) * patch * panel_width);
        sorted = workspace.take(y.stride * x.stride > 1 && !by_taps ? back * patch * panel_width : 0);
        results = workspace.take(size * panel_width);
        const Index listed = size * (by_taps ? filters.taps : 1);
        pixels = workspace.take<Index>(listed), places = workspace.take<Index>(listed);
        depths = workspace.take<Index>(patch), order = workspace.take<Index>(patch);
        phases = workspace.take<Phase>(by_taps ? filters.taps : phase_count);
    }

    // A kernel of size 1 with a stride is one without, on fewer pixels.
    static void skip_unused(Axis &axis, Index &size, Index &step) {
        if (axis.kernel == 1 && !axis.padding) size = axis.input = axis.output, step *= axis.stride, axis.stride = 1;
    }

    Box get_window(const Box &box) const {
        const bool back = pass == INPUT_GRADIENT;
        const auto first = [&](const Axis &a, Index at) {
            return back ? -floor_div(a.reach() - a.padding - at, a.stride) : at * a.stride - a.padding;
        };
        const auto size = [&](const Axis &a, Index n) {
            return back ? (n - 1 + a.reach()) / a.stride + 1 : (n - 1) * a.stride + a.reach() + 1;
        };
        return {box.image, first(y, box.y), first(x, box.x), box.images, size(y, box.height), size(x, box.width)};
    }

    Index channel_at(Index c) const {
        return pitch == 1 ? c * panel_size : pitch == PANEL ? c / PANEL * panel_size + c % PANEL : c;
    }

    // Whether products can use the target in place. Sums in several chunks would thrash the cache if it is wide.
    bool uses_target(Index terms) const {
        const bool is_whole = target.channel == 1 && target.channels % panel_width == 0;
        return is_whole && !by_taps && (terms <= depth || target.column <= 64);
    }
    Index get_place(const Box &box, Index n, Index row, Index column) const {
        return is_in_place ? target.at(n, row, column) : box.at(n, row, column) * panel_width;
    }

    void list_patches(const Box &box, const Box &window) {
        box.each([&](Index i, Index n, Index row, Index column) {
            pixels[i] = window.at(n, row * y.stride, column * x.stride) * pitch;
            places[i] = get_place(box, n, row, column);
        });
        Box{0, 0, 0, sources, y.kernel, x.kernel}.each([&](Index i, Index c, Index row, Index column) {
            depths[i] = channel_at(c) + window.at(0, row * y.dilation, column * x.dilation) * pitch;
        });
    }

    // Input i gets a gradient through tap r from output (i + padding − r·dilation) / stride, if that is an integer.
    void list_phases(const Box &box, const Box &window) {
        const Index across = min(x.stride, box_width);
        for (Index f = 0, pixel = 0, k = 0; f < phase_count; f++) {
            const Index top = f / across, left = f % across;
            const Box grid = {
                0, 0, 0, box.images, ceil_div(box.height - top, y.stride), ceil_div(box.width - left, x.stride)};
            grid.each([&](Index, Index n, Index row, Index column) {
                pixels[pixel] = window.at(n, row, column) * pitch;
                places[pixel++] = get_place(box, n, top + row * y.stride, left + column * x.stride);
            });
            const Index first = k;
            Box{0, 0, 0, 1, y.kernel, x.kernel}.each([&](Index tap, Index, Index r, Index s) {
                const Index row = box.y + top + y.padding - r * y.dilation;
                const Index column = box.x + left + x.padding - s * x.dilation;
                if (row % y.stride || column % x.stride) return;
                depths[k] = window.at(0, row / y.stride - window.y, column / x.stride - window.x) * pitch;
                order[k++] = tap;
            });
            const Index end = k;
            for (Index c = 1; c < sources; c++)
                for (Index i = first; i < end; i++, k++)
                    depths[k] = depths[i] + channel_at(c), order[k] = order[i] + c * filters.taps;
            phases[f] = {grid.size(), k - first};
        }
    }

    void multiply_phases(float *c, const float *start, EvenPrefetcher &ahead) {
        const bool strided = y.stride * x.stride > 1;
        for (Index f = 0, pixel = 0, k = 0; f < phase_count; pixel += phases[f].pixels, k += phases[f++].depths) {
            for (Index i = 0; strided && i < phases[f].depths; i++)
                copy_lanes(weights + order[k + i] * panel_width, sorted + i * panel_width, panel_width);
            const OffsetTable rows = {pixels + pixel, phases[f].pixels}, taps = {depths + k, phases[f].depths};
            const float *b = strided ? sorted : weights;
            multiply_in_pieces<DEPTHWISE>({panel_width, staged, rows, taps, b, c, start, places + pixel}, depth, ahead);
        }
    }

    // For each tap, the pixels at which it is not in the padding. `window` lies inside the source.
    void list_taps(const Box &box, const Box &window) {
        for (Index c = 0; c < sources; c++) depths[c] = channel_at(c), order[c] = c * filters.taps * panel_width;
        for (Index tap = 0, count = 0; tap < filters.taps; tap++) {
            const Partners rows = list_partners(y, tap / x.kernel, box.y, box.height);
            const Partners columns = list_partners(x, tap % x.kernel, box.x, box.width);
            const Box grid = {0, 0, 0, box.images, rows.count, columns.count};
            grid.each([&](Index, Index n, Index i, Index j) {
                pixels[count] = window.at(n, rows.source(i) - window.y, columns.source(j) - window.x) * pitch;
                places[count++] = box.at(n, rows.target(i) - box.y, columns.target(j) - box.x) * panel_width;
            });
            phases[tap] = {grid.size(), sources};
        }
    }

    // The places along an axis that a tap joins, of those in the target from `first` on.
    Partners list_partners(const Axis &a, Index tap, Index first, Index length) const {
        const Index shift = tap * a.dilation - a.padding;
        const bool back = pass == INPUT_GRADIENT;
        const Index lowest = back ? first : 0, highest = back ? first + length - 1 : a.input - 1;  // of the inputs
        const Index begin = max(back ? 0 : first, -floor_div(shift - lowest, a.stride));
        const Index end = min(back ? a.output : first + length, floor_div(highest - shift, a.stride) + 1);
        const Index count = max<Index>(end - begin, 0), input = begin * a.stride + shift;
        return back ? Partners{count, begin, 1, input, a.stride} : Partners{count, input, a.stride, begin, 1};
    }

    // Reads the filters chunk by chunk, and prefetches the next chunk unless they are kept.
    void multiply_taps(const Box &box, Channels lanes, const float *start, bool reads_filters, EvenPrefetcher &ahead) {
        for (Index i = 0; i < box.size(); i++) copy_lanes(start, results + i * panel_width, panel_width);
        const Index stride = filters.taps * panel_width;
        for (Index c = 0; c < sources; c += depth) {
            const OffsetTable channels = {depths + c, min(depth, sources - c)};
            float *const piece = weights + (keeps_filters ? c * stride : 0);
            if (reads_filters) filters.read(lanes, {c, channels.count}, piece);
            const Channels following = {c + channels.count, min(depth, sources - c - channels.count)};
            LinePrefetcher next = keeps_filters || !following.count ? Span{} : get_memory(filters, lanes, following);
            const Index lines = ceil_div(next.count(), filters.taps);
            for (Index tap = 0, i = 0; tap < filters.taps; i += phases[tap++].pixels) {
                next.fetch(lines);
                multiply({panel_width,
                          staged,
                          {pixels + i, phases[tap].pixels},
                          channels,
                          piece + tap * panel_width,
                          results,
                          nullptr,
                          places + i,
                          stride},
                         ahead);
            }
        }
    }

    // One product for each tap and each run of neighboring outputs.
    void add_tap_gradients(EvenPrefetcher &ahead) {
        for (Index tap = 0, i = 0; tap < filters.taps; tap++)
            for (Index end = i + phases[tap].pixels, length; i < end; i += length) {
                for (length = 1; i + length < end && places[i + length] == places[i] + length * panel_width;) length++;
                multiply_in_pieces({panel_width,
                                    staged,
                                    {depths, sources},
                                    {pixels + i, length},
                                    results + places[i],
                                    weights + tap * panel_width,
                                    nullptr,
                                    order},
                                   depth, ahead);
            }
    }

    void stage(const Box &window, Index panel) {
        if (DEPTHWISE) return source.read(window, source.panel(panel), staged);
        const Index first = get_group(panel) * sources;
        for (Index c = 0; begins_group(panel) && c < sources; c += pitch)
            source.read(window, {first + c, min(pitch, sources - c)}, staged + channel_at(c), pitch);
    }

    // What to prefetch while a panel is computed: the next targets, and a share of the next box's sources.
    EvenPrefetcher plan_prefetch(const Box &box, const Box &next, Index panel) const {
        const Index panels = last_panel() - first_panel(), done = panel - first_panel();
        const Index every = groups * source.channels, first = every * done / panels;
        const Span later = get_memory(source, get_window(next), {first, every * (done + 1) / panels - first});
        const Index moved = done + (pass == WEIGHT_GRADIENT && target.channel != 1);
        const Channels lanes = target.panel(first_panel() + moved % panels);
        const Span soon = get_memory(target, target.channel == 1 || moved == panels ? next : box, lanes);
        const Index terms = ceil_div(sources * filters.taps, max<Index>(phase_count, 1));
        return EvenPrefetcher(box.size(), terms, panel_width, soon, later);
    }

    void compute_panel(Index b, const Box &box, Index panel) {
        const Channels lanes = target.panel(panel), every = {0, sources};
        const OffsetTable rows = {pixels, box.size()}, patch = {depths, sources * filters.taps};
        const bool is_first = b == first_box();
        float *const c = is_in_place ? target.data + target.at(box.image, box.y, box.x) + lanes.first : results;
        weights = all_weights + (keeps_filters ? panel - first_panel() : 0) * patch.count * panel_width;
        EvenPrefetcher ahead = plan_prefetch(box, box_at(b + 1), panel);
        if (pass == WEIGHT_GRADIENT) {
            const float *start = is_first ? ZEROS : nullptr;
            if (!is_first && !keeps_filters) filters.read(lanes, every, weights);
            if (!is_in_place) target.read(box, lanes, results);
            const Index stride = is_in_place ? target.column : panel_width;
            const Product product = {panel_width, staged, patch, rows, c, weights, start, nullptr, stride};
            if (by_taps && is_first) clear(weights, patch.count * panel_width);
            if (by_taps) add_tap_gradients(ahead);
            else multiply_in_pieces<DEPTHWISE>(product, depth, ahead);
            if (!keeps_filters || b + 1 == last_box()) filters.write(lanes, every, weights);
            return;
        }
        float start[WIDEST_PANEL];
        read_bias(lanes, start);
        const bool reads_filters = is_first || !keeps_filters;
        if (reads_filters && !by_taps) filters.read(lanes, every, weights);
        if (by_taps) multiply_taps(box, lanes, start, reads_filters, ahead);
        else if (pass == INPUT_GRADIENT) multiply_phases(c, start, ahead);
        else multiply_in_pieces<DEPTHWISE>({panel_width, staged, rows, patch, weights, c, start, places}, depth, ahead);
        if (!is_in_place) target.write(box, lanes, results);
    }

    void run() {
        Box listed = {};
        for (Index b = first_box(); b < last_box(); b++) {
            const Box box = box_at(b), window = by_taps ? source.inside(get_window(box)) : get_window(box);
            const bool is_listed = box.images == listed.images && box.height == listed.height &&
                                   box.width == listed.width && box.y % y.stride == listed.y % y.stride &&
                                   box.x % x.stride == listed.x % x.stride;
            if (by_taps) {
                if (!is_listed || box.y != listed.y || box.x != listed.x) list_taps(box, window);
            } else if (!is_listed) pass == INPUT_GRADIENT ? list_phases(box, window) : list_patches(box, window);
            listed = box;
            for (Index p = first_panel(); p < last_panel(); p++) {
                stage(window, p);
                compute_panel(b, box, p);
            }
        }
    }
};

}  // namespace

EXPORT_CONV2D(conv2d_implicit_gemm, Implicit<false>)
EXPORT_CONV2D(conv2d_depthwise, Implicit<true>)
EXPORT int mh_conv2d_lanes() { return PANEL; }

}  // namespace conv2d
