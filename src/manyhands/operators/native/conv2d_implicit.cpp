// Convolution as an implicit product (Chetlur et al. 2014), and its depthwise form.
//
// The window of the source that a box needs is copied into panels once, with its padding. Tables of offsets into that
// copy stand for the matrix of patches. See convolution/implicit_gemm.py for formulas and cost.
#include "conv2d_job.h"

namespace conv2d {
namespace {

template <bool DEPTHWISE> struct Implicit : Job {
    // The pixels of a box that use the same taps. Only the gradient of strided inputs has more than one phase.
    struct Phase {
        Index pixels, depths;
    };
    Index sources, pitch, panel_size, phase_count;
    float *staged, *weights, *sorted, *results;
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
        pitch = DEPTHWISE ? PANEL : sources < 8 && !channels_last ? 1 : min(PANEL, sources);
        const Index size = largest_box().size(), patch = sources * filters.taps, back = pass == INPUT_GRADIENT;
        panel_size = (window_of(largest_box()).size() | 1) * pitch;  // odd, so that panels use different cache sets
        phase_count = back ? min(y.stride, box_height) * min(x.stride, box_width) : 0;
        staged = workspace.take(ceil_div(sources, pitch) * panel_size);
        weights = workspace.take(patch * PANEL);
        sorted = workspace.take(y.stride * x.stride > 1 ? back * patch * PANEL : 0);
        results = workspace.take(size * PANEL);
        pixels = workspace.take<Index>(size), places = workspace.take<Index>(back * size);
        depths = workspace.take<Index>(patch), order = workspace.take<Index>(back * patch);
        phases = workspace.take<Phase>(phase_count);
    }

    // A kernel of size 1 with a stride is one without, on fewer pixels.
    static void skip_unused(Axis &axis, Index &size, Index &step) {
        if (axis.kernel == 1 && !axis.padding) size = axis.output, step *= axis.stride, axis.stride = 1;
    }

    Box window_of(const Box &box) const {
        const bool back = pass == INPUT_GRADIENT;
        const auto first = [&](const Axis &a, Index at) {
            return back ? -floor_div(a.reach() - a.padding - at, a.stride) : at * a.stride - a.padding;
        };
        const auto size = [&](const Axis &a, Index n) {
            return back ? (n - 1 + a.reach()) / a.stride + 1 : (n - 1) * a.stride + a.reach() + 1;
        };
        return {box.image, first(y, box.y), first(x, box.x), box.images, size(y, box.height), size(x, box.width)};
    }

    Index channel_at(Index c) const { return pitch == 1 ? c * panel_size : c / PANEL * panel_size + c % PANEL; }

    void list_patches(const Box &box, const Box &window) {
        box.each([&](Index i, Index n, Index row, Index column) {
            pixels[i] = window.at(n, row * y.stride, column * x.stride) * pitch;
        });
        Box{0, 0, 0, sources, y.kernel, x.kernel}.each([&](Index i, Index c, Index row, Index column) {
            depths[i] = channel_at(c) + window.at(0, row * y.dilation, column * x.dilation) * pitch;
        });
    }

    // Input i gets a gradient through tap r from output (i + padding − r·dilation) / stride, if that is whole.
    void list_phases(const Box &box, const Box &window) {
        const Index across = min(x.stride, box_width);
        for (Index f = 0, pixel = 0, k = 0; f < phase_count; f++) {
            const Index top = f / across, left = f % across;
            const Box grid = {0, 0, 0, box.images, ceil_div(box.height - top, y.stride),
                              ceil_div(box.width - left, x.stride)};
            grid.each([&](Index, Index n, Index row, Index column) {
                pixels[pixel] = window.at(n, row, column) * pitch;
                places[pixel++] = box.at(n, top + row * y.stride, left + column * x.stride) * PANEL;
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

    void multiply_phases(Ahead &ahead) {
        const bool strided = y.stride * x.stride > 1;
        for (Index f = 0, pixel = 0, k = 0; f < phase_count; pixel += phases[f].pixels, k += phases[f++].depths) {
            for (Index i = 0; strided && i < phases[f].depths; i++)
                copy_lanes(weights + order[k + i] * PANEL, sorted + i * PANEL);
            const Table rows = {pixels + pixel, phases[f].pixels}, taps = {depths + k, phases[f].depths};
            const float *b = strided ? sorted : weights;
            multiply_in_pieces<DEPTHWISE>({staged, rows, taps, b, results, ZEROS, places + pixel}, depth, ahead);
        }
    }

    void stage(const Box &window, Index panel) {
        if (DEPTHWISE) return source.read(window, source.panel(panel), staged);
        const Index first = group_of(panel) * sources;
        for (Index c = 0; begins_group(panel) && c < sources; c += pitch)
            source.read(window, {first + c, min(pitch, sources - c)}, staged + channel_at(c), pitch);
    }

    // While a panel is computed: the targets that are moved next, and a share of the next box's sources.
    Ahead ahead_of(const Box &box, const Box &next, Index panel) const {
        const Index panels = last_panel() - first_panel(), done = panel - first_panel();
        const Index every = groups * source.channels, first = every * done / panels;
        const Span later = memory_of(source, window_of(next), {first, every * (done + 1) / panels - first});
        const Index moved = done + (pass == WEIGHT_GRADIENT && !channels_last);
        const Channels lanes = target.panel(first_panel() + moved % panels);
        const Span soon = memory_of(target, channels_last || moved == panels ? next : box, lanes);
        return Ahead(box.size(), ceil_div(sources * filters.taps, max<Index>(phase_count, 1)), soon, later);
    }

    void run() {
        for (Index b = first_box(); b < last_box(); b++) {
            const Box box = box_at(b), next = box_at(b + 1), window = window_of(box);
            if (pass == INPUT_GRADIENT) list_phases(box, window);
            else list_patches(box, window);
            const Table rows = {pixels, box.size()}, patch = {depths, sources * filters.taps};
            for (Index p = first_panel(); p < last_panel(); p++) {
                const Channels lanes = target.panel(p), every = {0, sources};
                stage(window, p);
                Ahead ahead = ahead_of(box, next, p);
                if (pass == WEIGHT_GRADIENT) {
                    const float *start = b == first_box() ? ZEROS : nullptr;
                    if (!start) filters.read(lanes, every, weights);
                    target.read(box, lanes, results);
                    multiply_in_pieces<DEPTHWISE>({staged, patch, rows, results, weights, start}, depth, ahead);
                    filters.write(lanes, every, weights);
                    continue;
                }
                float start[PANEL];
                read_bias(lanes, start);
                filters.read(lanes, every, weights);
                if (pass == INPUT_GRADIENT) multiply_phases(ahead);
                else multiply_in_pieces<DEPTHWISE>({staged, rows, patch, weights, results, start}, depth, ahead);
                target.write(box, lanes, results);
            }
        }
    }
};

}  // namespace

EXPORT_CONV2D(mh_conv2d_implicit_gemm, Implicit<false>)
EXPORT_CONV2D(mh_conv2d_depthwise, Implicit<true>)
EXPORT int mh_conv2d_lanes() { return PANEL; }

}  // namespace conv2d
