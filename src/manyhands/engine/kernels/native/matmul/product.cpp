// The small or thin matrix product. A panel of B, a few vectors wide, stays in the cache while all rows of a block of A
// pass over it, one tile of registers at a time. B is packed only if its own layout would be slower.
#include "matmul/product.h"

#include "matmul/stored.h"
#include "simd/lanes.h"
#include "simd/tile.h"

namespace {

#if defined(__AVX512F__) && W == 16
constexpr int MAX_VECTORS = 4, MAX_SUMS = 24;
constexpr bool HAS_MASKS = true;
#else
constexpr int MAX_VECTORS = 2, MAX_SUMS = 12;
constexpr bool HAS_MASKS = false;
#endif
constexpr int MAX_TILE_ROWS = 8;
constexpr int LINE = 16;  // floats in a cache line

// The following sizes were measured on Zen 5; half or twice as much changes the speed by a few per cent.
// A panel of B and a block of A fit into the L2 cache, which is smaller in most processors without AVX-512.
constexpr Int SHORT_DEPTH = 256, BLOCK_DEPTH = W == 16 ? 768 : SHORT_DEPTH, BLOCK_ROWS = 264;
// An operand that spans up to so many floats stays in the L1 cache, or in the second, whatever its strides.
constexpr Int FIRST_CACHE_FLOATS = 6144, SECOND_CACHE_FLOATS = 65536;
// Packing pays if so many rows of A pass over a panel of B.
constexpr Int MIN_ROWS_TO_PACK = 96;
// Up to so many rows of A do not pay for transposing B. The processor follows so many rows of B at once.
constexpr Int MAX_DOTTED_ROWS = 24, STREAMS = 16;

constexpr int count_tile_rows(int vectors) { return std::min(MAX_TILE_ROWS, MAX_SUMS / vectors); }

// ---- tiles ----------------------------------------------------------------------------------------------------------

// A column of tiles.
struct Tiles {
    Int depth;
    StridedMatrix a;
    const float *b;
    Int b_row;
    float *c;
    Int c_row;
    const float *addend;
    Int addend_row;
    float scale;
    int lanes;  // of the last vector
};

// Compute `count` tiles of R rows and V vectors, from row `first` on. Without masks, B must have whole vectors.
template <int R, int V> KERNEL void multiply_tiles(const Tiles &t, Int first, Int count) {
    const Tail tail{t.lanes};
    const Int a_row = t.a.row, a_column = t.a.column, b_row = t.b_row;
    for (Int done = 0; done < count; done++) {
        Held sums[R][V] = {};
        // Three rows share a pointer, since an address can scale a register by 1 and 2.
        const float *a[(R + 2) / 3];
        UNROLL for (int r = 0; r < R; r += 3)
            a[r / 3] = t.a.data + (first + done * R + r) * a_row;
        const float *b = t.b;
        const auto step = LAMBDA() {
            Held y[V];
            UNROLL for (int j = 0; j < V; j++)
                y[j] = HAS_MASKS && j == V - 1 ? hold(tail.read(b + j * W)) : load_held(b + j * W);
            UNROLL for (int r = 0; r < R; r++) UNROLL
                for (int j = 0; j < V; j++) add_product(sums[r][j], a[r / 3][r % 3 * a_row], y[j]);
            UNROLL for (int r = 0; r < R; r += 3) {
                a[r / 3] += a_column;
                asm("" : "+r"(a[r / 3]));
            }
            b += b_row;
        };
        Int left = t.depth;
        if (left <= 0) __builtin_unreachable();
        NO_UNROLL for (; left > 0; left--)
            step();

        const Int row = first + done * R, c_row = t.c_row, addend_row = t.addend_row;
        const v scale = all(t.scale);
        float *c = t.c + row * c_row;
        const auto finish = LAMBDA(auto add) {
            UNROLL for (int r = 0; r < R; r++) {
                UNROLL for (int j = 0; j < V - 1; j++)
                    store(c + j * W, add(release(sums[r][j]) * scale, r, j));
                tail.write(c + (V - 1) * W, add(release(sums[r][V - 1]) * scale, r, V - 1));
                c += c_row;
                asm("" : "+r"(c));
            }
        };
        if (t.addend) {
            const float *addend = t.addend + row * addend_row;
            finish(LAMBDA(v x, int r, int j) {
                const float *p = addend + r * addend_row + j * W;
                return x + (j == V - 1 ? tail.read(p) : load(p));
            });
        } else finish(LAMBDA(v x, int, int) { return x; });
    }
}

using TileKernel = void (*)(const Tiles &, Int, Int);
template <int R, int V> constexpr TileKernel select_kernel() {
    if constexpr (R <= count_tile_rows(V)) return multiply_tiles<R, V>;
    else return nullptr;
}
template <size_t... N> INLINE TileKernel find_kernel(Int rows, Int vectors, std::index_sequence<N...>) {
    static constexpr TileKernel kernels[] = {select_kernel<N % MAX_TILE_ROWS + 1, N / MAX_TILE_ROWS + 1>()...};
    return kernels[(vectors - 1) * MAX_TILE_ROWS + rows - 1];
}
INLINE TileKernel find_kernel(Int rows, Int vectors) {
    return find_kernel(rows, vectors, std::make_index_sequence<MAX_TILE_ROWS * MAX_VECTORS>{});
}

// ---- packing --------------------------------------------------------------------------------------------------------

// Copy B into rows of whole vectors.
KERNEL void pack_panel(Int depth, Int columns, StridedMatrix b, float *to) {
    const Int width = pad_to_vector(columns);
    if (b.column == 1) {
        const Tail tail{int(columns - width + W)};
        for (Int k = 0; k < depth; k++) {
            const float *from = b.data + k * b.row;
            UNROLL for (int j = 0; j < (MAX_VECTORS - 1) * W; j += W)
                if (j < width - W) store(to + k * width + j, load(from + j));
            store(to + k * width + width - W, tail.read(from + width - W));
        }
    } else if (b.row == 1) {
        for (Int j = 0; j < columns; j += W)
            transpose_strip(std::min<Int>(W, columns - j), depth, b.data + j * b.column, b.column, to + j, width);
    } else {
        for (Int k = 0; k < depth; k++)
            for (Int j = 0; j < width; j++) to[k * width + j] = j < columns ? *b.from(k, j).data : 0;
    }
}

float *reserve_packing(Int floats) {
    static thread_local Array<float> memory;
    if (memory.size < (size_t)floats) memory.resize(floats);
    return memory;
}

// ---- one thread -----------------------------------------------------------------------------------------------------

// The width of the next panel, if so many vectors are left. Three keep the core as busy as four, but one does not.
INLINE Int choose_vectors(Int left) {
    if (left <= MAX_VECTORS) return left;
    return MAX_VECTORS == 4 && left < 7 ? 3 : MAX_VECTORS;
}

// Compute a product whose A fits into the L2 cache.
INLINE void multiply_block(const MatrixProduct &p) {
    const int tile_rows = count_tile_rows(choose_vectors(divide_up(p.columns, W)));
    const Int whole_tiles = uint32_t(p.rows) / tile_rows, last_rows = p.rows - whole_tiles * tile_rows;
    const bool is_b_scattered =
        p.b.row > MAX_VECTORS * W && p.depth * p.b.row > (p.b.row % W ? FIRST_CACHE_FLOATS : SECOND_CACHE_FLOATS);
    const bool packs_b = (p.b.column != 1 && p.columns > 1) || (is_b_scattered && p.rows >= MIN_ROWS_TO_PACK);
    const bool packs_edge = !HAS_MASKS && p.columns % W;

    float *panel = packs_b || packs_edge ? reserve_packing(p.depth * MAX_VECTORS * W) : nullptr;
    Tiles t{p.depth, p.a, nullptr, 0, nullptr, p.c_row, nullptr, p.addend_row, p.scale, W};
    for (Int j = 0; j < p.columns;) {
        const Int vectors = choose_vectors(divide_up(p.columns - j, W)), columns = std::min(vectors * W, p.columns - j);
        t.lanes = columns - (vectors - 1) * W;
        t.b = p.b.from(0, j).data;
        t.b_row = p.b.row;
        t.c = p.c + j;
        t.addend = p.addend ? p.addend + j : nullptr;
        if (packs_b || (packs_edge && t.lanes < W)) {
            pack_panel(p.depth, columns, p.b.from(0, j), panel);
            t.b = panel;
            t.b_row = vectors * W;
        }
        j += columns;

        find_kernel(tile_rows, vectors)(t, 0, whole_tiles);
        if (last_rows) find_kernel(last_rows, vectors)(t, p.rows - last_rows, 1);
    }
}

// Compute a product with few columns as scalar products, in tiles of W results with N columns. A's rows and B's columns
// are contiguous. A passes by once, and its next rows are requested meanwhile.
template <int N> KERNEL void multiply_by_dots(const MatrixProduct &p, Int c_column, Int addend_column) {
    constexpr int R = W / N, GROUP = std::min(R, 8);
    for (Int i = 0; i < p.rows; i += R) {
        const int rows = std::min<Int>(R, p.rows - i);
        for (Int j = 0; j < p.columns; j += N) {
            const int columns = std::min<Int>(N, p.columns - j);
            const Int ahead = j ? 0 : R * p.a.row;
            const float *b[N];
            UNROLL for (int n = 0; n < N; n++)
                b[n] = p.b.from(0, j + std::min(n, columns - 1)).data;
            v totals[W] = {};
            UNROLL for (int group = 0; group < R; group += GROUP) {
                const float *a[GROUP];
                UNROLL for (int r = 0; r < GROUP; r++)
                    a[r] = p.a.from(i + std::min(group + r, rows - 1), 0).data;
                for (Int k = 0; k < p.depth && group < rows; k += SHORT_DEPTH * W) {
                    Held sums[GROUP][N] = {};
                    const auto add = LAMBDA(Int at, int lanes) {
                        Held y[N];
                        UNROLL for (int n = 0; n < N; n++)
                            y[n] = hold(load(b[n] + at, lanes));
                        UNROLL for (int r = 0; r < GROUP; r++) {
                            if (N > 1) __builtin_prefetch(a[r] + ahead + at, 0, 2);
                            const Held x = hold(load(a[r] + at, lanes));
                            UNROLL for (int n = 0; n < N; n++)
                                add_product(sums[r][n], x, y[n]);
                        }
                    };
                    const Int end = std::min(p.depth, k + SHORT_DEPTH * W);
                    Int at = k;
                    NO_UNROLL for (; at + W <= end; at += W)
                        add(at, W);
                    if (at < end) add(at, int(end - at) & (W - 1));
                    UNROLL for (int r = 0; r < GROUP; r++) UNROLL
                        for (int n = 0; n < N; n++) totals[(group + r) * N + n] += release(sums[r][n]);
                }
            }
            float results[W];
            store(results, sum_each(totals) * p.scale);
            for (int r = 0; r < rows; r++)
                for (int n = 0; n < columns; n++) {
                    const float addend = p.addend ? p.addend[(i + r) * p.addend_row + (j + n) * addend_column] : 0;
                    p.c[(i + r) * p.c_row + (j + n) * c_column] = results[r * N + n] + addend;
                }
        }
    }
}

INLINE void multiply_narrow(const MatrixProduct &p, Int c_column, Int addend_column) {
    if (p.columns == 1) multiply_by_dots<1>(p, c_column, addend_column);
    else if (p.columns == 2) multiply_by_dots<2>(p, c_column, addend_column);
    else multiply_by_dots<W / 4>(p, c_column, addend_column);
}

// Whether scalar products are faster than tiles for so few columns, which leave lanes idle, or rows, which do not pay
// for transposing B.
INLINE bool is_narrow(Int count, Int limit, Int depth) {
    return count <= limit && depth >= std::min<Int>(count, 8) * W;
}

INLINE bool takes_dots(const MatrixProduct &p) {
    const bool is_small = is_narrow(p.columns, W / 2, p.depth) || is_narrow(p.rows, MAX_DOTTED_ROWS, p.depth);
    return p.a.column == 1 && p.b.row == 1 && is_small;
}

// Whether so few rows meet so large a B that it should pass by once, in the order in which it lies.
INLINE bool streams_b(const MatrixProduct &p) {
    return p.rows <= MAX_TILE_ROWS && p.b.column == 1 && p.columns >= 256 &&
           p.depth * p.columns > 4 * SECOND_CACHE_FLOATS;
}

INLINE MatrixProduct transpose_product(const MatrixProduct &p) {
    return {p.columns, p.rows, p.depth, p.b.transposed(), p.a.transposed(), p.c, 1, p.addend, 1, p.scale};
}

// Let a part of the depth write to dense memory of its own.
INLINE MatrixProduct redirect(MatrixProduct p, float *part) {
    p.c = part;
    p.c_row = p.columns;
    p.addend = nullptr;
    return p;
}

}  // namespace

bool is_thin(const MatrixProduct &p) { return takes_dots(p) || streams_b(p); }

void add_part(const MatrixProduct &p, const float *part, Int first, Int last) {
    for (Int i = first / p.columns; i * p.columns < last; i++) {
        const Int column = std::max<Int>(0, first - i * p.columns);
        float *c = p.c + i * p.c_row + column;
        const float *from = part + i * p.columns + column;
        for_vectors(
            std::min(p.columns, last - i * p.columns) - column,
            LAMBDA(Int j, int lanes) { store(c + j, load(c + j, lanes) + load(from + j, lanes), lanes); });
    }
}

__attribute__((noinline)) void multiply_pairwise(const MatrixProduct &p, void (*multiply_half)(const MatrixProduct &)) {
    float part[MAX_PAIRWISE_SIZE];
    const Int middle = p.depth / 2 / LINE * LINE;
    multiply_half(take_depth(p, 0, middle));
    multiply_half(redirect(take_depth(p, middle, p.depth), part));
    add_part(p, part, 0, p.rows * p.columns);
}

void multiply(const MatrixProduct &p) {
    if (p.rows <= 0 || p.columns <= 0) return;
    if (is_long_sum(p.rows, p.columns, p.depth)) return multiply_pairwise(p, multiply);
    if (takes_dots(p))
        return p.columns <= p.rows ? multiply_narrow(p, 1, 1)
                                   : multiply_narrow(transpose_product(p), p.c_row, p.addend_row);
    if (p.columns == 1 && p.rows > 1 && p.a.row == 1 && p.c_row == 1 && (!p.addend || p.addend_row == 1))
        return multiply(transpose_product(p));
    if (p.rows > (p.b.column == 1 ? MAX_DOTTED_ROWS : 0) && suits_packing(to_stored(p)))
        return multiply_packed(to_stored(p));

    // Short blocks are more accurate, and cost nothing while C stays in the cache.
    const Int limit = p.rows * p.columns <= SECOND_CACHE_FLOATS / 2 ? SHORT_DEPTH : BLOCK_DEPTH;
    const Int depth = choose_block(p.depth, streams_b(p) ? STREAMS : limit, W);
    const Int rows = choose_block(p.rows, depth > BLOCK_DEPTH / 2 ? BLOCK_ROWS : 2 * BLOCK_ROWS, MAX_SUMS);
    for (Int i = 0; i < p.rows; i += rows) {
        MatrixProduct block = take_block(p, i, std::min(rows, p.rows - i), 0, p.columns);
        for (Int left = p.depth; left;) {
            block.depth = std::min(depth, left);
            left -= block.depth;
            multiply_block(block);
            if (!left) break;
            block.a = block.a.from(0, depth);
            block.b = block.b.from(depth, 0);
            block.addend = block.c;
            block.addend_row = block.c_row;
        }
    }
}
