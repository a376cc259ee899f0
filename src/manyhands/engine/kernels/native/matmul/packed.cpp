// The large matrix product (Goto and van de Geijn 2008). A block of A stays in the L2 cache. B, which is usually a
// weight that no cache holds, passes by in packed strips: while one is multiplied, the next arrives from memory. All
// strides in the innermost loop are constants, since with AVX2 each further instruction there costs time.
#include "matmul/stored.h"
#include "simd/tile.h"

namespace {

// Measured on Skylake-SP. With AVX2 a panel of B stays in the L1 cache, and a block of A takes 200 kB.
constexpr int ROWS = W / 2, VECTORS = 3, PANEL = VECTORS * W;
constexpr Int MAX_DEPTH = W == 16 ? 384 : 192, MAX_ROWS = 264, STRIP = 48;
// The next block of A is requested during so many of the last strips.
constexpr Int FETCHING_STRIPS = 4;
// The float32 sums of a result in half precision are kept for so many columns.
constexpr Int MAX_HALF_COLUMNS = 768;
// The terms between two requests for memory.
constexpr int STRETCH = W == 16 ? 4 : 8;
// A panel that exceeds the L1 cache is requested so many terms ahead.
constexpr int LEAD = W == 16 ? 6 : 0;
constexpr int LINE_B = 64;

// Rows of A in float32 are read where they lie. The spare line keeps copied ones from sharing the cache's sets.
constexpr Int ROW_PITCH = MAX_DEPTH + 16, TILE_SIZE = ROWS * ROW_PITCH, PANEL_SIZE = MAX_DEPTH * PANEL + 16;

// Copy A, whose columns are contiguous, into tiles [term][row].
template <Format F> KERNEL void pack_columns(const StoredProduct p, float *to) {
    constexpr Int GROUP = 4, ITEM_B = F == Format::FLOAT32 ? 4 : 2;
    static_assert(ROWS <= W && MAX_DEPTH % GROUP == 0);
    for (Int k = 0; k < p.terms.count; k += GROUP) {
        const char *from[2 * GROUP];
        UNROLL for (int g = 0; g < 2 * GROUP; g++)
            from[g] = (char *)p.a.from(p.rows.first, p.terms[std::min(k + g, p.terms.count - 1)]).data;
        float *tile = to + k * ROWS;
        const auto copy = LAMBDA(Int i, int lanes) {
            UNROLL for (int g = 0; g < GROUP; g++) {
                __builtin_prefetch(from[GROUP + g] + i * ITEM_B, 0, 2);
                const v x = load_as<F>(from[g], i, lanes);
                std::memcpy(tile + g * ROWS, &x, ROWS * sizeof(float));
            }
            tile += TILE_SIZE;
        };
        Int i = 0;
        for (; i + W <= p.rows.count; i += ROWS) copy(i, W);
        for (; i < p.rows.count; i += ROWS) copy(i, int(p.rows.count - i) & (W - 1));
    }
}

// Copy a strip of B into panels [term][column], whose last vectors zeros fill up.
template <Format F> KERNEL void pack_strip(const StoredProduct p, float *to) {
    const Int width = pad_to_vector(p.columns), depth = p.terms.count;
    const auto locate = LAMBDA(Int j) { return to + j / PANEL * PANEL_SIZE + j % PANEL; };
    if (p.b.column == 1) {
        for (Int k = 0; k < depth; k++, to += PANEL) {
            const void *from = p.b.from(p.terms[k], 0).data;
            if (p.columns == STRIP) {
                UNROLL for (Int j = 0; j < STRIP; j += W)
                    store(locate(j), load_as<F>(from, j));
                continue;
            }
            for (Int j = 0; j < width; j += W)
                store(locate(j), j + W <= p.columns ? load_as<F>(from, j) : load_as<F>(from, j, p.columns - j));
        }
        return;
    }
    for (Int j = 0; j < width; j += W) {
        const void *from = p.b.from(p.terms.first, j).data;
        float *target = locate(j);
        const auto copy = LAMBDA(Int k, Int columns, int lanes) {
            v x[W];
            UNROLL for (int i = 0; i < W; i++)
                x[i] = i < columns ? load_as<F>(from, i * p.b.column + k, lanes) : v{};
            transpose_vectors(x);
            UNROLL for (int i = 0; i < W; i++)
                store(target + (k + i) * PANEL, x[i]);
        };
        Int k = 0;
        for (; j + W <= p.columns && k + W <= depth; k += W) copy(k, W, W);
        NO_UNROLL for (; k < depth; k += W)
            copy(k, p.columns - j, std::min<Int>(W, depth - k));
    }
}

// Cache lines that the tiles request, a few at a time.
struct Lines {
    static constexpr Int CAPACITY = 4096;
    uintptr_t addresses[CAPACITY], *next = addresses, *end = addresses;

    void clear() { next = end = addresses; }
    // Add one of several equal parts of a block.
    void add(StoredMatrix x, Indices rows, Indices columns, Int part = 0, Int parts = 1) {
        if (x.column != 1) x = x.transposed(), std::swap(rows, columns);
        const Int length_B = columns.count * x.get_item_B();
        uintptr_t *to = end, *const limit = addresses + CAPACITY - length_B / LINE_B - 2;
        for (Int i = rows.count * part / parts, last = rows.count * (part + 1) / parts; i < last && to < limit; i++) {
            const auto start = uintptr_t(x.from(rows[i], columns.first).data);
            for (uintptr_t line = start & -LINE_B; line < start + length_B; line += LINE_B) {
                asm("" : "+r"(line));  // too few for vectors
                *to++ = line;
            }
        }
        end = to;
    }
};

// A panel of B, and the tiles that pass over it.
struct Panel {
    Int depth;
    // For each row: where its factors begin, and its results and addends before `column`. `addends` may be null.
    const float *const *a;
    float *const *results;
    const float *const *addends;
    float scale;
    Lines &lines;
    Int pace = 0;  // the lines that each tile requests
    const float *b = nullptr;
    Int column = 0;
    int lanes = W;  // of the last vector
};

// In an unrolled loop, GCC would move the sums from register to register, and spill some.
INLINE void add_in_place(Held &sum, float x, Held y) {
#if defined(__FMA__) && (W == 8 || defined(__AVX512F__)) && !defined(__clang__)
    Held held = sum;
    asm volatile("vfmadd231ps %2, %1, %0" : "+v"(held) : "v"(all(x)), "v"(y));
    sum = held;
#else
    add_product(sum, x, y);
#endif
}

// Compute the rows [first, last) in tiles of R rows and V vectors.
template <int R, int V, bool HAS_ROWS> KERNEL void multiply_tiles(const Panel &p, Int first, Int last) {
    constexpr int POINTERS = HAS_ROWS ? R : 1;
    NO_UNROLL for (Int i = first; i < last; i += R) {
        Held sums[R][V] = {};
        const float *a[POINTERS], *b = p.b;
        UNROLL for (int r = 0; r < POINTERS; r++)
            a[r] = p.a[i + r];
        const auto add_terms = LAMBDA(int count) {
            UNROLL for (int k = 0; k < count; k++) {
                UNROLL for (int j = 0; j < (LEAD ? V : 0); j++)
                    __builtin_prefetch(b + (k + LEAD) * PANEL + j * W);
                Held y[V];
                UNROLL for (int j = 0; j < V; j++)
                    y[j] = load_held(b + k * PANEL + j * W);
                UNROLL for (int r = 0; r < R; r++) {
                    const float x = HAS_ROWS ? a[r % POINTERS][k] : a[0][k * ROWS + r];
                    UNROLL for (int j = 0; j < V; j++)
                        add_in_place(sums[r][j], x, y[j]);
                }
            }
            UNROLL for (int r = 0; r < POINTERS; r++) {
                a[r] += HAS_ROWS ? count : count * ROWS;
                asm("" : "+r"(a[r]));
            }
            b += count * PANEL;
        };
        if constexpr (R == ROWS) {
            const float *const stop = b + p.depth / STRETCH * STRETCH * PANEL;
            for (int r = 0; r < R && b != stop; r++) {
                const float *c = p.results[i + r] + p.column;
                UNROLL for (int j = 0; j < V * W; j += 16)
                    __builtin_prefetch(c + j, 0, W == 16 ? 2 : 3);
                __builtin_prefetch(c + V * W - 1, 0, W == 16 ? 2 : 3);
                add_terms(STRETCH);
                asm("" : "+r"(r));  // or this loop is unrolled, too
            }
            uintptr_t *line = p.lines.next, *const end = line + std::min<Int>(p.pace, p.lines.end - line);
            NO_UNROLL while (b != stop) {
                if (line != end) {
                    __builtin_prefetch((void *)*line++, 0, 2);
                    if (line != end) __builtin_prefetch((void *)*line++, 0, 2);
                }
                add_terms(STRETCH);
            }
            p.lines.next = line;
        }
        NO_UNROLL while (b != p.b + p.depth * PANEL)
            add_terms(1);

        const v scale = all(p.scale);
        const Tail tail{p.lanes};
        const Int column = p.column;
        float *const *results = p.results + i;
        const auto finish = LAMBDA(const float *const *addends, bool adds) {
            UNROLL for (int r = 0; r < R; r++) {
                float *c = results[r] + column;
                const float *addend = adds ? addends[r] + column : nullptr;
                UNROLL for (int j = 0; j < V; j++) {
                    v x = release(sums[r][j]) * scale;
                    if (adds) x += j < V - 1 ? load(addend + j * W) : tail.read(addend + j * W);
                    j < V - 1 ? store(c + j * W, x) : tail.write(c + j * W, x);
                }
            }
        };
        p.addends ? finish(p.addends + i, true) : finish(nullptr, false);
    }
}

template <size_t... N>
INLINE void multiply_panel(Panel &p, Int rows, Int columns, bool has_rows, std::index_sequence<N...>) {
    static constexpr void (*kernels[])(const Panel &, Int,
                                       Int) = {multiply_tiles<N % ROWS + 1, N / ROWS / 2 + 1, N / ROWS % 2>...};
    const auto *own = kernels + ((columns - 1) / W * 2 + has_rows) * ROWS;
    const Int rest = rows % ROWS;
    p.lanes = (columns - 1) % W + 1;
    own[ROWS - 1](p, 0, rows - rest);
    if (rest) own[rest - 1](p, rows - rest, rows);
}

// Compute up to MAX_ROWS rows. `below` is the next such block, which may be empty.
void multiply_rows(const StoredProduct &p, const StoredProduct &below) {
    constexpr Int A_SIZE = MAX_ROWS * ROW_PITCH, B_SIZE = STRIP / PANEL * PANEL_SIZE;
    const Int rows = p.rows.count, sum_row = p.c.is_half() * (MAX_HALF_COLUMNS + 16);
    static thread_local Array<float> memory;
    if (const size_t size = A_SIZE + B_SIZE + MAX_ROWS * sum_row; memory.size < size) memory.resize(size);
    float *const b = memory, *const packed_a = b + B_SIZE, *a[MAX_ROWS], *results[MAX_ROWS];
    const float *addends[MAX_ROWS];
    for (Int i = 0; i < rows; i++) {
        a[i] = packed_a + i * ROW_PITCH;
        results[i] = sum_row ? packed_a + A_SIZE + i * sum_row : (float *)p.c.from(p.rows[i], 0).data;
        addends[i] = p.addend ? p.addend + p.rows[i] * p.addend_row : nullptr;
    }

    const bool has_rows = p.a.column == 1 && !p.terms.list;
    const Int depth = choose_block(p.terms.count, MAX_DEPTH, 16), strips = divide_up(p.columns, STRIP);
    // One vector does not keep the core busy, so the last strip has at least two.
    const Int last_start = std::max<Int>(divide_up(p.columns, W) - 2, 0) * W;
    const auto find_start = [&](Int s) { return s < strips ? std::min(s * STRIP, last_start) : p.columns; };
    const auto take_strip = [&](const StoredProduct &block, Int s) {
        return block.take_columns(find_start(s), find_start(s + 1) - find_start(s));
    };
    Lines lines;
    for (Int k = 0; k < p.terms.count; k += depth) {
        const StoredProduct block = p.take_terms(k, depth);
        const StoredProduct next =
            k + depth < p.terms.count ? p.take_terms(k + depth, depth) : below.take_terms(0, depth);
        if (!has_rows) FOR_FORMAT(p.a.format, pack_columns)(block, packed_a);
        for (Int i = 0; i < rows && has_rows; i++) {
            void *row = p.a.from(p.rows[i], block.terms.first).data;
            if (p.a.is_half()) half::widen_row(p.a.format, (uint16_t *)row, 1, block.terms.count, a[i]);
            else a[i] = (float *)row;
        }
        Panel panel{block.terms.count, a, results, k ? results : p.addend ? addends : nullptr, p.scale, lines};
        for (Int s = 0; s < strips; s++) {
            const StoredProduct strip = take_strip(block, s);
            FOR_FORMAT(p.b.format, pack_strip)(strip, b);
            const StoredProduct after = s + 1 < strips ? take_strip(block, s + 1) : take_strip(next, 0);
            lines.clear();
            if (after.rows.count > 0) lines.add(after.b, after.terms, {after.columns});
            if (const Int parts = std::min<Int>(strips, FETCHING_STRIPS), part = s - (strips - parts);
                part >= 0 && next.rows.count > 0)
                lines.add(next.a, next.rows, next.terms, part, parts);
            panel.pace =
                divide_up(lines.end - lines.next, std::max<Int>(rows / ROWS, 1) * divide_up(strip.columns, PANEL));
            for (Int j = 0; j < strip.columns; j += PANEL) {
                panel.b = b + j / PANEL * PANEL_SIZE, panel.column = find_start(s) + j;
                multiply_panel(panel, rows, std::min<Int>(PANEL, strip.columns - j), has_rows,
                               std::make_index_sequence<2 * ROWS * VECTORS>{});
            }
        }
    }
    for (Int i = 0; i < rows && sum_row; i++) p.write_row(i, results[i]);
}

}  // namespace

void multiply_packed(const StoredProduct &p) {
    const Int height = choose_block(p.rows.count, MAX_ROWS, ROWS);
    const Int width = p.c.is_half() ? choose_block(p.columns, MAX_HALF_COLUMNS, STRIP) : p.columns;
    for (Int j = 0; j < p.columns; j += width) {
        const StoredProduct part = p.take_columns(j, width);
        for (Int i = 0; i < p.rows.count; i += height)
            multiply_rows(part.take_rows(i, height), part.take_rows(i + height, height));
    }
}
