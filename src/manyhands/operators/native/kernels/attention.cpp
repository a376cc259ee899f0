// Scaled dot-product attention, for a block of queries and a tile of keys at a time, whose scores stay in the cache.
// The backward pass computes the weights again. Scores are kept as [key][query], so that each lane of a vector is one
// query and a softmax needs no sums across lanes.
#include "kernels/rows.h"
#include "matmul/matrix_unit.h"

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

// The instruction's words. The mask is [batch][head][query][key] or null; `log_sum` has no features.
struct Attention {
    Int batch, heads, key_heads, queries, keys, features, is_causal;
    Int gradient_heads;  // of `dk` and `dvalue`: `key_heads`, or `heads` if the caller adds up those that share keys
    double scale;
    Heads q, k, value, mask, y, log_sum;
    Heads dy, dq, dk, dvalue;  // only for the backward pass
};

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
        // Smaller blocks skip more of the scores that a causal mask hides.
        const bool is_short_causal = a.is_causal && a.queries <= 256;
        queries = is_short_causal ? 32 : a.is_causal || a.keys <= 512 ? 64 : 128;
        is_narrow = a.features <= W / 2 && a.queries >= 8 * W && !is_short_causal;
        if (is_narrow) queries = choose_block(a.queries, a.is_causal ? 128 : MAX_BLOCK_QUERIES, W), keys = 48;
        else if (a.keys > 256 && !may_use_unit) keys = choose_block(a.keys, 96, 24);
        while (queries > 64 && a.batch * a.heads * divide_up(a.queries, queries) < threads)
            queries = pad_to_vector(divide_up(queries, 2));
    }
};

// Some queries of one head, and the present tile of the keys that they see.
struct Block {
    const Attention &a;
    const Tiling tiling;
    const Int b, h, first;
    const Int queries = std::min(tiling.queries, a.queries - first), width = pad_to_vector(queries);
    const Int key_head = h / (a.heads / a.key_heads);
    const Int seen_keys = a.is_causal ? std::min(a.keys, first + queries) : a.keys;
    Int first_key = 0, keys = 0;

    // Two matrices [key][query], and three [feature][query].
    float *const scores = thread_scratch((2 * tiling.keys + 3 * a.features) * width);
    float *const slopes = scores + tiling.keys * width, *const packed_q = slopes + tiling.keys * width;
    float *const packed_dy = packed_q + a.features * width, *const narrow_sums = packed_dy + a.features * width;

    // Move on to the next tile; return whether there is one.
    bool advance() {
        first_key += keys;
        keys = std::min(tiling.keys, seen_keys - first_key);
        return keys > 0;
    }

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
            transpose_strip(count_lanes(j), keys, a.mask.at(b, h, first + j) + first_key, a.mask.row, scores + j,
                            width);
        multiply_pairs(a.k, packed_q, a.scale, a.mask.data, scores);
        for (Int j = 0; a.is_causal && j < queries; j += W) {
            const Int diagonal = first + j - first_key;
            for (Int key = std::max<Int>(diagonal + 1, 0), end = count_keys(j); key < end; key++) {
                float *p = scores + key * width + j;
                store(p, first_lanes(key - diagonal) ? all(-INFINITY) : load(p));
            }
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
        multiply_heads(first_key ? accumulate(p) : p);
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
    const bool scales_weights = block.seen_keys <= std::min(block.tiling.keys, 2 * a.features);
    block.pack(a.q, block.packed_q);
    while (block.advance()) {
        block.compute_scores();
        for (Int j = 0; j < block.queries; j += W) {
            float *column = block.scores + j;
            const Int keys = block.count_keys(j);
            const v earlier = block.first_key ? load(maxima + j) : all(-INFINITY);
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
            if (block.first_key) {
                const v factors = math::exp_bounded(earlier - shift);
                total += load(totals + j) * factors;
                block.scale_sums(j, factors, a.y);
            } else if (scales_weights) {
                const v factors = invert_sum(total);
                for (Int key = 0; key < keys; key++) store(column + key * width, get_score(key) * factors);
            }
            store(maxima + j, maximum);
            store(totals + j, total);
        }
        block.sum_over_keys(block.scores, a.value, 1, a.y);
    }
    for (Int j = 0; j < block.queries; j += W) {
        const v total = load(totals + j);
        if (!scales_weights) block.scale_sums(j, invert_sum(total), a.y);
        const PerRow log_sum = choose_shift(load(maxima + j), true) + math::log(total == v{} ? all(1) : total);
        for (int i = 0; i < block.count_lanes(j); i++)
            *a.log_sum.at(block.b, block.h, block.first + j + i) = log_sum[i];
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
    for (Int j = 0; j < width; j++) log_sums[j] = j < block.queries ? *a.log_sum.at(b, h, first + j) : 0;
    for (Int j = 0; j < block.queries; j += W) {
        const float *dy = a.dy.at(b, h, first + j), *y = a.y.at(b, h, first + j);
        const auto terms = LAMBDA(int r, Int i, auto at) {
            return at.read(dy + r * a.dy.row + i) * at.read(y + r * a.y.row + i);
        };
        store(mean_slopes + j, Row<0>{a.features}.reduce_rows(block.count_lanes(j), Sum{}, terms));
    }
    while (block.advance()) {
        block.compute_scores();
        block.multiply_pairs(a.value, block.packed_dy, 1, false, slopes);
        for (Int j = 0; j < block.queries; j += W) {
            const v shift = load(log_sums + j), mean_slope = load(mean_slopes + j);
            for (Int i = j, end = block.count_keys(j) * width; i < end; i += width) {
                const v weight = math::exp_bounded(load(weights + i) - shift);
                store(weights + i, weight);
                store(slopes + i, weight * (load(slopes + i) - mean_slope));
            }
            block.clear_unseen(weights, j);
            block.clear_unseen(slopes, j);
        }
        block.sum_over_queries(weights, a.dy, block.packed_dy, 1, adds, a.dvalue);
        block.sum_over_queries(slopes, a.q, block.packed_q, a.scale, adds, a.dk);
        block.sum_over_keys(slopes, a.k, a.scale, a.dq);
    }
    block.finish_sums(a.dq);
    for (Int key = block.seen_keys; !adds && key < a.keys; key++) {
        std::fill_n(block.find_gradient(a.dk, key), a.features, 0);
        std::fill_n(block.find_gradient(a.dvalue, key), a.features, 0);
    }
}

// Threads keep to their own share of short sequences, whose operands their caches hold.
template <class F> INLINE void for_items(Thread thread, const Attention &a, Int items, F f) {
    if (a.queries * a.keys >= 128 * 128) return thread.for_chunks(items, f);
    for (Int item = thread.first(items); item < thread.last(items); item++) f(item);
}

}  // namespace

RAW_INSTRUCTION(attention) {
    Attention a;
    memcpy(&a, words, sizeof a);
    const Tiling tiling(a, thread.count);
    const Int size = tiling.queries, blocks = divide_up(a.queries, size);
    for_items(thread, a, a.batch * a.heads * blocks, [&](Int item) {
        const Int head = item / blocks, first = (blocks - 1 - item % blocks) * size;
        attend({a, tiling, head / a.heads, head % a.heads, first});
    });
}

// The heads that share a gradient of keys and values belong to one thread.
RAW_INSTRUCTION(attention_backward) {
    Attention a;
    memcpy(&a, words, sizeof a);
    const Tiling tiling(a);
    const Int size = tiling.queries, group = a.heads / a.gradient_heads;
    const Int last_block = (a.queries - 1) / size * size;  // it sees the most keys, so it comes first
    for_items(thread, a, a.batch * a.gradient_heads, [&](Int item) {
        for (Int head = item * group; head < (item + 1) * group; head++)
            for (Int first = last_block; first >= 0; first -= size)
                attend_backward({a, tiling, head / a.heads, head % a.heads, first}, first < last_block || head % group);
    });
}
