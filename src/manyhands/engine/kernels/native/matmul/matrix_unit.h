// Products in float32 on the matrix unit of Intel's processors (AMX).
#pragma once
#include "matmul/product.h"

bool has_matrix_unit();

// Compute the product on this thread if the unit is there and faster; return whether it did. It leaves `thread_scratch`
// alone.
bool try_matrix_unit(const MatrixProduct &product);
