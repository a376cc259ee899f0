// A linear layer's forward in 8-bit fixed point; fixed_point.py has the formulas and the bound on the error.
//
// The weights' layout is [stream][output / PANEL][input / STEP][PANEL][GROUP], so each lane sums for an output of
// its own. Groups of inputs go to the streams round-robin. Scales are doubles: no float32 makes them, or their
// products, overflow.
#include <algorithm>

#include "runtime/team.h"

namespace {

constexpr int LEVELS = 127;
constexpr int64_t ROWS = 4, PANEL = 2 * W;  // a tile of sums
constexpr int64_t GROUP = 4;  // bytes in a lane
constexpr int64_t BLOCK_B = 128 * 1024;  // samples that stay in the L2 cache while the weights pass
constexpr int64_t STACK_B = 16 * 1024;  // as in fixed_point.py
// A Zen 3 reads four streams from its L3 cache up to 1.7 times as fast as one, with or without prefetches.
constexpr int64_t STREAMS = 4, STEP = STREAMS * GROUP;
// The maximum of rows that are watched for changes, and the minimum of floats in each. A row costs a TLB miss:
// watching all of 2048 made a call for one sample 1.6 times as long.
constexpr int64_t MAX_WATCHED_ROWS = 128, MIN_WATCHED_FLOATS = 16;

INLINE int64_t round_up(int64_t n, int64_t unit) { return (n + unit - 1) / unit * unit; }

// In each lane, the sum of the four products of the bytes of x (0 … 127) and w (−127 … 127).
INLINE vi dot4(vi x, vi w) {
#if defined(__AVX512BW__) && W == 16
    return (vi)_mm512_madd_epi16(_mm512_maddubs_epi16((__m512i)x, (__m512i)w), _mm512_set1_epi16(1));
#elif defined(__AVX2__) && W == 8
    return (vi)_mm256_madd_epi16(_mm256_maddubs_epi16((__m256i)x, (__m256i)w), _mm256_set1_epi16(1));
#else
    typedef VECTOR(int16_t, 2 * W) halves;
    const halves a = (halves)x, b = (halves)w;
    const vi pairs = (vi)((a & 255) * (((b & 255) ^ 128) - 128) + (a >> 8) * (b >> 8));
    return (((pairs & 65535) ^ 32768) - 32768) + (pairs >> 16);
#endif
}

// The smallest interval that holds 0 and n numbers.
struct Range {
    double low = 0, high = 0;
    bool finite;
    Range(const float *x, int64_t n) {
        v lows = {}, highs = {}, zeros = {};
        const auto include = [&](v a) { lows = a < lows ? a : lows, highs = a > highs ? a : highs, zeros += a - a; };
        int64_t k = 0;
        for (; k + W <= n; k += W) include(load(x + k));
        for (; k < n; k++) include(all(x[k]));
        for (int i = 0; i < W; i++) low = std::min<double>(low, lows[i]), high = std::max<double>(high, highs[i]);
        finite = sum(zeros) == 0;
    }
};

// q = min(round(x · factor) + zero, LEVELS), filled up to whole steps. With factor 0 it is 0 whatever x holds.
void to_levels(const float *__restrict x, int64_t n, double factor, int zero, int8_t *__restrict q) {
    const int64_t known = factor ? n : 0;
    for (int64_t k = 0; k < known; k++) q[k] = std::min((int)__builtin_nearbyint(x[k] * factor) + zero, LEVELS);
    std::fill(q + known, q + round_up(n, STEP), 0);
}

// The parts of the memory that holds a quantized weight.
struct QuantizedWeights {
    int64_t in, out, depth, columns, runs, run;
    int8_t *levels;
    double *scales;
    int32_t *sums;
    // A copy of `run` adjacent floats in each of `runs` rows: a staircase that covers every column.
    float *watched;

    QuantizedWeights(int64_t in, int64_t out)
        : in(in), out(out), depth(round_up(in, STEP)), columns(round_up(out, PANEL)),
          runs(std::min(out, MAX_WATCHED_ROWS)),
          run(std::min(in, round_up((in + runs - 1) / runs, MIN_WATCHED_FLOATS))) {}
    QuantizedWeights(int64_t in, int64_t out, int8_t *memory) : QuantizedWeights(in, out) {
        levels = memory, scales = (double *)(levels + columns * depth);
        sums = (int32_t *)(scales + columns), watched = (float *)(sums + columns);
    }
    int64_t bytes() const { return columns * (depth + sizeof *scales + sizeof *sums) + runs * run * sizeof *watched; }
    int64_t stream_B() const { return columns / STREAMS * depth; }
    // The group of output n that begins at input k.
    int8_t *at(uint64_t n, uint64_t k) const {
        const int64_t step = n / PANEL * (depth / STEP) + k / STEP;
        return levels + k / GROUP % STREAMS * stream_B() + (step * PANEL + n % PANEL) * GROUP;
    }

    // Calls visit(run in the weight, its copy) for the first row, the last one and those at even steps between.
    template <class Visit> void for_watched(const float *weight, Visit visit) const {
        for (int64_t i = 0, k = 0; i < runs; i++, k = k + run < in ? k + run : 0) {
            const int64_t row = out <= MAX_WATCHED_ROWS ? i : i * (out - 1) / (MAX_WATCHED_ROWS - 1);
            visit(weight + row * in + std::min(k, in - run), watched + i * run);
        }
    }
};

void quantize_row(const float *row, int64_t n, const QuantizedWeights w) {
    const Range range(row, w.in);
    const double top = std::max(range.high, -range.low), factor = range.finite && top ? LEVELS / top : 0;
    int8_t piece[1024];
    int32_t total = 0;
    for (int64_t first = 0; first < w.in; first += sizeof piece) {
        const int64_t count = std::min<int64_t>(sizeof piece, w.in - first);
        to_levels(row + first, count, factor, 0, piece);
        for (int64_t k = 0; k < count; k++) total += piece[k];
        for (int64_t k = 0; k < count; k += GROUP) memcpy(w.at(n, first + k), piece + k, GROUP);
    }
    w.scales[n] = range.finite ? top / LEVELS : NAN, w.sums[n] = total;
}

bool has_changed(const float *weight, const QuantizedWeights &w) {
    bool changed = false;
    w.for_watched(weight, [](const float *now, const float *) { __builtin_prefetch(now); });
    w.for_watched(
        weight, [&](const float *now, const float *copy) { changed |= memcmp(now, copy, w.run * sizeof(float)) != 0; });
    return changed;
}

struct Sample {
    double scale;
    int32_t zero;
};
static_assert(sizeof(Sample) == 16, "as in fixed_point.py");

Sample quantize_sample(const float *x, int64_t in, int8_t *levels) {
    const Range range(x, in);
    const double width = range.high - range.low, factor = range.finite && width ? LEVELS / width : 0;
    const int zero = factor ? (int)__builtin_nearbyint(-range.low * factor) : 0;
    to_levels(x, in, factor, zero, levels);
    return {range.finite ? width / LEVELS : NAN, zero};
}

// The integer sums of R samples for the panel that begins at output `first`.
template <int R> KERNEL void tile(const int8_t *x, const QuantizedWeights &w, int64_t first, int32_t (*totals)[PANEL]) {
    const int8_t *panel = w.at(first, 0);
    vi total[R][2] = {};
    NO_UNROLL for (int64_t k = 0; k < w.depth; k += STEP, panel += GROUP * PANEL) UNROLL
        for (int s = 0; s < STREAMS; s++) {
            const float *vectors = (const float *)(panel + s * w.stream_B());
            vi left = (vi)load(vectors), right = (vi)load(vectors + W);
            HOLD(left);
            HOLD(right);
            UNROLL for (int r = 0; r < R; r++) {
                int32_t group;
                memcpy(&group, x + r * w.depth + k + s * GROUP, GROUP);
                UNROLL for (int n = 0; n < 2; n++) {
                    vi next = total[r][n] + dot4(alli(group), n ? right : left);
                    HOLD(next);  // or the compiler reorders these sums, and spills
                    total[r][n] = next;
                }
            }
        }
    UNROLL for (int r = 0; r < R; r++) UNROLL
        for (int n = 0; n < 2; n++) store((float *)totals[r] + n * W, (v)total[r][n]);
}
constexpr decltype(&tile<1>) TILES[ROWS] = {tile<1>, tile<2>, tile<3>, tile<4>};

// Dequantizes one sample's outputs in the panel from `first`. All tiles share it, so they round identically.
KERNEL void to_floats(const int32_t *totals, Sample sample, const QuantizedWeights &w, int64_t first, const float *bias,
                      float *__restrict y) {
    for (int64_t n = first, end = std::min(w.out, first + PANEL); n < end; n++)
        y[n] = (totals[n - first] - sample.zero * w.sums[n]) * sample.scale * w.scales[n] + (bias ? bias[n] : 0);
}

}  // namespace

EXPORT int64_t mh_int8_bytes(int64_t in, int64_t out) { return QuantizedWeights(in, out).bytes(); }

// `memory` has mh_int8_bytes, all zero.
EXPORT void mh_int8_quantise(int64_t in, int64_t out, const float *weight, int8_t *memory, int threads) {
    const QuantizedWeights w(in, out, memory);
    // First, so that a change by another process during the rest is noticed later.
    w.for_watched(weight, [&](const float *now, float *copy) { memcpy(copy, now, w.run * sizeof(float)); });
    team(threads, [&](Share member) {
        for (int64_t n = member.first(out); n < member.last(out); n++) quantize_row(weight + n * in, n, w);
    });
}

struct QuantizedLayer {
    int64_t in, out;
    const float *weight, *bias;  // the bias may be null
    int8_t *memory;
};

// `workspace` has a Sample and `in` bytes, rounded up to whole steps, for each sample; null if that is at most STACK_B.
// Returns whether a watched number of the weight has changed since it was quantized; y is of the old weight then.
EXPORT int mh_int8_forward(const QuantizedLayer *layer, int64_t count, const float *x, float *y, void *workspace,
                           int threads) {
    Sample on_stack[STACK_B / sizeof(Sample)];
    const int64_t in = layer->in, out = layer->out;
    const float *bias = layer->bias;
    const QuantizedWeights w(in, out, layer->memory);
    Sample *samples = workspace ? (Sample *)workspace : on_stack;
    int8_t *levels = (int8_t *)(samples + count);
    const int64_t blocks = std::min((count * w.depth + BLOCK_B - 1) / BLOCK_B, (count + ROWS - 1) / ROWS);
    const int64_t block = round_up((count + blocks - 1) / blocks, ROWS), panels = w.columns / PANEL;
    const int64_t jobs = (count + block - 1) / block * panels;
    team(threads, [&](Thread member) {
        for (int64_t m = member.first(count); member.is_due() && m < member.last(count); m++)
            samples[m] = quantize_sample(x + m * in, in, levels + m * w.depth);
        if (member.ends_phase()) return;
        for (int64_t job = member.first(jobs); job < member.last(jobs); job++) {
            const int64_t n = job % panels * PANEL, first = job / panels * block, end = std::min(count, first + block);
            for (int64_t m = first; m < end; m += ROWS) {
                alignas(64) int32_t totals[ROWS][PANEL];
                const int64_t rows = std::min(ROWS, end - m);
                TILES[rows - 1](levels + m * w.depth, w, n, totals);
                for (int64_t r = 0; r < rows; r++) to_floats(totals[r], samples[m + r], w, n, bias, y + (m + r) * out);
            }
        }
    });
    return has_changed(layer->weight, w);
}
