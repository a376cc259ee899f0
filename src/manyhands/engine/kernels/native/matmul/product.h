// The matrix product, for kernels that compute one on their own thread.
#pragma once
#include "simd/lanes.h"

// Element (i, j) is data[i * row + j * column].
struct StridedMatrix {
    const float *data;
    Int row, column;

    StridedMatrix from(Int i, Int j) const { return {data + i * row + j * column, row, column}; }
    StridedMatrix transposed() const { return {data, column, row}; }
};

// C = scale · A·B + addend, where A is rows × depth and B is depth × columns. The rows of C and of the addend are
// contiguous. The addend may be null, a bias (`addend_row` 0), or C itself; nothing else may overlap C.
struct MatrixProduct {
    Int rows, columns, depth;
    StridedMatrix a, b;
    float *c;
    Int c_row;
    const float *addend = nullptr;
    Int addend_row = 0;
    float scale = 1;
};

// The size of the fewest equal parts of n that are at most `limit`, as a multiple of `unit`.
INLINE Int choose_block(Int n, Int limit, Int unit) {
    return n <= limit ? n : divide_up(divide_up(n, divide_up(n, limit)), unit) * unit;
}

INLINE MatrixProduct take_block(MatrixProduct p, Int row, Int rows, Int column, Int columns) {
    p.rows = rows;
    p.columns = columns;
    p.a = p.a.from(row, 0);
    p.b = p.b.from(0, column);
    p.c += row * p.c_row + column;
    if (p.addend) p.addend += row * p.addend_row + column;
    return p;
}

INLINE MatrixProduct take_depth(MatrixProduct p, Int first, Int last) {
    p.depth = last - first;
    p.a = p.a.from(0, first);
    p.b = p.b.from(first, 0);
    return p;
}

// The same product, added to what C holds.
INLINE MatrixProduct accumulate(MatrixProduct p) {
    p.addend = p.c;
    p.addend_row = p.c_row;
    return p;
}

// The depth must be positive. It leaves `thread_scratch` alone. It copies least if the rows of B are contiguous.
void multiply(const MatrixProduct &product);

// Whether `multiply` has a way of its own for so few rows or columns.
bool is_thin(const MatrixProduct &product);

// Add the elements [first, last) of a dense part to C.
void add_part(const MatrixProduct &product, const float *part, Int first, Int last);

// Beyond this depth, small results are summed pairwise: rounding errors of so many blocks would add up.
constexpr Int MAX_SERIAL_DEPTH = 16384, MAX_PAIRWISE_SIZE = 4096;

INLINE bool is_long_sum(Int rows, Int columns, Int depth) {
    return depth > MAX_SERIAL_DEPTH && rows * columns <= MAX_PAIRWISE_SIZE;
}

void multiply_pairwise(const MatrixProduct &product, void (*multiply_half)(const MatrixProduct &));
