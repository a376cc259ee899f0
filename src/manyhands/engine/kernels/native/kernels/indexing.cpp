// Reads and writes a table at places that tensors of integers give: embeddings, gather, scatter and their relatives.
#include "runtime/program.h"

namespace {

constexpr int MAX_DIMS = 5, MAX_INDICES = 3;  // as in rules/indexing.py

// Rows of `values` and of the table correspond. The rows are numbered by `dims` dims, the outermost first.
struct Lookup {
    struct Dim {
        Int size, value_stride, table_stride, index_stride[MAX_INDICES];
    };
    struct Index {
        Int limit, table_stride, is_int32;
    };
    Int dims, indices, wraps, skipped;  // whether negative indices count from the end; an index to leave out, if ≥ 0
    Index index[MAX_INDICES];
    Dim row, dim[MAX_DIMS];

    Int rows() const {
        Int n = 1;
        for (Int d = 0; d < dims; d++) n *= dim[d].size;
        return n;
    }
};

// Calls f(place in the values, place in the table) for those of the rows [first, last) whose indices are valid.
template <class F>
INLINE void for_rows(Thread thread, const Lookup &lookup, const void *const *indices, Int first, Int last, F f) {
    const Lookup l = lookup;  // stores cannot change a copy
    const Lookup::Dim inner = l.dim[l.dims - 1];
    while (first < last) {
        const Int run = std::min(last - first, inner.size - first % inner.size);
        Int value = 0, table = 0, at[MAX_INDICES] = {};
        for (Int d = l.dims - 1, rest = first; d >= 0 && rest; rest /= l.dim[d--].size) {
            const Int i = rest % l.dim[d].size;
            value += i * l.dim[d].value_stride;
            table += i * l.dim[d].table_stride;
            for (int k = 0; k < MAX_INDICES; k++) at[k] += i * l.dim[d].index_stride[k];
        }
        Int i = 0;
        if (l.indices == 1 && !l.index[0].is_int32)  // the usual case, up to the first unusual index
            for (const Int *own = (const Int *)indices[0] + at[0]; i < run; i++) {
                const Int index = own[i * inner.index_stride[0]];
                if ((uint64_t)index >= (uint64_t)l.index[0].limit) break;
                if (index != l.skipped)
                    f(value + i * inner.value_stride, table + i * inner.table_stride + index * l.index[0].table_stride);
            }
        for (; i < run; i++) {
            Int place = table + i * inner.table_stride;
            bool is_valid = true;
            UNROLL for (int k = 0; k < MAX_INDICES; k++) {
                if (k == l.indices) break;
                const Int j = at[k] + i * inner.index_stride[k];
                Int index = l.index[k].is_int32 ? ((const int32_t *)indices[k])[j] : ((const Int *)indices[k])[j];
                if (l.wraps && index < 0) index += l.index[k].limit;
                if (thread.check_index(index, l.index[k].limit) && index != l.skipped)
                    place += index * l.index[k].table_stride;
                else is_valid = false;
            }
            if (is_valid) f(value + i * inner.value_stride, place);
        }
        first += run;
    }
}

template <class T> INLINE void copy_row(Int n, const T *from, Int from_stride, T *to, Int to_stride) {
    if constexpr (std::is_same_v<T, float>)
        if (from_stride == 1 && to_stride == 1)
            return for_vectors(n, LAMBDA(Int j, int lanes) { store(to + j, load(from + j, lanes), lanes); });
    for (Int j = 0; j < n; j++) to[j * to_stride] = from[j * from_stride];
}

template <class T>
void take_items(Thread thread, const Lookup &l, const void *const *indices, const void *table, void *values) {
    const Lookup::Dim row = l.row;
    const Int first = thread.first(l.rows()), last = thread.last(l.rows());
    if (row.size == 1)
        return for_rows(
            thread, l, indices, first, last,
            LAMBDA(Int value, Int place) { ((T *)values)[value] = ((const T *)table)[place]; });
    for_rows(
        thread, l, indices, first, last, LAMBDA(Int value, Int place) {
            copy_row(row.size, (const T *)table + place, row.table_stride, (T *)values + value, row.value_stride);
        });
}

void take(Thread thread, const Lookup *l, const void *i0, const void *i1, const void *i2, const void *table,
          void *values, Int item_B) {
    const void *indices[] = {i0, i1, i2};
    constexpr decltype(&take_items<Int>) by_size[] = {take_items<uint8_t>, take_items<uint16_t>, take_items<float>,
                                                      take_items<Int>};
    by_size[__builtin_ctz(item_B)](thread, *l, indices, table, values);
}

// Each thread writes the rows that begin in its share of the table's `extent` numbers, in the order of the indices.
void put(Thread thread, const Lookup *l, const void *i0, const void *i1, const void *i2, float *table,
         const float *values, Int extent, bool accumulates) {
    const void *indices[] = {i0, i1, i2};
    const Lookup::Dim row = l->row;
    const Int first = thread.first(extent), last = thread.last(extent);
    if (row.size == 1 && accumulates)
        return for_rows(
            thread, *l, indices, 0, l->rows(), LAMBDA(Int value, Int place) {
                if (place >= first && place < last) table[place] += values[value];
            });
    for_rows(
        thread, *l, indices, 0, l->rows(), LAMBDA(Int value, Int place) {
            if (place < first || place >= last) return;
            const float *from = values + value;
            float *to = table + place;
            if (!accumulates) copy_row(row.size, from, row.value_stride, to, row.table_stride);
            else if (row.value_stride == 1 && row.table_stride == 1)
                for_vectors(
                    row.size,
                    LAMBDA(Int j, int lanes) { store(to + j, load(to + j, lanes) + load(from + j, lanes), lanes); });
            else
                for (Int j = 0; j < row.size; j++) to[j * row.table_stride] += from[j * row.value_stride];
        });
}

// Like `put`, but keeps the larger of sign · table and sign · value, or a NaN.
void put_extreme(Thread thread, const Lookup *l, const void *i0, const void *i1, const void *i2, float *table,
                 const float *values, Int extent, float sign) {
    const void *indices[] = {i0, i1, i2};
    const Lookup::Dim row = l->row;
    const Int first = thread.first(extent), last = thread.last(extent);
    const auto pick = LAMBDA(auto old, auto x) { return (x != x) | (x * sign > old * sign) ? x : old; };
    for_rows(
        thread, *l, indices, 0, l->rows(), LAMBDA(Int value, Int place) {
            if (place < first || place >= last) return;
            const float *from = values + value;
            float *to = table + place;
            if (row.value_stride == 1 && row.table_stride == 1)
                for_vectors(
                    row.size, LAMBDA(Int j, int lanes) {
                        store(to + j, pick(load(to + j, lanes), load(from + j, lanes)), lanes);
                    });
            else
                for (Int j = 0; j < row.size; j++)
                    to[j * row.table_stride] = pick(to[j * row.table_stride], from[j * row.value_stride]);
        });
}

// The largest of sign · x [outer, n, inner] along n, and its place. As in torch the first one wins, and NaN beats all.
void find_extreme(Thread thread, const float *x, Int outer, Int n, Int inner, float sign, float *values, Int *places) {
    const Int vectors = (inner + W - 1) / W;
    for (Int item = thread.first(outer * vectors), last = thread.last(outer * vectors); item < last; item++) {
        if (inner == 1) {
            const float *row = x + item * n;
            v top = all(-INFINITY);
            for_vectors(
                n, LAMBDA(Int j, int lanes) {
                    top = larger(keep_lanes(load(row + j, lanes) * sign, lanes, -INFINITY), top);
                });
            // The lowest rank wins: a NaN's place minus n, or an extreme's place. Lanes beyond the row rank after
            // these.
            const v best = all(max_lanes(top) * sign);
            vi lowest = alli(n - 1);
            for_vectors(
                n, LAMBDA(Int j, int lanes) {
                    const v next = load(row + j, lanes);
                    const vi own = lane_numbers() + alli(j), rank = next != next   ? own - alli(n)
                                                                    : next == best ? own
                                                                                   : lowest;
                    lowest = rank < lowest ? rank : lowest;
                });
            Int place = lowest[0];
            for (int lane = 1; lane < W; lane++) place = std::min<Int>(place, lowest[lane]);
            if (place < 0) place += n;
            values[item] = row[place];
            places[item] = place;
            continue;
        }
        const Int o = item / vectors, j = item % vectors * W;
        const int lanes = std::min<Int>(W, inner - j);
        const float *column = x + o * n * inner + j;
        v best = load(column, lanes) * sign;
        vi place = {};
        for (Int i = 1; i < n; i++) {
            const v next = load(column + i * inner, lanes) * sign;
            const vi wins = ~(next <= best) & (best == best);
            best = wins ? next : best;
            place = wins ? alli(i) : place;
        }
        store(values + o * inner + j, best * sign, lanes);
        for (int lane = 0; lane < lanes; lane++) places[o * inner + j + lane] = place[lane];
    }
}

}  // namespace

INSTRUCTION(take)
INSTRUCTION(put)
INSTRUCTION(put_extreme)
INSTRUCTION(find_extreme)
