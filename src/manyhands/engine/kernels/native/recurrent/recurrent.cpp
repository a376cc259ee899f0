// Stacked LSTM, GRU and plain recurrent layers in one direction, forward and backward (Appleyard et al. 2016).
//
// The unit of work is a chunk: a few steps of one layer. All that does not depend on the step before is one product for
// the chunk (x forward; the gradients of x and of the weights), while its rows are in the L2 cache. That leaves one
// product a step, for all gates, with weights that were transposed beforehand. recurrence/fused.py explains how threads
// divide the chunks. The order of every sum is fixed by the `Call`, however many threads the runtime provides.
#include <new>

#include "recurrent/stack.h"
#include "runtime/program.h"

namespace recurrent {
namespace {

void copy(Index n, const float *from, float *to) { memcpy(to, from, n * sizeof(float)); }
void clear(Index n, float *to) { memset(to, 0, n * sizeof(float)); }
KERNEL void add(Index n, const float *from, Index stride, float *to) {
    Index j = 0;
    if (stride == 1)
        for (; j + W <= n; j += W) store(to + j, load(to + j) + load(from + j));
    for (; j < n; j++) to[j] += from[j * stride];
}
KERNEL void multiply(Index n, const float *mask, float *to) {
    for (Index j = 0; j < n; j++) to[j] *= mask[j];
}

// A thread's share of n columns, in whole vectors. `unpadded` leaves out the padding, which never enters a sum: it may
// hold 0 · ∞.
struct ColumnShare {
    Index first, size, unpadded;
    ColumnShare(Share member, Index n) {
        const Index vectors = round_up(n, W) / W;
        first = member.first(vectors) * W, size = member.last(vectors) * W - first;
        unpadded = std::min(size, n - first);
    }
};

// ---- weights in, gradients out --------------------------------------------------------------------------------------

void pack(const Stack &s, Index layer, Share member) {
    const Weights w = s.weights(layer);
    const ColumnShare units(member, s.hidden);
    for (Index block = 0; block < s.blocks; block++) clear(units.size, w.bias + block * s.P + units.first);
    for (int side : {INPUT, HIDDEN})
        for (Index g = 0; g < s.gates; g++) {
            const Index width = s.width(layer, side), first_row = s.gate(side, g) * s.hidden;
            if (const float *bias = s.parameters[layer].bias[side])
                add(units.unpadded, bias + first_row + units.first, 1,
                    w.bias + (s.first_block(side) + g) * s.P + units.first);
            for (Index j = units.first; j < units.first + units.size; j += W) {
                const Index rows = std::min<Index>(W, s.hidden - j);
                const float *from = s.parameters[layer].weight[side] + (first_row + j) * width;
                if (s.runs_forward) {
                    float *panel = w.forward[side].data + (g * s.P + j) / W * w.forward[side].stride;
                    if (rows < W) clear(width * W, panel);
                    transpose(rows, width, from, width, panel, W);
                }
                if (!s.runs_backward) continue;
                for (Index k = 0; k < width; k += W) {
                    float *to = w.backward[side].data + k / W * w.backward[side].stride + (g * s.hidden + j) * W;
                    for (Index r = 0; r < rows; r++, to += W) {
                        if (k + W <= width) store(to, load(from + r * width + k));
                        else store(to, all(0)), copy(width - k, from + r * width + k, to);
                    }
                }
            }
        }
    if (s.runs_backward && member.index == 0)
        for (Index part = 0; part < s.parts; part++) *s.totals(layer, part).has_begun = false;
}

void unpack(const Stack &s, Index layer, Share member) {
    const ColumnShare units(member, s.hidden);
    for (int side : {INPUT, HIDDEN})
        for (Index g = 0; g < s.gates; g++)
            for (Index part = 0; part < s.parts; part++) {
                const Totals totals = s.totals(layer, part);
                if (!*totals.has_begun) continue;  // a part without samples; never the first
                const Index width = s.width(layer, side), first_row = s.gate(side, g) * s.hidden;
                const auto collect = [&](Index n, const float *from, float *to) {
                    part ? add(n, from, 1, to) : copy(n, from, to);
                };
                if (float *bias = s.gradients[layer].bias[side])
                    collect(units.unpadded, totals.bias + (s.first_block(side) + g) * s.P + units.first,
                            bias + first_row + units.first);
                if (float *weight = s.gradients[layer].weight[side]; weight && !s.sums_in_place(layer, side))
                    for (Index j = units.first; j < units.first + units.unpadded; j++)
                        collect(width, totals.weight[side] + (first_row + j) * round_up(width, W),
                                weight + (first_row + j) * width);
            }
}

// Each thread takes what it is likely to compute with: whole layers in a wavefront, else its units of every layer.
void for_layers(const Stack &s, void (*work)(const Stack &, Index, Share)) {
    team(s.threads, [&](Share member) {
        for (Index stage = 0; stage < s.layers; stage++) {
            const Index layer = s.runs_backward ? s.layers - 1 - stage : stage;
            if (!s.is_wavefront || s.layers % member.count) work(s, layer, member);
            else if (stage % member.count == member.index) work(s, layer, Share{0, 1});
        }
    });
}

// ---- a few steps of one layer, for one part of the batch ------------------------------------------------------------

struct Chunk {
    const Stack &s;
    UnitWorker &worker;
    const Buffers buffers;
    const Index layer, part, number;

    const Index begin = number * s.chunk, end = std::min(begin + s.chunk, s.last - s.first);  // positions
    const Weights w = s.weights(layer);
    const ColumnShare units{worker.member, s.hidden};

    // A part is a range of samples. Packed samples are sorted by length, so parts take those round-robin.
    const Index first_sample = s.offsets ? part : boundary(part), sample_stride = s.offsets ? s.parts : 1;
    Index boundary(Index of) const { return (s.batch * of + s.parts - 1) / s.parts; }
    Index sample(Index i) const { return first_sample + i * sample_stride; }
    Index samples(Index position) const {
        if (s.offsets) return (s.samples(s.time(position)) - part + s.parts - 1) / s.parts;
        return boundary(part + 1) - first_sample;
    }
    float *sums(Index row) const { return buffers.sums + row * s.sums_row; }
    float *operand(int side, Index row) const { return buffers.operand[side] + row * s.operand_row[side]; }

    // Calls visit(row, position, sample) and returns the number of rows.
    template <class Visit> Index for_rows(Visit visit) const {
        Index row = 0;
        for (Index position = begin; position < end; position++)
            for (Index i = 0, n = samples(position); i < n; i++) visit(row++, position, sample(i));
        return row;
    }

    Index gather_inputs() const {
        const ColumnShare own(worker.member, s.width(layer, INPUT));
        return for_rows([&](Index row, Index position, Index b) {
            const Index t = s.time(position), stride = layer ? 1 : s.x.feature;
            const float *from = !layer ? s.at(s.x, t, b) : s.tape ? s.output(layer - 1, t, b) : s.at(s.y, t, b);
            float *to = operand(INPUT, row) + own.first;
            if (own.unpadded < own.size) store(to + own.size - W, all(0));
            if (stride == 1) copy(own.unpadded, from + own.first, to);
            else
                for (Index j = 0; j < own.unpadded; j++) to[j] = from[(own.first + j) * stride];
            if (const float *mask = s.mask(layer, t, b)) multiply(own.unpadded, mask + own.first, to);
        });
    }

    // sums = bias + x·Wᵀ, or sums += h·Uᵀ, for its own units.
    void multiply_forward(int side, Index row, Index rows) const {
        const Index together = units.size == s.P ? s.gates : 1;
        for (Index g = 0; g < s.gates; g += together) {
            const Index column = g * s.P + units.first;
            float *to = sums(row) + s.first_block(side) * s.P + column;
            product(rows, together * units.size / W, s.width(layer, side), {operand(side, row), s.operand_row[side], 1},
                    w.forward[side].from(0, column / W),
                    side == INPUT ? Result{to, s.sums_row, w.bias + column, 0} : added_to(to, s.sums_row));
        }
    }

    // to (+)= gradients of the sums · weights, for the columns `own`.
    void multiply_backward(int side, Index row, Index rows, ColumnShare own, Result to) const {
        const Index together = s.hidden == s.P ? s.gates : 1;
        for (Index g = 0; g < s.gates; g += together, to = added_to(to.data, to.row))
            product(rows, own.size / W, together * s.hidden,
                    {sums(row) + (s.first_block(side) + g) * s.P, s.sums_row, 1},
                    w.backward[side].from(g * s.hidden, own.first / W), to.from(0, own.first / W));
    }

    void forward() const {
        const Index rows = gather_inputs(), j = units.first;
        worker.barrier();
        multiply_forward(INPUT, 0, rows);
        for (Index position = begin, row = 0; position < end; position++) {
            const Index t = s.time(position), n = samples(position);
            for (Index i = 0; i < n; i++) {
                copy(units.size, s.h(layer, sample(i)) + j, operand(HIDDEN, row + i) + j);
                if (s.mode == GRU) copy(units.size, w.bias + 3 * s.P + j, sums(row + i) + 3 * s.P + j);
            }
            worker.barrier();
            multiply_forward(HIDDEN, row, n);
            for (Index i = 0; i < n; i++, row++) {
                const Index b = sample(i);
                float *h = s.h(layer, b) + j, *kept = s.keeps ? s.kept(layer, t, b) + j : nullptr;
                cell_forward(s.mode, units.size, s.P, sums(row) + j, kept, h, s.c(layer, b) + j);
                if (s.tape) copy(units.size, h, s.output(layer, t, b) + j);
                // Without a tape every layer writes to y, over the inputs that it has gathered.
                if (s.y.data && (!s.tape || layer == s.layers - 1)) copy(units.unpadded, h, s.at(s.y, t, b) + j);
            }
        }
        worker.barrier();
    }

    void backward() const {
        const Index j = units.first;
        const Index rows = for_rows([&](Index row, Index position, Index b) {
            copy(units.size, s.before(layer, position, b) + j, operand(HIDDEN, row) + j);
        });
        if (s.gradients[layer].weight[INPUT]) gather_inputs();
        for (Index position = end - 1, row = rows; position >= begin; position--) {
            const Index t = s.time(position), n = samples(position);
            row -= n;
            for (Index i = 0; i < n; i++) {
                const Index b = sample(i);
                float *dh = s.h(layer, b) + j;
                if (layer < s.layers - 1) add(units.unpadded, s.between + s.row(t, b) * s.P + j, 1, dh);
                else if (s.y.data) add(units.unpadded, s.at(s.y, t, b) + j * s.y.feature, s.y.feature, dh);
                cell_backward(s.mode, units.size, s.P, s.kept(layer, t, b) + j, operand(HIDDEN, row + i) + j,
                              s.output(layer, t, b) + j, sums(row + i) + j, dh, s.c(layer, b) + j);
            }
            worker.barrier();
            multiply_backward(HIDDEN, row, n, units, added_to(s.h(layer, first_sample), sample_stride * s.P));
        }
        add_to_totals(rows);
        worker.barrier();
        if (rows && worker.member.index == 0) *s.totals(layer, part).has_begun = true;
        if (layer || s.dx.data) pass_down(rows);
        worker.barrier();
    }

    void add_to_totals(Index rows) const {
        const Totals totals = s.totals(layer, part);
        const auto total = [&](float *to, Index row) { return Result{to, row, *totals.has_begun ? to : nullptr, row}; };
        const float one = 1;
        for (Index j = units.first; j < s.blocks * s.P; j += s.P)
            product(1, units.size / W, rows, {&one, 0, 0}, {sums(0) + j, s.sums_row, W}, total(totals.bias + j, 0));
        for (int side : {INPUT, HIDDEN}) {
            if (!s.gradients[layer].weight[side]) continue;
            const Index width = round_up(s.width(layer, side), W);
            float *matrix = s.sums_in_place(layer, side) ? s.gradients[layer].weight[side] : totals.weight[side];
            for (Index g = 0; g < s.gates; g++)
                product(units.unpadded, width / W, rows,
                        {sums(0) + (s.first_block(side) + g) * s.P + units.first, 1, s.sums_row},
                        {operand(side, 0), s.operand_row[side], W},
                        total(matrix + (s.gate(side, g) * s.hidden + units.first) * width, width));
        }
    }

    // The gradient of the layer's input. The reverse direction runs second, and adds to what the other has written.
    void pass_down(Index rows) const {
        const ColumnShare own(worker.member, s.width(layer, INPUT));
        multiply_backward(INPUT, 0, rows, own, {operand(INPUT, 0), s.operand_row[INPUT], nullptr, 0});
        for_rows([&](Index row, Index position, Index b) {
            const Index t = s.time(position);
            float *from = operand(INPUT, row) + own.first;
            float *to = (layer ? s.between + s.row(t, b) * s.P : s.at(s.dx, t, b)) + own.first;
            if (const float *mask = s.mask(layer, t, b)) multiply(own.unpadded, mask + own.first, from);
            !layer &&s.reverse ? add(own.unpadded, from, 1, to) : copy(own.unpadded, from, to);
        });
    }
};

enum Pass { FORWARD, BACKWARD };

void reset_progress(const Stack &s) {
    for (Index i = 0; i < s.parts * s.layers; i++) new (s.progress() + i) Counter;
}

void run_share(const Stack &s, Pass pass, Share member) {
    const Index chunks = (s.last - s.first + s.chunk - 1) / s.chunk;
    UnitWorker worker = s.shares_units ? UnitWorker{member, s.progress()} : UnitWorker{};
    const Buffers buffers = s.buffers(s.shares_units ? 0 : member.index);
    const auto work = [&](Index part, Index stage, Index chunk) {
        if (pass == FORWARD) Chunk{s, worker, buffers, stage, part, chunk}.forward();
        else Chunk{s, worker, buffers, s.layers - 1 - stage, part, chunks - 1 - chunk}.backward();
    };
    if (s.is_wavefront) return wavefront(member, s.progress(), s.parts, s.layers, chunks, work);
    for (Index part = s.shares_units ? 0 : member.index; part < s.parts; part += member.count)
        for (Index stage = 0; stage < s.layers; stage++)
            for (Index chunk = 0; chunk < chunks; chunk++) work(part, stage, chunk);
}

// The tasks of a pass wait for each other, so only as many have work as run at once. No result depends on their number.
Share find_member(const Stack &s, Thread thread) {
    return {thread.index, std::min({thread.count, thread.present, int(s.threads)})};
}

void run(const Stack &s, Pass pass) {
    reset_progress(s);
    team(s.threads, [&](Thread thread) {
        if (const Share member = find_member(s, thread); member.index < member.count) run_share(s, pass, member);
    });
}

// ---- one layer of an LSTM as an instruction of a program ------------------------------------------------------------

// As rules/recurrent.py writes it. `y` is the output in forward, and its gradient in backward.
struct LayerCall {
    Index is_backward, inputs, hidden, batch, steps, reverse, threads, parts, chunk;
    float *scratch, *tape, *state;
    Parameters parameters, gradients;
    Sequence x, y, dx;
};

void run_layer(Thread thread, const LayerCall &l) {
    Call call{};
    call.mode = LSTM, call.layers = 1, call.inputs = l.inputs, call.hidden = l.hidden, call.batch = l.batch;
    call.threads = l.threads, call.parts = l.parts, call.chunk = l.chunk;
    call.runs_forward = !l.is_backward, call.runs_backward = l.is_backward;
    call.reverse = l.reverse, call.last = l.steps;
    call.keeps = l.tape != nullptr, call.tape_rows = l.steps * l.batch;
    call.parameters = &l.parameters, call.gradients = &l.gradients;
    call.scratch = l.scratch, call.tape = l.tape, call.state = l.state;
    call.x = l.x, call.y = l.y, call.dx = l.dx;
    const Stack s(call);
    const Share member = find_member(s, thread);
    const bool has_work = member.index < member.count;
    if (thread.is_due()) {
        if (has_work) pack(s, 0, member);
        if (thread.index == 0) reset_progress(s);
        if (thread.index == 0 && s.runs_forward && s.keeps) copy(s.batch * s.P, s.state, s.tape);
    }
    if (thread.ends_phase()) return;
    if (has_work && thread.is_due()) run_share(s, l.is_backward ? BACKWARD : FORWARD, member);
    if (l.is_backward && !thread.ends_phase() && has_work) unpack(s, 0, member);
}

}  // namespace

RAW_INSTRUCTION(lstm_layer) {
    LayerCall call;
    memcpy(&call, words, sizeof call);
    run_layer(thread, call);
}

EXPORT int mh_recurrent_lanes() { return W; }
EXPORT Index mh_recurrent_scratch(const Call *call) { return Stack(*call).scratch_floats; }
EXPORT void mh_recurrent_pack(const Call *call) { for_layers(Stack(*call), pack); }
EXPORT void mh_recurrent_unpack(const Call *call) { for_layers(Stack(*call), unpack); }
EXPORT void mh_recurrent_backward(const Call *call) { run(Stack(*call), BACKWARD); }
EXPORT void mh_recurrent_forward(const Call *call) {
    const Stack s(*call);
    if (s.keeps) copy(s.layers * s.batch * s.P, s.state, s.tape);
    run(s, FORWARD);
}

}  // namespace recurrent
