// Hands a `StoredProduct` in dense blocks of float32 to a routine that takes nothing else, such as the matrix unit's.
#pragma once
#include "matmul/stored.h"

namespace staged {

// The three blocks take at most 6 MB. Widening a number takes as long as about ten multiplications.
constexpr Int MAX_ROWS = 528, MAX_LENGTH = 768;
// For up to so many rows, a block of B is narrow enough to stay in the second cache.
constexpr Int FEW_ROWS = 64, NARROW_COLUMNS = 96;
// The spare line keeps rows from sharing the cache's sets.
constexpr Int SPARE = 16;

INLINE Int pad_row(Int n) { return (divide_up(n, SPARE) | 1) * SPARE; }

// Return a block in float32, in the layout that it has.
inline StridedMatrix gather(StoredMatrix x, Indices rows, Indices columns, float *to) {
    if (!x.is_half() && !rows.list && !columns.list) return x.from(rows.first, columns.first).as_floats();
    if (columns.list || (!rows.list && x.row == 1 && (x.column != 1 || rows.count > columns.count)))
        return gather(x.transposed(), columns, rows, to).transposed();
    const Int pitch = pad_row(columns.count);
    for (Int i = 0; i < rows.count; i++) {
        const void *row = x.from(rows[i], columns.first).data;
        if (x.is_half()) half::widen_row(x.format, (const uint16_t *)row, x.column, columns.count, to + i * pitch);
        else std::memcpy(to + i * pitch, row, columns.count * sizeof(float));
    }
    return {to, pitch, 1};
}

// Compute a product on this thread.
inline void compute(const StoredProduct &whole, void (*multiply)(const MatrixProduct &)) {
    const bool is_flat = whole.rows.count <= FEW_ROWS && whole.b.is_half();
    const Int height = choose_block(whole.rows.count, MAX_ROWS, 24);
    const Int width = choose_block(whole.columns, is_flat && whole.b.column != 1 ? NARROW_COLUMNS : MAX_LENGTH, 48);
    const Int depth =
        choose_block(whole.terms.count, is_flat && whole.b.column == 1 ? NARROW_COLUMNS : MAX_LENGTH, SPARE);
    const Int a_size = pad_row(height) * pad_row(depth), b_size = pad_row(depth) * pad_row(width);
    static thread_local Array<float> memory;
    if (const size_t size = a_size + b_size + height * pad_row(width); memory.size < size) memory.resize(size);

    const bool is_in_place = !whole.c.is_half() && !whole.rows.list;
    for (Int i = 0; i < whole.rows.count; i += height) {
        StridedMatrix a = {};
        for (Int j = 0; j < whole.columns; j += width) {
            const StoredProduct p = whole.take_rows(i, height).take_columns(j, width);
            float *c = is_in_place ? (float *)p.c.from(p.rows.first, 0).data : memory.data + a_size + b_size;
            const Int c_row = is_in_place ? p.c.row : pad_row(p.columns);
            StridedMatrix addend = {p.addend, 0, 1};
            if (p.addend && p.addend_row)
                addend = gather({(void *)p.addend, Format::FLOAT32, p.addend_row, 1}, p.rows, {p.columns}, c);
            for (Int k = 0; k < p.terms.count; k += depth) {
                const Indices terms = p.terms.take(k, depth);
                if (!j || depth < p.terms.count) a = gather(p.a, p.rows, terms, memory.data);
                const StridedMatrix b = gather(p.b, terms, {p.columns}, memory.data + a_size);
                const MatrixProduct block{p.rows.count, p.columns,   terms.count, a,      b, c,
                                          c_row,        addend.data, addend.row,  p.scale};
                multiply(k ? accumulate(block) : block);
            }
            for (Int r = 0; r < p.rows.count && !is_in_place; r++) p.write_row(r, c + r * c_row);
        }
    }
}

}  // namespace staged
