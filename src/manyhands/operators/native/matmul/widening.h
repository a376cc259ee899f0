// Products whose factors or result are stored in half precision. Each block is widened on its way into the cache, so no
// weight ever exists in float32 as a whole. A result is rounded once, after its whole sum.
#pragma once
#include "matmul/product.h"
#include "simd/half.h"

namespace widening {

// The three blocks take at most 6 MB. Widening a number takes as long as about ten multiplications.
constexpr Int MAX_ROWS = 528, MAX_LENGTH = 768;
// For up to so many rows, a block of B is narrow enough to stay in the second cache.
constexpr Int FEW_ROWS = 64, NARROW_COLUMNS = 96;
// The spare line keeps rows from sharing the cache's sets.
constexpr Int SPARE = 16;

struct Matrix {
    void *data;
    Format format;
    Int row, column;

    bool is_half() const { return format != Format::FLOAT32; }
    Matrix skip(Int elements) const { return {(char *)data + elements * (is_half() ? 2 : 4), format, row, column}; }
    Matrix from(Int i, Int j) const { return skip(i * row + j * column); }
};

// As `MatrixProduct`, whose addend is float32 here too.
struct Product {
    Int rows, columns, depth;
    Matrix a, b, c;
    const float *addend;
    Int addend_row;
    float scale;
};

INLINE Int pad_row(Int n) { return (divide_up(n, SPARE) | 1) * SPARE; }

// Return a block in float32, in the layout that it has.
inline StridedMatrix widen(Matrix x, Int rows, Int columns, float *to) {
    if (!x.is_half()) return {(const float *)x.data, x.row, x.column};
    if (x.row == 1 && (x.column != 1 || rows > columns))
        return widen({x.data, x.format, x.column, x.row}, columns, rows, to).transposed();
    for (Int i = 0; i < rows; i++)
        half::widen_row(x.format, (const uint16_t *)x.from(i, 0).data, x.column, columns, to + i * pad_row(columns));
    return {to, pad_row(columns), 1};
}

// Compute a product on this thread.
inline void compute(const Product &p, void (*multiply)(const MatrixProduct &)) {
    const bool is_flat = p.rows <= FEW_ROWS;
    const Int height = choose_block(p.rows, MAX_ROWS, 24);
    const Int width = choose_block(p.columns, is_flat && p.b.column != 1 ? NARROW_COLUMNS : MAX_LENGTH, 48);
    const Int depth = choose_block(p.depth, is_flat && p.b.column == 1 ? NARROW_COLUMNS : MAX_LENGTH, SPARE);
    const Int a_size = pad_row(height) * pad_row(depth), b_size = pad_row(depth) * pad_row(width);
    static thread_local Array<float> memory;
    if (const size_t size = a_size + b_size + height * pad_row(width); memory.size < size) memory.resize(size);

    for (Int i = 0; i < p.rows; i += height) {
        StridedMatrix a = {};
        for (Int j = 0; j < p.columns; j += width) {
            const Int rows = std::min(height, p.rows - i), columns = std::min(width, p.columns - j);
            float *c = p.c.is_half() ? memory.data + a_size + b_size : (float *)p.c.from(i, j).data;
            const Int c_row = p.c.is_half() ? pad_row(width) : p.c.row;
            const float *addend = p.addend ? p.addend + i * p.addend_row + j : nullptr;
            for (Int k = 0; k < p.depth; k += depth) {
                const Int length = std::min(depth, p.depth - k);
                if (!j || depth < p.depth) a = widen(p.a.from(i, k), rows, length, memory.data);
                const StridedMatrix b = widen(p.b.from(k, j), length, columns, memory.data + a_size);
                const MatrixProduct block{rows, columns, length, a, b, c, c_row, addend, p.addend_row, p.scale};
                multiply(k ? accumulate(block) : block);
            }
            for (Int r = 0; r < rows && p.c.is_half(); r++)
                half::narrow_row(p.c.format, c + r * c_row, columns, (uint16_t *)p.c.from(i + r, j).data, 1);
        }
    }
}

}  // namespace widening
