// The matrix product, for kernels that compute one on their own thread.
#pragma once
#include "runtime/program.h"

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

// The depth must be positive. It leaves `thread_scratch` alone. It copies least if the rows of B are contiguous.
void multiply(const MatrixProduct &product);
