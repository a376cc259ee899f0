// How a pass of Conv2d is described, and divided among threads.
//
// The pixels are split into boxes, and the target channels into panels. A job takes one part of the boxes and one slice
// of the panels, and has a workspace of its own. Jobs never wait for each other, and results do not depend on how many
// threads run them. Each part sums a gradient of the weights of its own, and those are added in their order.
#pragma once
#include "conv/product.h"
#include "runtime/team.h"

namespace conv2d {

enum Pass : Index { FORWARD, INPUT_GRADIENT, WEIGHT_GRADIENT };

struct Axis {
    Index input, output, kernel, stride, padding, dilation;
    Index reach() const { return (kernel - 1) * dilation; }
};

struct Strides {
    Index image, channel, row, column;
};

// Written by `encode_plan` in convolution/native.py. Channels are those of one group.
struct Plan {
    Pass pass;
    Index batch, groups, inputs, outputs, channels_last, weight_channels_last;
    Axis y, x;
    Strides input_strides, output_strides;
    Index box_images, box_height, box_width, depth, panel_width;
    Index keeps_filters;  // whether a job reorders its filters once, and not for each box
    Index parts, slices;
    Index by_taps;  // for the implicit product: whether each tap has a product of its own, without the padding
    Index scatters;  // for Winograd's input gradient: whether boxes split the source, and tiles are added up
    Index shares_filters;  // for Winograd's in a program: whether a first phase transforms them for all jobs
};

// One of the first three is the result, by the pass. In backward, `output` is the gradient of the outputs.
struct Tensors {
    float *input, *weight, *output, *bias;
    float *partial_sums;  // the weights' gradients of all parts but the first, or the shared filters
};

// Allocates from a job's workspace; with null `data` it only counts the bytes.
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
    // The inputs and the outputs; for the gradient of the inputs, the reverse. Boxes split the target.
    Images source, target;
    Filters filters;
    const float *bias;
    float *shared_filters;
    Index part, slice;

    Job(const Plan &plan, const Tensors &t, Index job)
        : Plan(plan), source(images(t.input, inputs, y.input, x.input, input_strides)),
          target(images(t.output, outputs, y.output, x.output, output_strides)), bias(t.bias),
          shared_filters(shares_filters ? t.partial_sums : nullptr), part(job / slices), slice(job % slices) {
        const Index taps = y.kernel * x.kernel;
        filters = {t.weight, outputs, taps, outputs * inputs * taps, inputs * taps, taps, 1, panel_width};
        if (weight_channels_last) filters.source = 1, filters.tap = inputs;
        if (pass == WEIGHT_GRADIENT && part) filters.data = t.partial_sums + (part - 1) * groups * filters.group;
        if (pass == INPUT_GRADIENT)
            std::swap(source, target), std::swap(filters.source, filters.target), filters.targets = inputs;
    }

    Index first_panel() const { return groups * target.panels() * slice / slices; }
    Index last_panel() const { return groups * target.panels() * (slice + 1) / slices; }
    Index max_panels() const { return ceil_div(groups * target.panels(), slices); }
    Index get_group(Index panel) const { return panel / target.panels(); }
    bool begins_group(Index panel) const { return panel == first_panel() || panel % target.panels() == 0; }

    Box largest_box() const { return {0, 0, 0, box_images, box_height, box_width}; }
    Index first_box() const { return get_first_box(part); }
    Index last_box() const { return get_first_box(part + 1); }
    Box box_at(Index i) const {
        const Index n = i / across() / down() * box_images;
        const Index top = i / across() % down() * box_height, left = i % across() * box_width;
        return boxed().inside({n, top, left, std::clamp<Index>(batch - n, 0, box_images), box_height, box_width});
    }

    void prepare_filters(Share) {}

    void read_bias(Channels lanes, float *to) const {
        copy_lanes(ZEROS, to, panel_width);
        if (bias) memcpy(to, bias + lanes.first, lanes.count * sizeof(float));
    }

  private:
    const Images &boxed() const { return scatters ? source : target; }
    // Boxes that add to the same image belong to one part.
    Index get_first_box(Index p) const {
        const Index together = scatters ? down() * across() : 1;
        return boxes() / together * p / parts * together;
    }
    Index across() const { return ceil_div(boxed().width, box_width); }
    Index down() const { return ceil_div(boxed().height, box_height); }
    Index boxes() const { return ceil_div(batch, box_images) * down() * across(); }
    Images images(float *data, Index channels, Index height, Index width, Strides s) const {
        return {data, channels, height, width, s.image, s.channel, s.row, s.column, panel_width};
    }
};

template <class Kernel> static Index count_workspace_B(const Plan &plan) {
    Workspace counted = {nullptr};
    Kernel(Job(plan, {}, 0), counted);
    return counted.used_B;
}

// Runs one task's jobs, and its share of adding up the parts.
template <class Kernel>
static void run_share(Thread worker, const Plan &plan, const Tensors &tensors, char *workspace) {
    const Index jobs = plan.parts * plan.slices;
    if (plan.shares_filters) {
        Workspace own = {workspace};
        if (worker.is_due()) Kernel(Job(plan, tensors, 0), own).prepare_filters(worker);
        if (worker.ends_phase()) return;
    }
    for (Index job = worker.first(jobs); worker.is_due() && job < worker.last(jobs); job++) {
        Workspace own = {workspace};
        Kernel(Job(plan, tensors, job), own).run();
    }
    if (plan.pass != WEIGHT_GRADIENT || plan.parts == 1 || worker.ends_phase()) return;
    const Index size = plan.groups * plan.outputs * plan.inputs * plan.y.kernel * plan.x.kernel;
    const Index first = worker.first(size), last = worker.last(size);
    for (Index part = 1; part < plan.parts; part++)
        for (Index i = first; i < last; i++) tensors.weight[i] += tensors.partial_sums[(part - 1) * size + i];
}

// Runs all jobs as tasks, unless there are no tensors. Returns the bytes of workspace that they need.
template <class Kernel> static Index run(const Plan &plan, const Tensors &tensors, char *workspace) {
    const Index jobs = plan.parts * plan.slices, each_B = count_workspace_B<Kernel>(plan);
    if (tensors.input)
        team(jobs, [&](Thread task) { run_share<Kernel>(task, plan, tensors, workspace + task.index * each_B); });
    return jobs * each_B;
}

// Exports an algorithm as a function for the operators, and as an instruction for programs.
#define EXPORT_CONV2D(name, ...)                                                                                       \
    EXPORT Index mh_##name(const Plan *plan, float *input, float *weight, float *output, float *bias,                  \
                           float *partial_sums, char *workspace) {                                                     \
        return run<__VA_ARGS__>(*plan, {input, weight, output, bias, partial_sums}, workspace);                        \
    }                                                                                                                  \
    static void name(Thread thread, const Plan *plan, float *input, float *weight, float *output, float *bias,         \
                     float *partial_sums) {                                                                            \
        char *workspace = (char *)thread_scratch(count_workspace_B<__VA_ARGS__>(*plan) / sizeof(float));               \
        run_share<__VA_ARGS__>(thread, *plan, {input, weight, output, bias, partial_sums}, workspace);                 \
    }                                                                                                                  \
    INSTRUCTION(name)

}  // namespace conv2d
