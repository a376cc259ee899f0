// The arguments that Python passes to the recurrent kernels, and the layout of the memory that it provides.
#pragma once
#include "recurrent/cells.h"
#include "recurrent/threads.h"

namespace recurrent {

constexpr Index LINE = 16;  // floats in a cache line
INLINE Index round_up(Index n, Index unit) { return (n + unit - 1) / unit * unit; }
// An odd number of cache lines: rows that are a power of two apart crowd a few sets of the cache.
INLINE Index pad_to_odd_lines(Index n) { return round_up(n, LINE) | LINE; }

struct Sequence {  // a tensor [steps, batch, features] or packed [rows, features], with any strides; data may be null
    float *data;
    Index step, row, feature;
};
struct Parameters {  // of one layer, or their gradients; null where there are none or none are wanted
    float *weight[2], *bias[2];
};
enum Side { INPUT, HIDDEN };

// The same fields as `_Call` in recurrence/fused.py.
struct Call {
    Mode mode;
    Index layers, inputs, hidden, batch;
    Index threads, parts, is_wavefront, chunk;  // parts of the batch; steps in a chunk
    Index runs_forward, runs_backward;  // which forms of the weights the scratch holds
    Index reverse, first, last;  // the steps [first, last), from the last one down if `reverse`
    Index keeps, tape_rows;  // whether forward writes all that backward needs
    const Index *offsets;  // the first row of each step of a packed sequence; else null
    const Parameters *parameters, *gradients;
    float *scratch, *tape;
    const float *masks;  // [layers − 1, tape_rows, hidden] for dropout, or null
    float *state;  // [h and c, layers, batch, P]; in backward its gradient
    float *between;  // [tape_rows, P]: gradients on their way down; each layer overwrites what it has read
    Sequence x, y, dx;  // in backward, y is its gradient
};

// A bump allocator for cache-line-aligned blocks. Started at zero, it measures their total size.
struct ScratchAllocator {
    uintptr_t next;
    float *take(Index floats) {
        float *piece = (float *)next;
        next += round_up(floats, LINE) * sizeof(float);
        return piece;
    }
};

struct Panels {  // a matrix as [vectors of columns][rows][W]
    float *data;
    Index stride;
    Right from(Index row, Index vector) const { return Right{data, W, stride}.from(row, vector); }
};
struct Weights {  // of one layer, by `Side`
    Panels forward[2], backward[2];
    float *bias;
};
struct Totals {  // gradients of one layer from one part of the batch: [gates·hidden][whole vectors], and a row of sums
    float *weight[2], *bias;
    Index *has_begun;  // false until a chunk has written them; later ones add
};
struct Buffers {  // for the rows of one chunk: their sums, and x and the h before them by `Side`
    float *sums, *operand[2];
};

struct Stack : Call {
    const Index P = round_up(hidden, W);
    const Index gates = mode == LSTM ? 4 : mode == GRU ? 3 : 1, blocks = gates == 1 ? 1 : 4;
    const Index kept_row = P * (mode == LSTM ? 5 : mode == GRU ? 4 : 0), sums_row = pad_to_odd_lines(blocks * P);
    const Index operand_row[2] = {pad_to_odd_lines(std::max(inputs, hidden)), pad_to_odd_lines(hidden)};
    const bool shares_units = !is_wavefront && parts == 1;

    explicit Stack(const Call &call) : Call(call) {
        ScratchAllocator allocator{(uintptr_t)scratch};
        allocator.take(parts * layers * LINE);  // `progress`
        weights_.lay(allocator, 1, layers - 1, [&](Index layer) { take_weights(allocator, layer); });
        if (runs_backward)
            totals_.lay(allocator, parts, (layers - 1) * parts, [&](Index l) { take_totals(allocator, l); });
        buffers_.lay(allocator, shares_units ? 1 : threads, 0, [&](Index) { take_buffers(allocator); });
        scratch_floats = (allocator.next - (uintptr_t)scratch) / sizeof(float);
    }

    Index width(Index layer, int side) const { return side == INPUT && layer == 0 ? inputs : hidden; }
    // A side's product fills `gates` blocks from this one on; the g-th of them is torch's gate number `gate(side, g)`.
    Index first_block(int side) const { return mode == GRU && side == HIDDEN; }
    Index gate(int side, Index g) const { return mode == GRU && side == INPUT ? (g + 2) % 3 : g; }
    // Whether a weight's gradient is summed in torch's tensor, without `Totals`.
    bool sums_in_place(Index layer, int side) const { return parts == 1 && width(layer, side) % W == 0; }

    Index time(Index position) const { return reverse ? last - 1 - position : first + position; }
    Index samples(Index t) const { return offsets ? offsets[t + 1] - offsets[t] : batch; }
    Index row(Index t, Index b) const { return (offsets ? offsets[t] - offsets[first] : (t - first) * batch) + b; }
    float *at(const Sequence &s, Index t, Index b) const {
        return s.data + (offsets ? offsets[t] * s.row : t * s.step) + b * s.row;
    }
    float *h(Index layer, Index b) const { return state + (layer * batch + b) * P; }
    float *c(Index layer, Index b) const { return h(mode == LSTM ? layers + layer : layer, b); }
    const float *mask(Index layer, Index t, Index b) const {  // for the input of `layer`
        return masks && layer ? masks + ((layer - 1) * tape_rows + row(t, b)) * hidden : nullptr;
    }

    // The tape: h of all layers before the first step, their outputs, and what their cells keep.
    float *output(Index layer, Index t, Index b) const {
        return tape + (layers * batch + layer * tape_rows + row(t, b)) * P;
    }
    float *kept(Index layer, Index t, Index b) const {
        return tape + layers * (batch + tape_rows) * P + (layer * tape_rows + row(t, b)) * kept_row;
    }
    const float *before(Index layer, Index position, Index b) const {
        const bool has_begun = position > 0 && b < samples(time(position - 1));
        return has_begun ? output(layer, time(position - 1), b) : tape + (layer * batch + b) * P;
    }

    // The scratch.
    Index scratch_floats;
    Counter *progress() const { return (Counter *)scratch; }
    Weights weights(Index layer) const {
        ScratchAllocator allocator = weights_.at(layer);
        return take_weights(allocator, layer);
    }
    Totals totals(Index layer, Index part) const {
        ScratchAllocator allocator = totals_.at(layer * parts + part);
        return take_totals(allocator, layer);
    }
    Buffers buffers(Index thread) const {
        ScratchAllocator allocator = buffers_.at(thread);
        return take_buffers(allocator);
    }

  private:
    struct Region {  // items for the lowest layer, whose input has its own width, and then those for the others
        uintptr_t begin = 0;
        Index lowest = 0, size[2] = {};
        template <class Take> void lay(ScratchAllocator &allocator, Index of_lowest, Index of_others, Take take) {
            begin = allocator.next, lowest = of_lowest;
            for (Index layer : {0, 1}) allocator.next = 0, take(layer), size[layer] = allocator.next;
            allocator = at(of_lowest + of_others);
        }
        ScratchAllocator at(Index i) const {
            return {begin + std::min(i, lowest) * size[0] + std::max<Index>(i - lowest, 0) * size[1]};
        }
    } weights_, totals_, buffers_;

    Weights take_weights(ScratchAllocator &allocator, Index layer) const {
        const auto panels = [&](Index rows, Index columns) {
            return Panels{allocator.take(round_up(columns, W) / W * pad_to_odd_lines(rows * W)),
                          pad_to_odd_lines(rows * W)};
        };
        Weights w{};
        for (int side : {INPUT, HIDDEN}) {
            if (runs_forward) w.forward[side] = panels(width(layer, side), gates * P);
            if (runs_backward) w.backward[side] = panels(gates * hidden, width(layer, side));
        }
        w.bias = allocator.take(blocks * P);
        return w;
    }
    Totals take_totals(ScratchAllocator &allocator, Index layer) const {
        const auto matrix = [&](int side) {
            return allocator.take(sums_in_place(layer, side) ? 0 : gates * hidden * round_up(width(layer, side), W));
        };
        return {{matrix(INPUT), matrix(HIDDEN)}, allocator.take(blocks * P), (Index *)allocator.take(LINE)};
    }
    Buffers take_buffers(ScratchAllocator &allocator) const {
        const Index rows = chunk * ((batch + parts - 1) / parts);
        return {allocator.take(rows * sums_row),
                {allocator.take(rows * operand_row[0]), allocator.take(rows * operand_row[1])}};
    }
};

}  // namespace recurrent
