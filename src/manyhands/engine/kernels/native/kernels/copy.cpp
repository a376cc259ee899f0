// Strided copies of any dtype, and arithmetic on int64. `engine/tape/ir/maps.py` writes the struct of this file.
#include "runtime/program.h"

namespace {

constexpr int MAX_DIMS = 6, ROWS = MAX_DIMS - 2, COLUMNS = MAX_DIMS - 1;
// A transposition takes so many rows at a time, which use up the cache lines that it reads.
constexpr Int BLOCK_ROWS = 16;

struct Strided {
    void *memory;
    Int stride[MAX_DIMS];
};
// The result's innermost dim is the last. If a copy's source has another, that is the last but one.
struct Walk {
    Int option;  // the bytes of an element for a copy, else the `Operation`
    Int shape[MAX_DIMS];
    Strided operands[3];  // the result first; a copy has two
};
enum Operation : Int { ADD, SUB, MUL, LT, LE, EQ, NE };

// Calls f(offsets of the operands, rows, columns) for this thread's blocks.
template <int OPERANDS, class F> INLINE void for_blocks(Thread thread, const Walk &walk, F f) {
    const Int row_blocks = (walk.shape[ROWS] + BLOCK_ROWS - 1) / BLOCK_ROWS;
    Int blocks = row_blocks;
    for (int dim = 0; dim < ROWS; dim++) blocks *= walk.shape[dim];
    const Thread of_blocks = blocks >= 4 * thread.count ? thread : Thread{{0, 1}, thread.run};
    const Thread of_columns = blocks >= 4 * thread.count ? Thread{{0, 1}, thread.run} : thread;
    const Int first = of_columns.first(walk.shape[COLUMNS]), columns = of_columns.last(walk.shape[COLUMNS]) - first;
    for (Int block = of_blocks.first(blocks), last = of_blocks.last(blocks); columns && block < last; block++) {
        Int index[MAX_DIMS] = {}, offsets[OPERANDS] = {};
        index[ROWS] = block % row_blocks * BLOCK_ROWS, index[COLUMNS] = first;
        Int rest = block / row_blocks;
        for (int dim = ROWS - 1; rest && dim >= 0; dim--) index[dim] = rest % walk.shape[dim], rest /= walk.shape[dim];
        for (int i = 0; i < OPERANDS; i++)
            for (int dim = 0; dim < MAX_DIMS; dim++) offsets[i] += index[dim] * walk.operands[i].stride[dim];
        f(offsets, std::min(BLOCK_ROWS, walk.shape[ROWS] - index[ROWS]), columns);
    }
}

// to[i][j] = from[j][i] for up to W rows and columns of the result.
INLINE void transpose_square(int rows, int columns, const float *from, Int from_step, float *to, Int to_step) {
    v x[W], y[W];
    UNROLL for (int j = 0; j < W; j++)
        x[j] = j < columns ? load(from + j * from_step, rows) : v{};
    UNROLL for (int round = 1; round < W; round *= 2) {  // log₂ W perfect shuffles
        UNROLL for (int j = 0; j < W / 2; j++) {
#if W == 16
            y[2 * j] = __builtin_shufflevector(x[j], x[j + 8], 0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23);
            y[2 * j + 1] =
                __builtin_shufflevector(x[j], x[j + 8], 8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14, 30, 15, 31);
#else
            y[2 * j] = __builtin_shufflevector(x[j], x[j + 4], 0, 8, 1, 9, 2, 10, 3, 11);
            y[2 * j + 1] = __builtin_shufflevector(x[j], x[j + 4], 4, 12, 5, 13, 6, 14, 7, 15);
#endif
        }
        UNROLL for (int j = 0; j < W; j++)
            x[j] = y[j];
    }
    UNROLL for (int i = 0; i < W; i++)
        if (i < rows) store(to + i * to_step, x[i], columns);
}

KERNEL void transpose_block(Int rows, Int columns, const float *from, Int from_step, float *to, Int to_step) {
    for (Int j = 0; j < columns; j += W)
        for (Int i = 0; i < rows; i += W) {
            const float *source = from + j * from_step + i;
            float *target = to + i * to_step + j;
            if (i + W <= rows && j + W <= columns) transpose_square(W, W, source, from_step, target, to_step);
            else
                transpose_square(std::min<Int>(rows - i, W), std::min<Int>(columns - j, W), source, from_step, target,
                                 to_step);
        }
}

// The same for a mask, in squares of 16 bytes.
KERNEL void transpose_block(Int rows, Int columns, const char *from, Int from_step, char *to, Int to_step) {
    typedef VECTOR(char, BLOCK_ROWS) Bytes;
    Int done = 0;
    for (; rows == BLOCK_ROWS && done + BLOCK_ROWS <= columns; done += BLOCK_ROWS) {
        Bytes x[BLOCK_ROWS], y[BLOCK_ROWS];
        UNROLL for (int j = 0; j < BLOCK_ROWS; j++)
            memcpy(&x[j], from + (done + j) * from_step, sizeof(Bytes));
        UNROLL for (int round = 1; round < BLOCK_ROWS; round *= 2) {
            UNROLL for (int j = 0; j < BLOCK_ROWS / 2; j++) {
                y[2 * j] =
                    __builtin_shufflevector(x[j], x[j + 8], 0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23);
                y[2 * j + 1] = __builtin_shufflevector(x[j], x[j + 8], 8, 24, 9, 25, 10, 26, 11, 27, 12, 28, 13, 29, 14,
                                                       30, 15, 31);
            }
            UNROLL for (int j = 0; j < BLOCK_ROWS; j++)
                x[j] = y[j];
        }
        UNROLL for (int i = 0; i < BLOCK_ROWS; i++)
            memcpy(to + i * to_step + done, &x[i], sizeof(Bytes));
    }
    for (Int j = done; j < columns; j++)
        for (Int i = 0; i < rows; i++) to[i * to_step + j] = from[j * from_step + i];
}

template <int BYTES> void copy(Thread thread, const Walk &walk) {
    const Int *to_stride = walk.operands[0].stride, *from_stride = walk.operands[1].stride;
    const Int to_step = to_stride[COLUMNS] * BYTES, from_step = from_stride[COLUMNS] * BYTES;
    for_blocks<2>(
        thread, walk, LAMBDA(const Int *offsets, Int rows, Int columns) {
            char *to = (char *)walk.operands[0].memory + offsets[0] * BYTES;
            const char *from = (const char *)walk.operands[1].memory + offsets[1] * BYTES;
            using Element = std::conditional_t<BYTES == 1, char, float>;
            if (BYTES == sizeof(Element) && to_step == BYTES && from_step != BYTES && from_stride[ROWS] == 1)
                return transpose_block(rows, columns, (const Element *)from, from_stride[COLUMNS], (Element *)to,
                                       to_stride[ROWS]);
            for (Int i = 0; i < rows; i++) {
                char *target = to + i * to_stride[ROWS] * BYTES;
                const char *source = from + i * from_stride[ROWS] * BYTES;
                if (to_step == BYTES && from_step == BYTES) memmove(target, source, columns * BYTES);
                else
                    for (Int j = 0; j < columns; j++) memmove(target + j * to_step, source + j * from_step, BYTES);
            }
        });
}

template <class F> void combine(Thread thread, const Walk &walk, F f) {
    using Result = decltype(f(0, 0));
    const Strided *x = walk.operands;
    for_blocks<3>(
        thread, walk, LAMBDA(const Int *offsets, Int rows, Int columns) {
            for (Int i = 0; i < rows; i++)
            NO_UNROLL
                for (Int j = 0; j < columns; j++) {
                    const auto at = LAMBDA(int k) {
                        return offsets[k] + i * x[k].stride[ROWS] + j * x[k].stride[COLUMNS];
                    };
                    ((Result *)x[0].memory)[at(0)] =
                        f(((const Int *)x[1].memory)[at(1)], ((const Int *)x[2].memory)[at(2)]);
                }
        });
}

}  // namespace

RAW_INSTRUCTION(strided_copy) {
    const Walk &walk = *(const Walk *)words;
    (walk.option == 1 ? copy<1> : walk.option == 2 ? copy<2> : walk.option == 4 ? copy<4> : copy<8>)(thread, walk);
}

RAW_INSTRUCTION(integer_map) {
    const Walk &walk = *(const Walk *)words;
    switch (walk.option) {  // unsigned arithmetic wraps around, as torch's does
    case ADD:
        return combine(thread, walk, [](uint64_t a, uint64_t b) { return a + b; });
    case SUB:
        return combine(thread, walk, [](uint64_t a, uint64_t b) { return a - b; });
    case MUL:
        return combine(thread, walk, [](uint64_t a, uint64_t b) { return a * b; });
    case LT:
        return combine(thread, walk, [](Int a, Int b) { return a < b; });
    case LE:
        return combine(thread, walk, [](Int a, Int b) { return a <= b; });
    case EQ:
        return combine(thread, walk, [](Int a, Int b) { return a == b; });
    case NE:
        return combine(thread, walk, [](Int a, Int b) { return a != b; });
    }
}
