// Finds the operands on which Winograd's algorithm would lose exact zeros or ties, and computes those by plain sums.
//
// A plain sum depends on its own window alone: a window of zeros gives the bias, equal windows give equal results, and
// small integers add up exactly. Winograd's rounding errors and NaNs come from the whole tile. So each call hashes its
// windows first. The answer depends only on the operands, and a false alarm only costs time.
#include "conv/job.h"

namespace conv2d {
namespace {

// Equal windows are found within so many rows of one image, by a table that fits the L1 cache.
constexpr Index BAND_ROWS = 32, TABLE_BITS = 11;
constexpr Index SAMPLED_WEIGHTS = 256;
constexpr uint64_t ROW_FACTOR = 0x9E3779B97F4A7C15, COLUMN_FACTOR = 0xC2B2AE3D27D4EB4F;

// Whether many weights are integers or repeat, as in a filter that counts, copies, blurs or is masked.
bool has_regular_weights(const Plan &plan, const float *weight) {
    const Index size = plan.groups * plan.outputs * plan.inputs * plan.y.kernel * plan.x.kernel;
    const Index count = std::min(size - 1, SAMPLED_WEIGHTS);
    Index regular = 0;
    for (Index i = 0; i < count; i++) {
        const float *w = weight + ((i * ROW_FACTOR >> 32) * (size - 1) >> 32);
        regular += w[0] == __builtin_rintf(w[0]) || __builtin_fabsf(w[0]) == __builtin_fabsf(w[1]);
    }
    return 16 * regular > count;
}

// The windows of a pass along one axis. Those of a strided input gradient may have a single pixel.
Axis get_windows(const Axis &a, Pass pass) {
    if (pass == FORWARD) return a;
    if (a.stride > 1) return {a.output, a.output, 1, 1, 0, 1};
    return {a.output, a.input, a.kernel, 1, a.reach() - a.padding, a.dilation};
}

class WindowSearch {
    const Axis y, x;
    const Strides strides;
    const Index channels, width;  // the latter with padding
    const bool finds_ties;
    uint64_t *table, *windows, *rows;
    float *factors, *pixels;

    // Projects each pixel of a row onto one number, and hashes those of each window. Returns whether all are finite.
    bool hash_row(const float *source, uint64_t *__restrict hashes) const {
        const Index first = std::max<Index>(x.padding, 0), count = std::min(width, x.padding + x.input) - first;
        float *__restrict to = pixels + first;
        source += (first - x.padding) * strides.column;
        std::fill_n(pixels, width, 0.f);
        if (strides.channel == 1)
            for (Index j = 0; j < count; j++) {
                const float *pixel = source + j * strides.column;
                v sum = {};
                for_vectors(channels, LAMBDA(Int c, int n) { sum += load(pixel + c, n) * load(factors + c, n); });
                to[j] = sum_lanes(sum);
            }
        else
            for (Index c = 0; c < channels; c++)
                for (Index j = 0; j < count; j++)
                    to[j] += source[c * strides.channel + j * strides.column] * factors[c];
        int others = 0;
        for (Index j = 0; j < count; j++) others |= !(to[j] - to[j] == 0);
        for (Index k = 0; k < x.kernel; k++)
            for (Index j = 0, n = x.output; j < n; j++) {
                uint32_t bits;
                memcpy(&bits, pixels + j * x.stride + k * x.dilation, sizeof bits);
                hashes[j] = (hashes[j] + bits) * COLUMN_FACTOR;
            }
        return !others;
    }

    bool search_band(const float *image, Index top, uint64_t salt) const {
        // Bands overlap by a row, so that all neighbors meet.
        const Index height = std::min(BAND_ROWS + 1, y.output - top), n = x.output;
        for (Index i = 0, hashed = 0; i < height; i++) {
            for (; hashed <= i * y.stride + y.reach(); hashed++) {
                const Index row = top * y.stride - y.padding + hashed;
                uint64_t *hashes = rows + hashed % (y.reach() + 1) * n;
                std::fill_n(hashes, n, 0);
                if (row >= 0 && row < y.input && !hash_row(image + row * strides.row, hashes)) return true;
            }
            std::fill_n(windows, n, 0);
            for (Index k = 0; k < y.kernel; k++) {
                const uint64_t *hashes = rows + (i * y.stride + k * y.dilation) % (y.reach() + 1) * n;
                for (Index j = 0; j < n; j++) windows[j] = (windows[j] + hashes[j]) * ROW_FACTOR;
            }
            if (std::count(windows, windows + n, 0u)) return true;
            for (Index j = 0; finds_ties && j < n; j++) {
                const uint64_t entry = windows[j] + salt;
                if (std::exchange(table[windows[j] >> (64 - TABLE_BITS)], entry) == entry) return true;
            }
        }
        return false;
    }

    Index allocate(Workspace workspace) {
        table = workspace.take<uint64_t>(1 << TABLE_BITS);
        windows = workspace.take<uint64_t>(x.output);
        rows = workspace.take<uint64_t>((y.reach() + 1) * x.output);
        factors = workspace.take(channels);
        pixels = workspace.take(width);
        return workspace.used_B;
    }

  public:
    WindowSearch(const Plan &plan, bool finds_ties)
        : y(get_windows(plan.y, plan.pass)), x(get_windows(plan.x, plan.pass)),
          strides(plan.pass == FORWARD ? plan.input_strides : plan.output_strides),
          channels(plan.pass == FORWARD ? plan.inputs : plan.outputs), width((x.output - 1) * x.stride + x.reach() + 1),
          finds_ties(finds_ties) {
        allocate({(char *)thread_scratch(allocate({nullptr}) / sizeof(float))});
        std::fill_n(table, 1 << TABLE_BITS, 0);
        for (Index c = 0; c < channels; c++) factors[c] = 0.5f + float(uint32_t(c * c * ROW_FACTOR >> 41)) / (1 << 24);
    }

    // Whether one thread's share has a window that is zero, is not finite, or equals another.
    template <class Worker> bool search(Worker worker, const Plan &plan, const float *source) const {
        const Index bands = ceil_div(y.output, BAND_ROWS), count = plan.batch * plan.groups * bands;
        for (Index i = worker.first(count); i < worker.last(count); i++) {
            const Index image = i / bands / plan.groups, group = i / bands % plan.groups;
            const float *start = source + image * strides.image + group * channels * strides.channel;
            if (search_band(start, i % bands * BAND_ROWS, i)) return true;
        }
        return false;
    }
};

bool needs_plain_sums(Share worker, const Plan &plan, const Tensors &t, bool keeps_ties) {
    const Index targets = plan.groups * (plan.pass == FORWARD ? plan.outputs : plan.inputs);
    if (!keeps_ties && t.bias && !std::count(t.bias, t.bias + targets, 0.f)) return false;
    const float *source = plan.pass == FORWARD ? t.input : t.output;
    return has_regular_weights(plan, t.weight) || WindowSearch(plan, keeps_ties).search(worker, plan, source);
}

// The words of a guarded instruction. The first two members are those of a plain one.
struct GuardedCall {
    const Plan *plan;
    Tensors tensors;
    const Plan *plain_plan;
    Int keeps_ties;
    Int *answers;  // one for each thread
};

}  // namespace

RAW_INSTRUCTION(conv2d_implicit_gemm);

static void run_guarded(void (*winograd)(Thread, const Word *), Thread thread, const Word *words) {
    GuardedCall call;
    memcpy(&call, words, sizeof call);
    if (thread.is_due())
        call.answers[thread.index] = needs_plain_sums(thread, *call.plan, call.tensors, call.keeps_ties);
    if (thread.ends_phase()) return;
    if (!std::count(call.answers, call.answers + thread.count, 1)) return winograd(thread, words);
    Word plain[sizeof call / sizeof(Word)];
    call.plan = call.plain_plan;
    memcpy(plain, &call, sizeof call);
    mh_op_conv2d_implicit_gemm(thread, plain);
}

#define EXPORT_GUARDED(name)                                                                                           \
    RAW_INSTRUCTION(name);                                                                                             \
    RAW_INSTRUCTION(name##_guarded) { run_guarded(mh_op_##name, thread, words); }

EXPORT_GUARDED(conv2d_winograd_2_3)
EXPORT_GUARDED(conv2d_winograd_4_3)
EXPORT_GUARDED(conv2d_winograd_2_5)
EXPORT_GUARDED(conv2d_winograd_4_5)
EXPORT_GUARDED(conv2d_winograd_strided_4_3)
EXPORT_GUARDED(conv2d_winograd_row_5_2)
EXPORT_GUARDED(conv2d_winograd_row_4_3)
EXPORT_GUARDED(conv2d_winograd_row_3_4)
EXPORT_GUARDED(conv2d_winograd_row_2_5)

// The same search for the operators, whose results anybody may read.
EXPORT int mh_conv2d_needs_plain_sums(const Plan *plan, float *input, float *weight, float *output) {
    std::atomic<bool> is_needed{false};
    team(plan->parts * plan->slices, [&](Share member) {
        const Tensors tensors = {input, weight, output, nullptr, nullptr};
        if (needs_plain_sums(member, *plan, tensors, plan->pass == FORWARD)) is_needed = true;
    });
    return is_needed;
}

}  // namespace conv2d
