// How a pass of Conv2d is described, and divided among threads.
//
// The pixels are cut into boxes, and the target channels into panels. A job takes one part of the boxes and one slice
// of the panels, and has a workspace of its own. Jobs never wait for each other, and results do not depend on how many
// threads run them. Each part sums a gradient of the weights of its own; Python adds those.
#pragma once
#include "conv2d_product.h"
#include "team.h"

namespace conv2d {

enum Pass : Index { FORWARD, INPUT_GRADIENT, WEIGHT_GRADIENT };

struct Axis {
    Index input, output, kernel, stride, padding, dilation;
    Index reach() const { return (kernel - 1) * dilation; }
};

// Written by `_plan` in convolution/native.py. Channels are those of one group.
struct Plan {
    Pass pass;
    Index batch, groups, inputs, outputs, channels_last, weight_channels_last;
    Axis y, x;
    Index box_images, box_height, box_width, depth, parts, slices;
};

// One of the first three is the result, by the pass. In backward, `output` is the gradient of the outputs.
struct Tensors {
    float *input, *weight, *output, *bias;
};

// Deals out a job's workspace, or only counts it.
struct Workspace {
    char *data;
    Index used_B = 0;
    template <class T = float> T *take(Index n) {
        T *piece = data ? (T *)(data + used_B) : nullptr;
        used_B += ceil_div(n * sizeof(T), 64) * 64;
        return piece;
    }
};

struct Job : Plan {
    // The inputs and the outputs; for the gradient of the inputs, the outputs and the inputs. Boxes cut the target.
    Images source, target;
    Filters filters;
    const float *bias;
    Index part, slice;

    Job(const Plan &plan, const Tensors &t, Index job)
        : Plan(plan), source(images(t.input, inputs, y.input, x.input)),
          target(images(t.output, outputs, y.output, x.output)), bias(t.bias), part(job / slices), slice(job % slices) {
        const Index taps = y.kernel * x.kernel;
        filters = {t.weight, outputs, taps, outputs * inputs * taps, inputs * taps, taps, 1};
        if (weight_channels_last) filters.source = 1, filters.tap = inputs;
        if (pass == WEIGHT_GRADIENT) filters.data += part * groups * filters.group;
        if (pass == INPUT_GRADIENT)
            std::swap(source, target), std::swap(filters.source, filters.target), filters.targets = inputs;
    }

    Index first_panel() const { return groups * target.panels() * slice / slices; }
    Index last_panel() const { return groups * target.panels() * (slice + 1) / slices; }
    Index group_of(Index panel) const { return panel / target.panels(); }
    bool begins_group(Index panel) const { return panel == first_panel() || panel % target.panels() == 0; }

    Box largest_box() const { return {0, 0, 0, box_images, box_height, box_width}; }
    Index first_box() const { return boxes() * part / parts; }
    Index last_box() const { return boxes() * (part + 1) / parts; }
    Box box_at(Index i) const {
        const Index n = i / across() / down() * box_images;
        const Index top = i / across() % down() * box_height, left = i % across() * box_width;
        return target.inside({n, top, left, std::clamp<Index>(batch - n, 0, box_images), box_height, box_width});
    }

    void read_bias(Channels lanes, float *to) const {
        copy_lanes(ZEROS, to);
        if (bias) memcpy(to, bias + lanes.first, lanes.count * sizeof(float));
    }

  private:
    Index across() const { return ceil_div(target.width, box_width); }
    Index down() const { return ceil_div(target.height, box_height); }
    Index boxes() const { return ceil_div(batch, box_images) * down() * across(); }
    Images images(float *data, Index channels, Index height, Index width) const {
        const Index every = groups * channels, image = every * height * width;
        if (channels_last) return {data, channels, height, width, image, 1, width * every, every};
        return {data, channels, height, width, image, height * width, width, 1};
    }
};

// Runs all jobs, unless there are no tensors. Returns the bytes of workspace that they need.
template <class Kernel> static Index run(const Plan &plan, const Tensors &tensors, char *workspace) {
    Workspace counted = {nullptr};
    Kernel(Job(plan, tensors, 0), counted);
    const Index jobs = plan.parts * plan.slices;
    if (tensors.input)
        team(jobs, [&](Member member) {
            for (Index job = member.first(jobs); job < member.last(jobs); job++) {
                Workspace own = {workspace + job * counted.used_B};
                Kernel(Job(plan, tensors, job), own).run();
            }
        });
    return jobs * counted.used_B;
}

#define EXPORT_CONV2D(name, ...)                                                                                     \
    EXPORT Index name(const Plan *plan, float *input, float *weight, float *output, float *bias, char *workspace) { \
        return run<__VA_ARGS__>(*plan, {input, weight, output, bias}, workspace);                                    \
    }

}  // namespace conv2d
