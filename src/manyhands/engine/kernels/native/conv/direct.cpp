// Convolution by its definition, one tap after the other, on the images in place. Pixels whose tap falls into the
// padding are left out of that tap's product. It needs no workspace, only 40 kB of stack (75 kB with AVX-512).
#include "conv/job.h"

namespace conv2d {
namespace {

struct Direct : Job {
    static constexpr Index PIXELS = 256, SOURCES = 64;  // block sizes; convolution/direct.py has the same
    alignas(64) float results[PIXELS * PANEL], gradients[PIXELS * PANEL], weights[SOURCES * PANEL];
    Index pixels[PIXELS], places[PIXELS], channels[SOURCES];

    Direct(const Job &job, Workspace &) : Job(job) {}

    // The place in the source that a tap joins with this one in the target; negative if there is none.
    Index partner(const Axis &a, Index at, Index tap) const {
        const Index shift = tap * a.dilation - a.padding;
        if (pass != INPUT_GRADIENT) return at * a.stride + shift < a.input ? at * a.stride + shift : -1;
        return (at - shift) % a.stride == 0 && (at - shift) / a.stride < a.output ? (at - shift) / a.stride : -1;
    }

    OffsetTable list_pixels(const Box &box, Index tap) {
        Index rows[PIXELS], columns[PIXELS], count = 0;
        for (Index i = 0; i < box.height; i++) rows[i] = partner(y, box.y + i, tap / x.kernel);
        for (Index i = 0; i < box.width; i++) columns[i] = partner(x, box.x + i, tap % x.kernel);
        box.each([&](Index i, Index n, Index row, Index column) {
            if (rows[row] < 0 || columns[column] < 0) return;
            pixels[count] = source.at(box.image + n, rows[row], columns[column]), places[count++] = i * PANEL;
        });
        return {pixels, count};
    }

    void add_tap(const Box &box, Index panel, Channels sources, Index tap, bool first) {
        const Channels lanes = target.panel(panel);
        const OffsetTable rows = list_pixels(box, tap), depths = {channels, sources.count};
        const float *a = source.data + (get_group(panel) * source.channels + sources.first) * source.channel;
        EvenPrefetcher nothing;
        Filters one = filters;
        one.data += tap * filters.tap, one.taps = 1;
        if (pass != WEIGHT_GRADIENT || !first) one.read(lanes, sources, weights);
        if (pass != WEIGHT_GRADIENT)
            return multiply({PANEL, a, rows, depths, weights, results, nullptr, places}, nothing);
        for (Index i = 0; i < rows.count; i++) copy_lanes(results + places[i], gradients + i * PANEL, PANEL);
        multiply({PANEL, a, depths, rows, gradients, weights, first ? ZEROS : nullptr}, nothing);
        one.write(lanes, sources, weights);
    }

    void run() {
        for (Index c = 0; c < SOURCES; c++) channels[c] = c * source.channel;
        for (Index b = first_box(); b < last_box(); b++)
            for (Index p = first_panel(); p < last_panel(); p++) {
                const Box box = box_at(b);
                if (pass == WEIGHT_GRADIENT) target.read(box, target.panel(p), results);
                else {
                    read_bias(target.panel(p), results);
                    for (Index i = 1; i < box.size(); i++) copy_lanes(results, results + i * PANEL, PANEL);
                }
                for (Index c = 0; c < source.channels; c += SOURCES)
                    for (Index tap = 0; tap < filters.taps; tap++)
                        add_tap(box, p, {c, min(SOURCES, source.channels - c)}, tap, b == first_box());
                if (pass != WEIGHT_GRADIENT) target.write(box, target.panel(p), results);
            }
    }
};

}  // namespace

EXPORT_CONV2D(conv2d_direct, Direct)

}  // namespace conv2d
