// Scaled dot-product attention, a block of queries at a time; the backward pass computes the weights again. Scores are
// kept as [key][query], so that each lane of a vector is one query and a softmax needs no sums across lanes.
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

// Some queries of one head, and the keys that they see.
struct Block {
    const Attention &a;
    Int b, h, first, queries;
    Int key_head = h / (a.heads / a.key_heads);
    Int keys = a.is_causal ? std::min(a.keys, first + queries) : a.keys;
    Int width = pad_to_vector(queries);

    // The keys that the W queries from `j` on see.
    Int count_keys(Int j) const { return a.is_causal ? std::min(keys, first + j + W) : keys; }
    int count_lanes(Int j) const { return std::min<Int>(W, queries - j); }

    // out[key][query] = scale · rows[key] · columns[query], plus what is there if `adds`.
    void multiply_pairs(const Heads &rows, const Heads &columns, float scale, bool adds, float *out,
                        float *packed) const {
        for (Int j = 0; j < queries; j += W)
            transpose_strip(count_lanes(j), a.features, columns.at(b, h, first + j), columns.row, packed + j, width);
        multiply_heads({keys, width, a.features, rows.matrix(b, key_head), {packed, width, 1}, out, width,
                  adds ? out : nullptr, width, scale});
    }

    void compute_scores(float *scores, float *packed) const {
        if (a.mask.data)
            for (Int j = 0; j < queries; j += W)
                transpose_strip(count_lanes(j), keys, a.mask.at(b, h, first + j), a.mask.row, scores + j, width);
        multiply_pairs(a.k, a.q, a.scale, a.mask.data, scores, packed);
        if (!a.is_causal) return;
        for (Int j = 0; j < queries; j += W)
            for (Int key = first + j + 1, end = count_keys(j); key < end; key++) {
                float *p = scores + key * width + j;
                store(p, first_lanes(key - first - j) ? all(-INFINITY) : load(p));
            }
    }

    void clear_unseen(float *scores, Int j) const {
        for (Int key = count_keys(j); key < keys; key++) store(scores + key * width + j, v{});
    }
};

// Combine f(key) over so many keys, in four chains.
template <class Combine, class F> INLINE v reduce_keys(Int keys, Combine combine, F f) {
    v parts[4];
    UNROLL for (v &part : parts) part = all(Combine::NEUTRAL);
    Int key = 0;
    NO_UNROLL for (; key + 4 <= keys; key += 4)
        UNROLL for (int i = 0; i < 4; i++) parts[i] = combine(parts[i], f(key + i));
    NO_UNROLL for (; key < keys; key++) parts[0] = combine(parts[0], f(key));
    return combine(combine(parts[0], parts[1]), combine(parts[2], parts[3]));
}

KERNEL void attend(const Block &block, float *scores, float *packed) {
    const Attention &a = block.a;
    const Int width = block.width;
    block.compute_scores(scores, packed);
    for (Int j = 0; j < block.queries; j += W) {
        float *column = scores + j;
        const Int keys = block.count_keys(j);
        const v shift = choose_shift(reduce_keys(keys, Maximum{},
                                                 LAMBDA(Int key) { return load(column + key * width); }), true);
        const v sum = reduce_keys(keys, Sum{}, LAMBDA(Int key) {
            const v e = math::exp_bounded(load(column + key * width) - shift);
            store(column + key * width, e);
            return e;
        });
        const v factor = invert_sum(sum);
        for (Int key = 0; key < keys; key++) store(column + key * width, load(column + key * width) * factor);
        block.clear_unseen(scores, j);
        const PerRow log_sum = shift + math::log(sum == v{} ? all(1) : sum);
        for (int i = 0; i < block.count_lanes(j); i++)
            *a.log_sum.at(block.b, block.h, block.first + j + i) = log_sum[i];
    }
    multiply_heads({block.queries, a.features, block.keys, {scores, 1, width}, a.value.matrix(block.b, block.key_head),
              a.y.at(block.b, block.h, block.first), a.y.row});
}

// Write the gradient of the queries; write those of the keys and values, or add to them if `adds`.
KERNEL void attend_backward(const Block &block, bool adds, float *weights, float *slopes, float *packed) {
    const Attention &a = block.a;
    const Int width = block.width, b = block.b, h = block.h, first = block.first;
    block.compute_scores(weights, packed);
    block.multiply_pairs(a.value, a.dy, 1, false, slopes, packed);
    const Row<0> row{a.features};
    for (Int j = 0; j < block.queries; j += W) {
        const float *dy = a.dy.at(b, h, first + j), *y = a.y.at(b, h, first + j);
        const v mean_slope = row.reduce_rows(block.count_lanes(j), Sum{}, LAMBDA(int r, Int i, auto at) {
            return at.read(dy + r * a.dy.row + i) * at.read(y + r * a.y.row + i);
        });
        float log_sums[W] = {};
        for (int i = 0; i < block.count_lanes(j); i++) log_sums[i] = *a.log_sum.at(b, h, first + j + i);
        const v shift = load(log_sums);
        for (Int i = j, end = block.count_keys(j) * width; i < end; i += width) {
            const v weight = math::exp_bounded(load(weights + i) - shift);
            store(weights + i, weight);
            store(slopes + i, weight * (load(slopes + i) - mean_slope));
        }
        block.clear_unseen(weights, j);
        block.clear_unseen(slopes, j);
    }
    const float scale = a.scale;
    const Int gradient_head = h / (a.heads / a.gradient_heads);
    float *dk = a.dk.at(b, gradient_head), *dvalue = a.dvalue.at(b, gradient_head);
    multiply_heads({block.queries, a.features, block.keys, {slopes, 1, width}, a.k.matrix(b, block.key_head),
              a.dq.at(b, h, first), a.dq.row, nullptr, 0, scale});
    multiply_heads({block.keys, a.features, block.queries, {slopes, width, 1}, a.q.matrix(b, h, first), dk, a.dk.row,
              adds ? dk : nullptr, a.dk.row, scale});
    multiply_heads({block.keys, a.features, block.queries, {weights, width, 1}, a.dy.matrix(b, h, first), dvalue,
              a.dvalue.row, adds ? dvalue : nullptr, a.dvalue.row});
    for (Int key = block.keys; !adds && key < a.keys; key++) {
        std::fill_n(dk + key * a.dk.row, a.features, 0);
        std::fill_n(dvalue + key * a.dvalue.row, a.features, 0);
    }
}

// Smaller blocks skip more of the scores that a causal mask hides.
Int choose_block_size(const Attention &a) {
    if (has_matrix_unit() && a.features >= 48 && std::min(a.queries, a.keys) > (a.is_causal ? 256 : 96)) return 128;
    return a.is_causal && a.queries <= 256 ? 32 : 64;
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
    const Int size = choose_block_size(a), blocks = divide_up(a.queries, size);
    float *scores = thread_scratch((a.keys + a.features) * size), *packed = scores + a.keys * size;
    for_items(thread, a, a.batch * a.heads * blocks, [&](Int item) {
        const Int head = item / blocks, first = (blocks - 1 - item % blocks) * size;
        attend({a, head / a.heads, head % a.heads, first, std::min(size, a.queries - first)}, scores, packed);
    });
}

// The heads that share a gradient of keys and values belong to one thread.
RAW_INSTRUCTION(attention_backward) {
    Attention a;
    memcpy(&a, words, sizeof a);
    const Int size = choose_block_size(a), group = a.heads / a.gradient_heads;
    float *weights = thread_scratch((2 * a.keys + a.features) * size), *slopes = weights + a.keys * size,
        *packed = slopes + a.keys * size;
    const Int last_block = (a.queries - 1) / size * size;  // it sees the most keys, so it comes first
    for_items(thread, a, a.batch * a.gradient_heads, [&](Int item) {
        for (Int head = item * group; head < (item + 1) * group; head++)
            for (Int first = last_block; first >= 0; first -= size) {
                const Block block{a, head / a.heads, head % a.heads, first, std::min(size, a.queries - first)};
                attend_backward(block, first < last_block || head % group, weights, slopes, packed);
            }
    });
}
