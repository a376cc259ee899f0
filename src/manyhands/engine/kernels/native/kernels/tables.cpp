// Writes the tables that other instructions read, where they depend on sizes that change between runs.
#include "runtime/program.h"

namespace {

enum Kind : Int { MAX_POOL, AVERAGE_POOL, ADAPTIVE_POOL, NEAREST, LINEAR, ALIGNED_LINEAR, REFLECTION, REPLICATION };

// As in rules/pooling.py.
struct ResamplingAxis {
    Kind kind;
    Int source, size, kernel, stride, padding, dilation, counts_padding, divisor, is_transposed;

    // Calls f(place in the source, weight) for the taps of the result's place i.
    template <class F> void for_taps(Int i, F f) const {
        const Int start = i * stride - padding, last = source - 1;
        const auto average = [&](Int begin, Int end, Int count) {
            NO_UNROLL for (Int place = begin; place < end; place++)
                f(place, 1. / (count ? count : end - begin));
        };
        switch (kind) {
        case MAX_POOL:
            NO_UNROLL for (Int place = start; place < start + kernel * dilation; place += dilation)
                if (place >= 0 && place < source) f(place, 1);
            return;
        case AVERAGE_POOL: {
            const Int end = std::min(start + kernel, source + padding);
            const Int count = divisor ? divisor : counts_padding ? end - start : 0;
            return average(std::max<Int>(start, 0), std::min(end, source), count);
        }
        case ADAPTIVE_POOL:
            return average(i * source / size, ((i + 1) * source + size - 1) / size, 0);
        case NEAREST:
            return f(i * source / size, 1);
        case LINEAR:
        case ALIGNED_LINEAR: {
            if (source == size) return f(i, 1);
            const double position = kind == LINEAR ? std::max((i + .5) * source / size - .5, 0.)
                                                   : double(i * last) / std::max<Int>(size - 1, 1);
            const Int left = std::min(Int(position), last);
            f(left, 1 - (position - left));
            return f(std::min(left + 1, last), position - left);
        }
        case REFLECTION:
            return f(last - std::abs(last - std::abs(start)), 1);
        case REPLICATION:
            return f(std::clamp<Int>(start, 0, last), 1);
        }
    }
};

void write_range(Thread thread, Int *out, Int n, Int start, Int step) {
    for (Int i = thread.first(n), last = thread.last(n); i < last; i++) out[i] = start + uint64_t(i) * step;
}

}  // namespace

INSTRUCTION(write_range)

// Writes the table of an `Axis` in kernels/pooling.cpp, by a counting sort. Returns the most taps that a place has.
EXPORT Int mh_list_taps(int32_t *table, float *weights, const Word *fields) {
    ResamplingAxis axis;
    memcpy(&axis, fields, sizeof axis);
    const Int size = table[0] = axis.is_transposed ? axis.source : axis.size;
    table[1] = axis.is_transposed ? axis.size : axis.source;
    int32_t *starts = table + 2, *ends = starts + 1, *taps = ends + size;
    std::fill(starts, taps, 0);
    for (Int i = 0; i < axis.size; i++)
        axis.for_taps(i, [&](Int place, double) { ends[axis.is_transposed ? place : i]++; });
    const Int most = *std::max_element(ends, taps);
    for (Int i = 0, total = 0; i < size; i++) total += std::exchange(ends[i], total);
    for (Int i = 0; i < axis.size; i++)
        axis.for_taps(i, [&](Int place, double weight) {
            const Int k = ends[axis.is_transposed ? place : i]++;
            taps[k] = axis.is_transposed ? i : place;
            weights[k] = weight;
        });
    return most;
}

RAW_INSTRUCTION(list_taps) {
    if (thread.index == 0) mh_list_taps((int32_t *)words[0].p, (float *)words[1].p, words + 2);
}

// The words are the table's address, its length and its entries.
RAW_INSTRUCTION(write_integers) {
    if (thread.index == 0) memcpy(words[0].p, words + 2, words[1].i * sizeof(Word));
}
