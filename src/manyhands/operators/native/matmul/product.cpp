// The matrix product. A panel of B, a few vectors wide, stays in the cache while all rows of a block of A pass over it,
// one tile of registers at a time. An operand is packed only if its own layout would be slower.
#include "matmul/product.h"

#include "matmul/blas.h"
#include "matmul/matrix_unit.h"
#include "matmul/widening.h"
#include "matmul/zero_rows.h"
#include "runtime/team.h"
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
// Packing pays if so many rows of A pass over a panel of B, or so many columns of B over A.
constexpr Int MIN_ROWS_TO_PACK = 96, MIN_COLUMNS_TO_PACK = W == 16 ? 512 : 256;
// Up to so many rows of A do not pay for transposing B. The processor follows so many rows of B at once.
constexpr Int MAX_DOTTED_ROWS = 24, STREAMS = 16;
// The steps along the depth between two requests for memory.
constexpr int STRETCH = 16;

constexpr int count_tile_rows(int vectors) { return std::min(MAX_TILE_ROWS, MAX_SUMS / vectors); }

// ---- tiles ----------------------------------------------------------------------------------------------------------

// Requests a block of a matrix from memory, a few lines at a time, so that it arrives during other work.
struct Prefetcher {
    const float *data = nullptr;
    Int runs = 0, length = 0, stride = 0;
    Int start = 0, done = 0;  // of the current run

    Prefetcher() = default;
    Prefetcher(Int rows, Int columns, StridedMatrix m) : data(m.data) {
        if (m.column == 1) runs = rows, length = columns, stride = m.row;
        else if (m.row == 1) runs = columns, length = rows, stride = m.column;
    }
    Int count_lines() const { return runs * (divide_up(length - 1, LINE) + 1); }
    void request(Int lines) {
        for (; lines && runs; lines--) {
            __builtin_prefetch(data + start + std::min(done, length - 1), 0, 2);
            if (done < length - 1) done += LINE;
            else done = 0, start += stride, runs--;
        }
    }
};

// A column of tiles.
struct Tiles {
    Int depth;
    StridedMatrix a;
    Int a_tile;  // the step from one tile to the next, if A is packed; else 0
    const float *b;
    Int b_row;
    float *c;
    Int c_row;
    const float *addend;
    Int addend_row;
    float scale;
    int lanes;  // of the last vector
    Prefetcher next = {};
    Int next_lines = 0;  // to request for each STRETCH of the depth
};

// Compute `count` tiles of R rows and V vectors, from row `first` on. Without masks, B must have whole vectors.
// With PREFETCHES, it requests its part of C and a share of the next panel meanwhile.
template <int R, int V, bool PREFETCHES> KERNEL void multiply_tiles(Tiles &t, const float *tile, Int first, Int count) {
    const Tail tail{t.lanes};
    const Int a_row = t.a.row, a_column = t.a.column, b_row = t.b_row;
    for (Int done = 0; done < count; done++) {
        Held sums[R][V] = {};
        // Three rows share a pointer, since an address can scale a register by 1 and 2.
        const float *a[(R + 2) / 3];
        UNROLL for (int r = 0; r < R; r += 3)
            a[r / 3] = tile + done * (t.a_tile ? t.a_tile : R * a_row) + r * a_row;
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
        if constexpr (PREFETCHES) {
            Prefetcher result(R, (V - 1) * W + t.lanes, {t.c + (first + done * R) * t.c_row, t.c_row, 1});
            NO_UNROLL for (; left > STRETCH; left -= STRETCH) {
                t.next.request(t.next_lines);
                result.request(V + 1);
                NO_UNROLL for (int k = 0; k < STRETCH; k++)
                    step();
            }
        }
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

using TileKernel = void (*)(Tiles &, const float *, Int, Int);
template <int R, int V> constexpr TileKernel select_kernel() {
    if constexpr (R <= count_tile_rows(V)) return multiply_tiles<R, V, false>;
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

// The spare line keeps the tiles from sharing the cache's sets.
INLINE Int packed_tile_size(Int depth) { return depth * MAX_TILE_ROWS + LINE; }

// Copy A, whose columns are contiguous, tile by tile; each column of a tile takes MAX_TILE_ROWS floats.
KERNEL void pack_tiles(Int rows, Int depth, int tile_rows, StridedMatrix a, float *to) {
    constexpr int GROUP = 8;
    for (Int first = 0; first < depth; first += GROUP) {
        const Int count = std::min<Int>(GROUP, depth - first);
        float *target = to + first * MAX_TILE_ROWS;
        for (Int i = 0; i < rows; i += tile_rows, target += packed_tile_size(depth)) {
            const float *from = a.data + i + first * a.column;
            if (count == GROUP && i + MAX_TILE_ROWS <= rows) {
                UNROLL for (int k = 0; k < GROUP; k++)
                    store8(target + k * MAX_TILE_ROWS, load8(from + k * a.column));
                continue;
            }
            const Tail tail{int(std::min<Int>(tile_rows, rows - i))};
            for (Int k = 0; k < count; k++)
                Tail{MAX_TILE_ROWS}.write(target + k * MAX_TILE_ROWS, tail.read(from + k * a.column));
        }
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

// Compute a product whose A fits into the L2 cache. `following` is the depth of the block of B after this one.
INLINE void multiply_block(const MatrixProduct &p, bool is_large, Int following) {
    const int tile_rows = count_tile_rows(choose_vectors(divide_up(p.columns, W)));
    const Int whole_tiles = uint32_t(p.rows) / tile_rows, last_rows = p.rows - whole_tiles * tile_rows;
    const bool packs_a = p.a.row == 1 && p.depth * p.a.column > SECOND_CACHE_FLOATS && p.columns >= MIN_COLUMNS_TO_PACK;
    const bool is_b_scattered =
        p.b.row > MAX_VECTORS * W && p.depth * p.b.row > (p.b.row % W ? FIRST_CACHE_FLOATS : SECOND_CACHE_FLOATS);
    const bool packs_b = (p.b.column != 1 && p.columns > 1) || (is_b_scattered && p.rows >= MIN_ROWS_TO_PACK);
    const bool packs_edge = !HAS_MASKS && p.columns % W;

    const Int panel_size = p.depth * MAX_VECTORS * W;
    const Int packed_size = panel_size + (packs_a ? (whole_tiles + 1) * packed_tile_size(p.depth) : 0);
    float *panel = packs_a || packs_b || packs_edge ? reserve_packing(packed_size) : nullptr;
    Tiles t{p.depth, p.a, 0, nullptr, 0, nullptr, p.c_row, nullptr, p.addend_row, p.scale, W};
    if (packs_a) {
        pack_tiles(p.rows, p.depth, tile_rows, p.a, panel + panel_size);
        t.a = {panel + panel_size, 1, MAX_TILE_ROWS};
        t.a_tile = packed_tile_size(p.depth);
    }
    const Int a_tile = packs_a ? t.a_tile : tile_rows * p.a.row;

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

        TileKernel kernel = find_kernel(tile_rows, vectors);
        if (is_large && whole_tiles && vectors == MAX_VECTORS) {
            kernel = multiply_tiles<count_tile_rows(MAX_VECTORS), MAX_VECTORS, true>;
            t.next = {};
            if (j < p.columns) t.next = {p.depth, std::min<Int>(MAX_VECTORS * W, p.columns - j), p.b.from(0, j)};
            else if (following) t.next = {following, std::min<Int>(MAX_VECTORS * W, p.columns), p.b.from(p.depth, 0)};
            t.next_lines = divide_up(t.next.count_lines(), whole_tiles * divide_up(p.depth, STRETCH));
        }
        kernel(t, t.a.data, 0, whole_tiles);
        if (last_rows) find_kernel(last_rows, vectors)(t, t.a.data + whole_tiles * a_tile, p.rows - last_rows, 1);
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

// Add the elements [first, last) of a dense part to C.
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

// Beyond this depth, small results are summed pairwise: rounding errors of so many blocks would add up.
constexpr Int MAX_SERIAL_DEPTH = 16384, MAX_PAIRWISE_SIZE = 4096;

INLINE bool is_long_sum(const MatrixProduct &p) {
    return p.depth > MAX_SERIAL_DEPTH && p.rows * p.columns <= MAX_PAIRWISE_SIZE;
}

KERNEL void multiply_pairwise(const MatrixProduct &p, void (*multiply_half)(const MatrixProduct &)) {
    float part[MAX_PAIRWISE_SIZE];
    const Int middle = p.depth / 2 / LINE * LINE;
    multiply_half(take_depth(p, 0, middle));
    multiply_half(redirect(take_depth(p, middle, p.depth), part));
    add_part(p, part, 0, p.rows * p.columns);
}

}  // namespace

void multiply(const MatrixProduct &p) {
    if (p.rows <= 0 || p.columns <= 0) return;
    if (is_long_sum(p)) return multiply_pairwise(p, multiply);
    if (takes_dots(p))
        return p.columns <= p.rows ? multiply_narrow(p, 1, 1)
                                   : multiply_narrow(transpose_product(p), p.c_row, p.addend_row);
    if (p.columns == 1 && p.rows > 1 && p.a.row == 1 && p.c_row == 1 && (!p.addend || p.addend_row == 1))
        return multiply(transpose_product(p));

    const bool is_large = p.depth >= 4 * STRETCH && (p.depth + p.rows) * p.columns >= SECOND_CACHE_FLOATS / 2;
    // Short blocks are more accurate, and cost nothing while C stays in the cache.
    const Int limit = p.rows * p.columns <= SECOND_CACHE_FLOATS / 2 ? SHORT_DEPTH : BLOCK_DEPTH;
    const Int depth = choose_block(p.depth, streams_b(p) ? STREAMS : limit, W);
    const Int rows = choose_block(p.rows, depth > BLOCK_DEPTH / 2 ? BLOCK_ROWS : 2 * BLOCK_ROWS, MAX_SUMS);
    for (Int i = 0; i < p.rows; i += rows) {
        MatrixProduct block = take_block(p, i, std::min(rows, p.rows - i), 0, p.columns);
        for (Int left = p.depth; left;) {
            block.depth = std::min(depth, left);
            left -= block.depth;
            multiply_block(block, is_large, std::min(depth, left));
            if (!left) break;
            block.a = block.a.from(0, depth);
            block.b = block.b.from(depth, 0);
            block.addend = block.c;
            block.addend_row = block.c_row;
        }
    }
}

// ---- instructions ---------------------------------------------------------------------------------------------------

namespace {

void multiply_by_vectors(const MatrixProduct &p) {
    if (takes_dots(p) || streams_b(p) || !try_blas(p)) multiply(p);
}

void multiply_dense(const MatrixProduct &p) {
    if (!try_matrix_unit(p)) multiply_by_vectors(p);
}

bool skips_zero_rows = true;

template <zero_rows::Multiply MULTIPLY> void multiply_nonzero(const MatrixProduct &p) {
    if (is_long_sum(p)) multiply_pairwise(p, multiply_nonzero<MULTIPLY>);
    else if (!skips_zero_rows || !zero_rows::try_product(p, MULTIPLY)) MULTIPLY(p);
}

// What the threads divide unless another grid is clearly better. `rules/products.py` has the same numbers.
enum class Split { ROWS, COLUMNS };

// Fetching an element of an operand takes about as long as so many multiplications.
constexpr Int FETCH_COST = 2 * W;

// The threads take a long side in chunks of at least so many, and up to so many for each. Every chunk packs the other
// factor again.
constexpr Int MIN_CHUNK = 2048, MAX_CHUNKS = 8;

// The width of the grid in which threads divide a batch of results. Square shares read least of the operands.
int count_column_parts(int threads, Int batch, Int rows, Int columns, Split split) {
    int best = split == Split::COLUMNS ? threads : 1;
    if (threads <= 2) return best;
    const auto estimate = [&](int parts) {
        const Int height = divide_up(batch * rows, threads / parts), width = divide_up(columns, parts * LINE) * LINE;
        return height * width + FETCH_COST * (height + width * divide_up(height, rows));
    };
    Int lowest = estimate(best) / 8 * 7;
    for (int parts = 1; parts <= threads; parts++) {
        if (threads % parts) continue;
        if (const Int cost = estimate(parts); cost < lowest) lowest = cost, best = parts;
    }
    return best;
}

// Equal groups of threads divide the depth, as far as `parts` has room for the results of all groups but the first.
// Those are added up in a fixed order. A batch has no `parts`.
void matrix_product(Thread thread, Int batch, Int rows, Int columns, Int depth,  //
                    const float *a, Int a_batch, Int a_row, Int a_column,  //
                    const float *b, Int b_batch, Int b_row, Int b_column,  //
                    float *c, Int c_batch, Int c_row,  //
                    const float *addend, Int addend_batch, Int addend_row,  //
                    float scale, Split split, float *parts, Int parts_size) {
    const auto select = [&](Int i) {
        return MatrixProduct{rows,
                             columns,
                             depth,
                             {a + i * a_batch, a_row, a_column},
                             {b + i * b_batch, b_row, b_column},
                             c + i * c_batch,
                             c_row,
                             addend ? addend + i * addend_batch : nullptr,
                             addend_row,
                             scale};
    };
    // A matrix times its own transpose has to be symmetric, and the matrix unit treats the two factors differently.
    const auto multiply_share = a == b ? multiply_nonzero<multiply_by_vectors> : multiply_nonzero<multiply_dense>;
    if (thread.count == 1) {
        for (Int i = 0; i < batch; i++) multiply_share(select(i));
        return;
    }
    // On Intel's processors it takes more rows to pay for every thread packing all of a large B.
    if (blas.is_mkl() && batch == 1 && rows < std::min(columns, BLOCK_ROWS * thread.count) &&
        depth * columns > 4 * SECOND_CACHE_FLOATS)
        split = Split::COLUMNS;
    const Int size = rows * columns, longer = std::max(rows, columns);
    if (batch == 1 && !parts_size && longer >= 2 * MIN_CHUNK * thread.count && std::min(rows, columns) >= W) {
        const Int chunk = choose_block(longer, std::max(MIN_CHUNK, longer / MAX_CHUNKS / thread.count), 2 * LINE);
        return thread.for_chunks(divide_up(longer, chunk), [&](Int i) {
            const Int first = i * chunk, count = std::min(chunk, longer - first);
            const MatrixProduct p = select(0);
            multiply_share(longer == rows ? take_block(p, first, count, 0, columns)
                                          : take_block(p, 0, rows, first, count));
        });
    }
    int groups = std::min({Int(thread.count), parts_size / size + 1, depth});
    while (thread.count % groups) groups--;
    const int members = thread.count / groups, width = count_column_parts(members, batch, rows, columns, split);
    const Thread group{thread.index / members, groups, nullptr}, across{thread.index % width, width, nullptr};
    const Thread down{thread.index % members / width, members / width, nullptr};

    const Int lines = divide_up(columns, LINE);
    const Int left = across.first(lines) * LINE, right = std::min(columns, across.last(lines) * LINE);
    const Int top = down.first(batch * rows), bottom = down.last(batch * rows);
    for (Int i = top / rows; i * rows < bottom && top < bottom && left < right; i++) {
        MatrixProduct p = select(i);
        if (groups > 1) p = take_depth(p, group.first(depth), group.last(depth));
        if (group.index) p = redirect(p, parts + (group.index - 1) * size);
        const Int row = std::max<Int>(0, top - i * rows);
        multiply_share(take_block(p, row, std::min(rows, bottom - i * rows) - row, left, right - left));
    }
    if (groups == 1) return;
    thread.barrier();
    const Int part_lines = divide_up(size, LINE);
    const Int first = thread.first(part_lines) * LINE, last = std::min(size, thread.last(part_lines) * LINE);
    for (Int part = 0; part < groups - 1; part++) add_part(select(0), parts + part * size, first, last);
}

// The same where any of A, B and C is in half precision.
void half_product(Thread thread, Int batch, Int rows, Int columns, Int depth,  //
                  void *a, Format a_format, Int a_batch, Int a_row, Int a_column,  //
                  void *b, Format b_format, Int b_batch, Int b_row, Int b_column,  //
                  void *c, Format c_format, Int c_batch, Int c_row,  //
                  const float *addend, Int addend_batch, Int addend_row, float scale) {
    using widening::Matrix;
    const Split split = batch == 1 && rows < columns ? Split::COLUMNS : Split::ROWS;
    const int width = count_column_parts(thread.count, batch, rows, columns, split);
    const Thread across{thread.index % width, width, nullptr},
        down{thread.index / width, thread.count / width, nullptr};
    const Int lines = divide_up(columns, LINE);
    const Int left = across.first(lines) * LINE, right = std::min(columns, across.last(lines) * LINE);
    const Int top = down.first(batch * rows), bottom = down.last(batch * rows);
    for (Int i = top / rows; i * rows < bottom && top < bottom && left < right; i++) {
        const Int row = std::max<Int>(0, top - i * rows);
        widening::compute({std::min(rows, bottom - i * rows) - row, right - left, depth,
                           Matrix{a, a_format, a_row, a_column}.skip(i * a_batch).from(row, 0),
                           Matrix{b, b_format, b_row, b_column}.skip(i * b_batch).from(0, left),
                           Matrix{c, c_format, c_row, 1}.skip(i * c_batch).from(row, left),
                           addend ? addend + i * addend_batch + row * addend_row + left : nullptr, addend_row, scale},
                          a == b ? multiply_nonzero<multiply_by_vectors> : multiply_nonzero<multiply_dense>);
    }
}

// One product for each group, as of an expert's tokens. `ends` divides the rows of A and C, or else the depth; the
// factor or result that it does not divide has a matrix for each group. Rows beyond the last group are zero.
void grouped_product(Thread thread, Int groups, const int32_t *ends, bool divides_rows, Int rows, Int columns,
                     Int depth, const float *a, Int a_row, Int a_column,  //
                     const float *b, Int b_group, Int b_row, Int b_column,  //
                     float *c, Int c_group, Int c_row) {
    const Int parts = divide_up(2 * thread.count, groups),
              width = choose_block(columns, divide_up(columns, parts), LINE);
    thread.for_chunks((groups + divides_rows) * parts, [&](Int chunk) {
        const Int group = chunk / parts, left = chunk % parts * width, total = divides_rows ? rows : depth;
        const Int first = group ? ends[group - 1] : 0, last = group < groups ? ends[group] : total;
        if (!thread.check_index(last, total + 1) || !thread.check_index(first, last + 1) || left >= columns) return;
        const Int own = std::min(group, groups - 1), count = std::min(width, columns - left);
        MatrixProduct p{
            rows, columns, depth, {a, a_row, a_column}, {b + own * b_group, b_row, b_column}, c + own * c_group, c_row};
        p = divides_rows ? take_block(p, first, last - first, left, count)
                         : take_block(take_depth(p, first, last), 0, rows, left, count);
        if (group < groups && first < last) return multiply_nonzero<multiply_dense>(p);
        for (Int i = 0; i < p.rows; i++) std::fill_n(p.c + i * c_row, count, 0);
    });
}

}  // namespace

INSTRUCTION(matrix_product)
INSTRUCTION(half_product)
INSTRUCTION(grouped_product)

// One product outside a program. C is dense. The rows are usually the samples, which threads divide if there are many.
EXPORT void mh_multiply(Int rows, Int columns, Int depth, const float *a, Int a_row, Int a_column,  //
                        const float *b, Int b_row, Int b_column,  //
                        float *c, const float *addend, Int addend_row, int threads) {
    constexpr Int MIN_ROWS_PER_THREAD = 128;
    const Split split = rows >= std::min(columns, MIN_ROWS_PER_THREAD * threads) ? Split::ROWS : Split::COLUMNS;
    Run run;
    team(threads, [&](TeamMember member) {
        matrix_product({member.thread, member.threads, &run}, 1, rows, columns, depth, a, 0, a_row, a_column, b, 0,
                       b_row, b_column, c, 0, columns, addend, 0, addend_row, 1, split, nullptr, 0);
    });
}

EXPORT void mh_use_blas(const Blas *functions) { blas = functions ? *functions : Blas{}; }

EXPORT void mh_skip_zero_rows(int is_wanted) { skips_zero_rows = is_wanted; }

// Multiply and add in registers only, `rounds` times; return the number of operations. Timed, it gives the core's peak.
EXPORT int64_t mh_run_peak_flops(int64_t rounds) {
    constexpr int SUMS = 12;
    volatile float opaque = 0;
    const v x = all(opaque);
    v sums[SUMS];
    UNROLL for (int i = 0; i < SUMS; i++)
        sums[i] = all(opaque);
    _Pragma("GCC unroll 4") for (Int round = 0; round < rounds; round++) UNROLL for (int i = 0; i < SUMS; i++)
        sums[i] = sums[i] * x + x;
    UNROLL for (int i = 0; i < SUMS; i++)
        opaque = sum_lanes(sums[i]);
    return rounds * SUMS * W * 2;
}
