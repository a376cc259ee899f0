// Sums and means of bags of an embedding's rows, and the gradient of its table.
#include "runtime/program.h"

namespace {

struct Integers {
    const void *data;
    Int count, is_int32;

    Int operator[](Int i) const { return is_int32 ? ((const int32_t *)data)[i] : ((const Int *)data)[i]; }
};

// The first words of both instructions. All arrays are dense; `factors` has one for each index, or is null.
struct Bags {
    Int bags, table_rows, width, is_mean, padding;
    Integers indices, offsets;
    const float *factors;

    Int find_end(Int bag) const { return bag + 1 < offsets.count ? offsets[bag + 1] : indices.count; }

    // Torch decides what offsets mean that do not run from the first index to the last.
    bool is_valid(Thread thread, Int bag) const {
        const Int first = offsets[bag], end = find_end(bag);
        return thread.check_index(first, bag ? end + 1 : 1) && thread.check_index(end, indices.count + 1) &&
               thread.check_index(indices.count - end, bag + 1 < bags ? indices.count + 1 : 1);
    }

    // Call f(row of the table, factor) for each member of a valid bag; return their number.
    template <class F> Int for_members(Thread thread, Int bag, F f) const {
        Int members = 0;
        for (Int i = offsets[bag], end = find_end(bag); i < end; i++) {
            const Int row = indices[i];
            if (thread.check_index(row, table_rows) && row != padding) members++, f(row, factors ? factors[i] : 1.f);
        }
        return members;
    }
};

INLINE void add_row(Int width, const float *from, float factor, float *to) {
    for_vectors(
        width,
        LAMBDA(Int j, int lanes) { store(to + j, load(to + j, lanes) + factor * load(from + j, lanes), lanes); });
}

struct Forward {
    Bags of;
    const float *table;
    float *sums;
    // What torch's backward operators read: the bag of each index, and the size of each bag. Either may be null.
    void *owners, *sizes;
};

struct Backward {
    Bags of;
    const float *slopes;
    float *gradient;
};

INLINE void put_integer(void *to, Int i, Int value, bool is_int32) {
    if (is_int32) ((int32_t *)to)[i] = value;
    else ((Int *)to)[i] = value;
}

}  // namespace

RAW_INSTRUCTION(embedding_bag) {
    Forward f;
    memcpy(&f, words, sizeof f);
    const Bags &b = f.of;
    for (Int bag = thread.first(b.bags); bag < thread.last(b.bags); bag++) {
        float *sum = f.sums + bag * b.width;
        std::fill_n(sum, b.width, 0);
        if (!b.is_valid(thread, bag)) continue;
        const Int members = b.for_members(
            thread, bag, LAMBDA(Int row, float factor) { add_row(b.width, f.table + row * b.width, factor, sum); });
        if (b.is_mean && members > 1)
            for (Int j = 0; j < b.width; j++) sum[j] /= members;
        if (f.sizes) put_integer(f.sizes, bag, members, b.offsets.is_int32);
        for (Int i = b.offsets[bag]; f.owners && i < b.find_end(bag); i++)
            put_integer(f.owners, i, bag, b.offsets.is_int32);
    }
}

// Each thread writes its share of the table's rows, in the order of the indices.
RAW_INSTRUCTION(embedding_bag_backward) {
    Backward f;
    memcpy(&f, words, sizeof f);
    const Bags &b = f.of;
    const Int first = thread.first(b.table_rows), last = thread.last(b.table_rows);
    std::fill(f.gradient + first * b.width, f.gradient + last * b.width, 0);
    for (Int bag = 0; bag < b.bags; bag++) {
        if (!b.is_valid(thread, bag)) continue;
        const float share = b.is_mean ? 1.f / b.for_members(thread, bag, [](Int, float) {}) : 1;
        b.for_members(
            thread, bag, LAMBDA(Int row, float factor) {
                if (row >= first && row < last)
                    add_row(b.width, f.slopes + bag * b.width, share * factor, f.gradient + row * b.width);
            });
    }
}
