// Scaled dot-product attention, for a block of queries and a tile of keys at a time, whose scores stay in the cache.
// The backward pass computes the weights again. Scores are kept as [key][query], so that each lane of a vector is one
// query and a softmax needs no sums across lanes.
#include <cfloat>

#include "kernels/rows.h"
#include "matmul/matrix_unit.h"
#include "matmul/zero_rows.h"

namespace {

INLINE void multiply_heads(const MatrixProduct &p) {
    if (!try_matrix_unit(p)) multiply(p);
}

// A tensor [batch][head][position][feature]; the features are contiguous.
struct Heads {
    float *data;
    Int batch, head, row;

    float *at(Int b, Int h, Int i = 0) const { return data + b * batch + h * head + i * row; }
    StridedMatrix matrix(Int b, Int h, Int i = 0) const { return {at(b, h, i), row, 1}; }
};

// The instruction's words; `AttentionCall` says what they mean. `log_sum`, `inverse_sum` and `live` have no features.
struct Attention {
    Int batch, heads, key_heads, queries, keys, features, is_causal, is_safe, fills, skips_zeros;
    Int gradient_heads;  // of `dk` and `dvalue`: `key_heads`, or `heads` if the caller adds up those that share keys
    double scale, dq_scale, dk_scale, kept_scale;
    const float *factor;
    const uint8_t *kept;
    Heads q, k, value, mask, y, log_sum, inverse_sum, live;
    Heads spans;  // of `visible_spans`, or null
    Heads dy, dq, dk, dvalue, dmask;  // only for the backward pass
};

INLINE Attention read_words(const Word *words) {
    Attention a;
    memcpy(&a, words, sizeof a);
    if (a.factor) a.scale *= *a.factor, a.dq_scale *= *a.factor, a.dk_scale *= *a.factor;
    return a;
}

struct Range {
    Int first, last;

    template <class F> Range trim(F is_needless) const {
        Range r = *this;
        while (r.first < r.last && is_needless(r.last - 1)) r.last--;
        while (r.first < r.last && is_needless(r.first)) r.first++;
        return r;
    }
};

// Write zeros to those of a head's rows that lie outside a range.
KERNEL void clear_around(Range range, Int rows, Int length, const Heads &x, Int b, Int h) {
    for (const Range part : {Range{0, range.first}, Range{range.last, rows}})
        for (Int i = part.first; x.data && i < part.last; i++) std::fill_n(x.at(b, h, i), length, 0);
}

constexpr Int MAX_BLOCK_QUERIES = 256;

// How the pairs of one head are divided. The sizes for vectors were measured on Skylake-SP.
struct Tiling {
    Int queries, keys;
    // Whether the features would leave half of a vector idle. The products' vectors then lie along the queries.
    bool is_narrow = false;

    // If blocks are to be divided among so many threads, each should get one.
    Tiling(const Attention &a, int threads = 1) : keys(a.keys) {
        const bool may_use_unit = has_matrix_unit() && a.features >= 48;
        if (may_use_unit && std::min(a.queries, a.keys) > (a.is_causal ? 256 : 96)) {
            queries = 128;
            return;
        }
        // Smaller blocks skip more of the scores that a mask hides.
        const bool is_short_causal = a.is_causal && a.queries <= 256;
        queries = is_short_causal || (a.spans.row && a.queries <= 256) ? 32 : a.is_causal || a.keys <= 512 ? 64 : 128;
        is_narrow = a.features <= W / 2 && a.queries >= 8 * W && !is_short_causal;
        if (is_narrow) queries = choose_block(a.queries, a.is_causal ? 128 : MAX_BLOCK_QUERIES, W), keys = 48;
        else if (a.keys > 256 && !may_use_unit) keys = choose_block(a.keys, 96, 24);
        if (a.inverse_sum.data && a.dy.data && keys < a.keys) keys = a.keys, queries = std::min<Int>(queries, 64);
        while (queries > 64 && a.batch * a.heads * divide_up(a.queries, queries) < threads)
            queries = pad_to_vector(divide_up(queries, 2));
    }
};

// Some queries of one head, and the present tile of the keys that they see.
struct Block {
    const Attention &a;
    const Tiling tiling;
    const Int b, h, first, end;  // `end` is that of the head's queries that are computed
    const Int queries = std::min(tiling.queries, end - first), width = pad_to_vector(queries);
    const Int key_head = h / (a.heads / a.key_heads);
    const Range seen = find_seen_keys();
    Int first_key = seen.first, keys = 0;

    // Matrices [key][query] and [feature][query]. Dropout's masks have four keys in each word.
    const Int area = tiling.keys * width, words = a.kept ? pad_to_vector(divide_up(tiling.keys, 4)) : 0;
    float *const scores = thread_scratch((2 + a.fills) * area + 3 * a.features * width + words * (width + W));
    float *const slopes = scores + area, *const fillers = slopes + area, *const packed_q = fillers + a.fills * area;
    float *const packed_dy = packed_q + a.features * width, *const narrow_sums = packed_dy + a.features * width;
    float *const kept = narrow_sums + a.features * width;

    // The range has at least one key.
    Range find_seen_keys() const {
        if (!a.spans.data) return {0, a.is_causal ? std::min(a.keys, first + queries) : a.keys};
        Range r{a.keys - 1, 0};
        for (Int i = 0; i < queries; i++) {
            const Range own = *(const Range *)a.spans.at(b, h, first + i);
            if (own.first < own.last) r = {std::min(r.first, own.first), std::max(r.last, own.last)};
        }
        return {r.first, std::max(r.last, r.first + 1)};
    }

    // Move on to the next tile; return whether there is one.
    bool advance() {
        first_key += keys;
        keys = std::min(tiling.keys, seen.last - first_key);
        return keys > 0;
    }
    bool has_sums() const { return first_key > seen.first; }

    // The keys of the tile that the W queries from `j` on see.
    Int count_keys(Int j) const { return a.is_causal ? std::clamp<Int>(first + j + W - first_key, 0, keys) : keys; }
    int count_lanes(Int j) const { return std::min<Int>(W, queries - j); }

    void pack(const Heads &x, float *packed) const {
        for (Int j = 0; j < queries; j += W)
            transpose_strip(count_lanes(j), a.features, x.at(b, h, first + j), x.row, packed + j, width);
    }

    // out[key][query] = scale · rows[key] · packed[query], plus what is there if `adds`.
    void multiply_pairs(const Heads &rows, const float *packed, float scale, bool adds, float *out) const {
        multiply_heads({keys,
                        width,
                        a.features,
                        rows.matrix(b, key_head, first_key),
                        {packed, width, 1},
                        out,
                        width,
                        adds ? out : nullptr,
                        width,
                        scale});
    }

    void compute_scores() const {
        for (Int j = 0; a.mask.data && j < queries; j += W)
            transpose_strip(count_lanes(j), keys, a.mask.at(b, h, first + j) + first_key, a.mask.row,
                            (a.fills ? fillers : scores) + j, width);
        multiply_pairs(a.k, packed_q, a.scale, a.mask.data && !a.fills, scores);
        for (Int i = 0, n = a.fills * keys * width; i < n; i += W)
            store(scores + i, load(fillers + i) != 0 ? load(fillers + i) : load(scores + i));
        for (Int j = 0; a.is_causal && j < queries; j += W) {
            const Int diagonal = first + j - first_key;
            for (Int key = std::max<Int>(diagonal + 1, 0), end = count_keys(j); key < end; key++) {
                float *p = scores + key * width + j;
                store(p, first_lanes(key - diagonal) ? all(-INFINITY) : load(p));
            }
        }
    }

    void pack_dropout() const {
        float *rows = kept + words * width;
        const uint8_t *from = a.kept + ((b * a.heads + h) * a.queries + first) * a.keys + first_key;
        for (Int j = 0; j < queries; j += W) {
            for (int i = 0; i < count_lanes(j); i++) memcpy(rows + i * words, from + (j + i) * a.keys, keys);
            transpose_strip(count_lanes(j), pad_to_vector(divide_up(keys, 4)), rows, words, kept + j, width);
        }
    }

    // Multiply by dropout's mask, without its scale.
    void drop(float *x) const {
        for (Int key = 0, n = width; key < keys; key++, x += n) {
            const float *bytes = kept + key / 4 * n;
            const vi bit = alli(1 << key % 4 * 8);
            for (Int j = 0; j < n; j += W)
                store(x + j, load(x + j) * (((vi)load(bytes + j) & bit) == bit ? all(1) : v{}));
        }
    }

    void clear_unseen(float *pairs, Int j) const {
        for (Int key = count_keys(j); key < keys; key++) store(pairs + key * width + j, v{});
    }

    // Add scale · Σ pairs[key][query] · x[key] to the sum of each query. `finish_sums` leaves those in `out`.
    void sum_over_keys(const float *pairs, const Heads &x, float scale, const Heads &out) const {
        const StridedMatrix rows = x.matrix(b, key_head, first_key), factors{pairs, width, 1};
        MatrixProduct p{queries, a.features, keys, factors.transposed(), rows, out.at(b, h, first), out.row};
        if (tiling.is_narrow) p = {a.features, width, keys, rows.transposed(), factors, narrow_sums, width};
        p.scale = scale;
        multiply_heads(has_sums() ? accumulate(p) : p);
    }

    // Multiply the sums of the W queries from `j` on.
    void scale_sums(Int j, v factors, const Heads &out) const {
        if (tiling.is_narrow) {
            for (Int i = j; i < a.features * width; i += width) store(narrow_sums + i, load(narrow_sums + i) * factors);
            return;
        }
        const PerRow each = factors;
        for (int i = 0; i < count_lanes(j); i++) {
            if (each[i] == 1) continue;
            float *row = out.at(b, h, first + j + i);
            for_vectors(
                a.features, LAMBDA(Int k, int lanes) { store(row + k, load(row + k, lanes) * each[i], lanes); });
        }
    }

    void finish_sums(const Heads &out) const {
        if (tiling.is_narrow) transpose(a.features, queries, narrow_sums, width, out.at(b, h, first), out.row);
    }

    float *find_gradient(const Heads &out, Int key) const { return out.at(b, h / (a.heads / a.gradient_heads), key); }

    // out[key] = scale · Σ pairs[key][query] · x[query], plus what is there if `adds`.
    void sum_over_queries(const float *pairs, const Heads &x, const float *packed, float scale, bool adds,
                          const Heads &out) const {
        const StridedMatrix rows = tiling.is_narrow ? StridedMatrix{packed, 1, width} : x.matrix(b, h, first);
        MatrixProduct p{keys, a.features, queries, {pairs, width, 1}, rows, find_gradient(out, first_key), out.row};
        p.scale = scale;
        multiply_heads(adds ? accumulate(p) : p);
    }
};

// Combine f(key) over so many keys, in four chains.
template <class Combine, class F> INLINE v reduce_keys(Int keys, Combine combine, F f) {
    v parts[4];
    UNROLL for (v &part : parts)
        part = all(Combine::NEUTRAL);
    Int key = 0;
    NO_UNROLL for (; key + 4 <= keys; key += 4) UNROLL
        for (int i = 0; i < 4; i++) parts[i] = combine(parts[i], f(key + i));
    NO_UNROLL for (; key < keys; key++)
        parts[0] = combine(parts[0], f(key));
    return combine(combine(parts[0], parts[1]), combine(parts[2], parts[3]));
}

// The exponentials are relative to the largest score so far, so the earlier sums shrink when a tile has a larger one.
KERNEL void attend(Block block) {
    const Attention &a = block.a;
    const Int width = block.width;
    float maxima[MAX_BLOCK_QUERIES], totals[MAX_BLOCK_QUERIES];
    // The weights are normalized instead of the sums if there is one tile, and they are few.
    const bool scales_weights = block.seen.last - block.seen.first <= std::min(block.tiling.keys, 2 * a.features);
    const auto invert = LAMBDA(v total) { return a.is_safe ? invert_sum(total) : 1 / total; };
    block.pack(a.q, block.packed_q);
    while (block.advance()) {
        block.compute_scores();
        for (Int j = 0; j < block.queries; j += W) {
            float *column = block.scores + j;
            const Int keys = block.count_keys(j);
            const v earlier = block.has_sums() ? load(maxima + j) : all(-INFINITY);
            const auto get_score = LAMBDA(Int key) { return load(column + key * width); };
            const v maximum = larger(reduce_keys(keys, Maximum{}, get_score), earlier);
            const v shift = choose_shift(maximum, true);
            const auto exponentiate = LAMBDA(Int key) {
                const v e = math::exp_bounded(get_score(key) - shift);
                store(column + key * width, e);
                return e;
            };
            v total = reduce_keys(keys, Sum{}, exponentiate);
            block.clear_unseen(block.scores, j);
            if (block.has_sums()) {
                const v factors = math::exp_bounded(earlier - shift);
                total += load(totals + j) * factors;
                block.scale_sums(j, factors, a.y);
            } else if (scales_weights) {
                const v factors = invert(total);
                for (Int key = 0; key < keys; key++) store(column + key * width, get_score(key) * factors);
            }
            store(maxima + j, maximum);
            store(totals + j, total);
        }
        if (a.kept) block.pack_dropout(), block.drop(block.scores);
        block.sum_over_keys(block.scores, a.value, a.kept_scale, a.y);
    }
    for (Int j = 0; j < block.queries; j += W) {
        const v total = load(totals + j);
        if (!scales_weights) block.scale_sums(j, invert(total), a.y);
        const v shift = choose_shift(load(maxima + j), true);
        const PerRow log_sum = a.inverse_sum.data ? shift : shift + math::log(total == v{} ? all(1) : total),
                     inverse = invert(total);
        for (int i = 0; i < block.count_lanes(j); i++) {
            *a.log_sum.at(block.b, block.h, block.first + j + i) = log_sum[i];
            if (a.inverse_sum.data) *a.inverse_sum.at(block.b, block.h, block.first + j + i) = inverse[i];
        }
    }
    block.finish_sums(a.y);
}

// Write the gradient of the queries; write those of the keys and values, or add to them if `adds`.
KERNEL void attend_backward(Block block, bool adds) {
    const Attention &a = block.a;
    const Int width = block.width, b = block.b, h = block.h, first = block.first;
    float *weights = block.scores, *slopes = block.slopes, log_sums[MAX_BLOCK_QUERIES], mean_slopes[MAX_BLOCK_QUERIES];
    block.pack(a.q, block.packed_q);
    block.pack(a.dy, block.packed_dy);
    float inverses[MAX_BLOCK_QUERIES];
    for (Int j = 0; j < width; j++) {
        log_sums[j] = j < block.queries ? *a.log_sum.at(b, h, first + j) : 0;
        inverses[j] = j < block.queries && a.inverse_sum.data ? *a.inverse_sum.at(b, h, first + j) : 1;
    }
    // Like torch's softmax, this gives a weight of one no gradient at all. It needs all keys in one tile.
    const bool averages_slopes = a.inverse_sum.data;
    for (Int j = 0; j < block.queries && !averages_slopes; j += W) {
        const float *dy = a.dy.at(b, h, first + j), *y = a.y.at(b, h, first + j);
        const auto terms = LAMBDA(int r, Int i, auto at) {
            return at.read(dy + r * a.dy.row + i) * at.read(y + r * a.y.row + i);
        };
        store(mean_slopes + j, Row<0>{a.features}.reduce_rows(block.count_lanes(j), Sum{}, terms));
    }
    while (block.advance()) {
        block.compute_scores();
        block.multiply_pairs(a.value, block.packed_dy, a.kept_scale, false, slopes);
        if (a.kept) block.pack_dropout(), block.drop(slopes);
        for (Int j = 0; j < block.queries; j += W) {
            const v shift = load(log_sums + j), inverse = load(inverses + j);
            const Int keys = block.count_keys(j);
            const auto restore_weight = LAMBDA(Int i) {
                const v weight = math::exp_bounded(load(weights + i) - shift) * inverse;
                store(weights + i, weight);
                return weight;
            };
            const auto weigh_slope = LAMBDA(Int key) {
                return restore_weight(key * width + j) * load(slopes + key * width + j);
            };
            const v mean_slope = averages_slopes ? reduce_keys(keys, Sum{}, weigh_slope) : load(mean_slopes + j);
            for (Int i = j; i < keys * width; i += width)
                store(slopes + i,
                      (averages_slopes ? load(weights + i) : restore_weight(i)) * (load(slopes + i) - mean_slope));
            block.clear_unseen(weights, j);
            block.clear_unseen(slopes, j);
        }
        if (a.kept) block.drop(weights);
        for (Int i = 0, n = a.fills * block.keys * width; i < n; i += W)
            store(slopes + i, load(block.fillers + i) != 0 ? v{} : load(slopes + i));
        if (a.dmask.data)
            transpose(block.keys, block.queries, slopes, width, a.dmask.at(b, h, first) + block.first_key, a.dmask.row);
        if (a.dvalue.data) block.sum_over_queries(weights, a.dy, block.packed_dy, a.kept_scale, adds, a.dvalue);
        if (a.dk.data) block.sum_over_queries(slopes, a.q, block.packed_q, a.dk_scale, adds, a.dk);
        if (a.dq.data) block.sum_over_keys(slopes, a.k, a.dq_scale, a.dq);
    }
    if (a.dq.data) block.finish_sums(a.dq);
}

// Threads keep to their own share of short and equal sequences, whose operands their caches hold.
template <class F> INLINE void for_items(Thread thread, const Attention &a, Int items, F f) {
    if (a.queries * a.keys >= (a.spans.batch || a.live.data ? 32 * 32 : 128 * 128)) return thread.for_chunks(items, f);
    for (Int item = thread.first(items); item < thread.last(items); item++) f(item);
}

// No score makes up for a mask that is so far below another of its row.
constexpr float HIDING_DISTANCE = 1e8;

// For each row of a mask, the range of keys outside which all weights are zero. NaN hides nothing.
void visible_spans(Thread thread, Int batch, Int heads, Int queries, Int keys, float *data, Int batch_stride,
                   Int head_stride, Int row_stride, Range *spans) {
    const Heads mask{data, batch_stride, head_stride, row_stride};
    const Int rows = batch * heads * queries;
    for (Int i = thread.first(rows), last = thread.last(rows); i < last; i++) {
        const float *row = mask.at(i / queries / heads, i / queries % heads, i % queries);
        const float top =
            max_lanes(Row<0>{keys}.reduce(Maximum{}, LAMBDA(Int j, auto at) { return at.read(row + j, -INFINITY); }));
        const float limit = std::max(-FLT_MAX, top - std::abs(top) - HIDING_DISTANCE);
        Range r{0, keys};
        while (r.last >= W && !math::any(~(load(row + r.last - W) < limit))) r.last -= W;
        while (r.first + W <= r.last && !math::any(~(load(row + r.first) < limit))) r.first += W;
        spans[i] = r.trim(LAMBDA(Int j) { return row[j] < limit; });
    }
}

// Flag the keys [batch][key] that any of the `live` queries [batch][query] sees. Either input may be null.
void seen_keys(Thread thread, Int batch, Int heads, Int queries, Int keys, bool is_causal, const float *live,
               float *data, Int batch_stride, Int head_stride, Int row_stride, float *seen) {
    const Heads spans{data, batch_stride, head_stride, row_stride};
    for (Int b = thread.first(batch); b < thread.last(batch); b++) {
        std::fill_n(seen + b * keys, keys, 0);
        for (Int i = 0; i < queries; i++)
            for (Int h = 0; h < (head_stride ? heads : 1) && (!live || live[b * queries + i] != 0); h++) {
                const Range r =
                    data ? *(const Range *)spans.at(b, h, i) : Range{0, is_causal ? std::min(keys, i + 1) : keys};
                std::fill(seen + b * keys + r.first, seen + b * keys + r.last, 1);
            }
    }
}

}  // namespace

INSTRUCTION(visible_spans)
INSTRUCTION(seen_keys)

RAW_INSTRUCTION(attention) {
    const Attention a = read_words(words);
    const Tiling tiling(a, thread.count);
    const Int size = tiling.queries, blocks = divide_up(a.queries, size);
    for_items(thread, a, a.batch * a.heads * blocks, [&](Int item) {
        const Int b = item / blocks / a.heads, h = item / blocks % a.heads;
        const Range live = Range{0, a.queries}.trim([&](Int i) { return a.live.data && *a.live.at(b, h, i) == 0; });
        if (a.live.data && item % blocks == 0) {
            clear_around(live, a.queries, a.features, a.y, b, h);
            for (const Heads &x : {a.log_sum, a.inverse_sum}) clear_around(live, a.queries, 1, x, b, h);
        }
        const Int first = live.first + (blocks - 1 - item % blocks) * size;
        if (first < live.last) attend({a, tiling, b, h, first, live.last});
    });
}

// The heads that share a gradient of keys and values belong to one thread.
RAW_INSTRUCTION(attention_backward) {
    const Attention a = read_words(words);
    const Tiling tiling(a);
    const Int size = tiling.queries, group = a.heads / a.gradient_heads;
    for_items(thread, a, a.batch * a.gradient_heads, [&](Int item) {
        const Int b = item / a.gradient_heads, shared = item % a.gradient_heads;
        bool adds = false;
        const auto begin_sums = [&](Range keys) {
            for (const Heads &x : {a.dk, a.dvalue}) clear_around(keys, a.keys, a.features, x, b, shared);
        };
        for (Int h = shared * group; h < (shared + 1) * group; h++) {
            // This leaves out all queries that the forward pass has, since their gradients are zero.
            const Range live = Range{0, a.queries}.trim([&](Int i) {
                return a.skips_zeros && zero_rows::is_zero_in<Format::FLOAT32>(a.dy.at(b, h, i), a.features) &&
                       zero_rows::is_finite_in<Format::FLOAT32>(a.y.at(b, h, i), a.features);
            });
            clear_around(live, a.queries, a.features, a.dq, b, h);
            clear_around(a.spans.data ? Range{} : live, a.queries, a.keys, a.dmask, b, h);
            // The last block sees the most keys, so it comes first.
            for (Int i = divide_up(live.last - live.first, size); i--; adds = true) {
                const Block block{a, tiling, b, h, live.first + i * size, live.last};
                if (!adds) begin_sums(block.seen);
                attend_backward(block, adds);
            }
        }
        if (!adds) begin_sums({});
    });
}
