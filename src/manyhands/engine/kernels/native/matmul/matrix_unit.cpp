// The matrix unit multiplies only bfloat16, with sums in float32, but 16 times as fast as the vector units. A float32
// is exactly the sum of three such parts. Of the nine products of two numbers' parts, three are below float32's
// rounding, so six give the result (Henry, Tang & Heinecke 2019, arXiv:1904.06376). Weights that were published in
// bfloat16 have only one part, and take three.
//
// A block of the smaller factor is split once, and stays in the L2 cache. The larger one, usually the weights, passes
// by in strips. The vector units split the next strip while the matrix unit multiplies this one, so weights are read
// where they lie, once, and no packed copy of them has to be kept.
#include "matmul/matrix_unit.h"

#include "simd/lanes.h"

#if defined(__AVX512F__) && W == 16 && defined(__linux__) && (__GNUC__ >= 11 || __clang_major__ >= 12)

namespace {

bool is_enabled = false;

// A strip has so many rows of A or columns of B, its items. A step covers so many terms of their sums.
constexpr Int ITEMS = 32, TERMS = 32;
// In floats: a tile has 16 lines. A step of a strip has the high, middle and low parts, each as two tiles of 16 items.
constexpr Int TILE = 16 * W, PART = 2 * TILE, STEP = 3 * PART;
// The most steps of a strip, and of all strips of the block that stays in the cache, which then takes 1.2 MB.
constexpr Int MAX_STEPS = 24, MAX_BLOCK_STEPS = 192;
// Splitting takes longer than the unit saves on a product with fewer rows, columns or terms, or with less work.
constexpr Int MIN_ITEMS = 48, MIN_TERMS = 48, MIN_WORK = 1 << 20;

// ---- splitting ------------------------------------------------------------------------------------------------------

// Items with terms. One of the two strides is 1.
struct Factor {
    const float *data;
    Int items, terms, item, term;

    Factor take(Int first_item, Int max_items, Int first_term, Int max_terms) const {
        return {data + first_item * item + first_term * term, std::clamp<Int>(items - first_item, 0, max_items),
                std::min(max_terms, terms - first_term), item, term};
    }
};

// What splitting has seen of some numbers.
struct Survey {
    v largest = {};
    vi bits = {};

    // The unit turns denormal numbers into zero, and the parts of an infinity would be NaN. Within these limits nothing
    // overflows, and what is lost lies far below the rounding of the largest terms.
    bool is_in_range() const {
        const float x = max_lanes(largest);
        return x == 0 || (x >= 0x1p-50f && x <= 0x1p50f);
    }
    bool has_one_part() const { return !_mm512_test_epi32_mask((__m512i)bits, _mm512_set1_epi32(0xFFFF)); }
};

typedef VECTOR(uint32_t, W) vu;
INLINE v round_to_part(v x) { return (v)(((vu)x + 0x8000) & 0xFFFF0000); }

// Write one line of each of the first parts. A lane holds a pair of terms, i and i + 16 in both factors.
template <int PARTS> INLINE void split_pairs(v first, v second, float *to, Survey &survey) {
    constexpr int LARGER_MAGNITUDE = 0b1011;
    const __m512 larger = _mm512_range_ps((__m512)first, (__m512)second, LARGER_MAGNITUDE);
    survey.largest = (v)_mm512_range_ps((__m512)survey.largest, larger, LARGER_MAGNITUDE);
    survey.bits |= (vi)first | (vi)second;
    UNROLL for (int part = 0; part < PARTS; part++) {
        const bool is_last = part == PARTS - 1;
        const v x = is_last ? first : round_to_part(first), y = is_last ? second : round_to_part(second);
        store(to + part * PART, (v)((vu)x >> 16 | ((vu)y & 0xFFFF0000)));
        first -= x, second -= y;
    }
}

INLINE v load_or_zeros(const float *p, Int lanes) { return Tail{int(std::clamp<Int>(lanes, 0, W))}.read(p); }

// Splits a strip bit by bit. The lines of the unit's left tiles are items, and those of its right tiles pairs of terms.
// So a factor with contiguous terms is a left one without any transposing, and one with contiguous items a right one.
template <bool IS_LEFT, int PARTS> struct Splitter {
    Factor from;
    float *to;
    // The same place in the next strip is requested from memory meanwhile.
    Int ahead = ITEMS * from.item;
    Int steps = divide_up(from.terms, TERMS);
    // A round splits two lines: those of an item in two steps, or of a pair of terms for all items.
    Int rounds = !from.items ? 0 : IS_LEFT ? ITEMS : steps * W;
    Int round = 0, step = 0;
    Survey survey = {};

    Int count_calls() const { return IS_LEFT ? rounds * divide_up(steps, 2) : rounds; }

    __attribute__((always_inline)) void advance() {
        if (round == rounds) return;
        if constexpr (IS_LEFT) {
            const float *x = from.data + round * from.item + step * TERMS;
            float *line = to + step * STEP + round * W;
            const Int terms = round < from.items ? from.terms - step * TERMS : 0;
            UNROLL for (int i = 0; i < 4; i++)
                __builtin_prefetch(x + ahead + i * W, 0, 2);
            if (terms >= 2 * TERMS) {
                split_pairs<PARTS>(load(x), load(x + W), line, survey);
                split_pairs<PARTS>(load(x + 2 * W), load(x + 3 * W), line + STEP, survey);
            } else
                for (Int i = 0; i < std::min<Int>(2, steps - step); i++)
                    split_pairs<PARTS>(load_or_zeros(x + i * TERMS, terms - i * TERMS),
                                       load_or_zeros(x + i * TERMS + W, terms - i * TERMS - W), line + i * STEP,
                                       survey);
            if ((step += 2) >= steps) step = 0, round++;
        } else {
            const Int term = round + (round & -W);
            const float *x = from.data + term * from.term, *y = x + W * from.term;
            float *line = to + round / W * STEP + round % W * W;
            UNROLL for (int i = 0; i < 2; i++)
                __builtin_prefetch(x + ahead + i * W + W - 1, 0, 2),
                    __builtin_prefetch(y + ahead + i * W + W - 1, 0, 2);
            UNROLL for (int i = 0; i < 2; i++)
                __builtin_prefetch(x + 2 * from.term + i * W), __builtin_prefetch(y + 2 * from.term + i * W);
            if (from.items == ITEMS && term + W < from.terms) {
                split_pairs<PARTS>(load(x), load(y), line, survey);
                split_pairs<PARTS>(load(x + W), load(y + W), line + TILE, survey);
            } else
                for (Int i = 0; i < ITEMS; i += W)
                    split_pairs<PARTS>(load_or_zeros(x + i, term < from.terms ? from.items - i : 0),
                                       load_or_zeros(y + i, term + W < from.terms ? from.items - i : 0), line + i * W,
                                       survey);
            round++;
        }
    }
    __attribute__((always_inline)) void finish() {
        while (round < rounds) advance();
    }
};

// Transpose each tile of a strip, which turns left tiles into right ones and back.
KERNEL void transpose_tiles(float *tiles, Int steps) {
    for (float *tile = tiles; tile < tiles + steps * STEP; tile += TILE) transpose_strip(W, W, tile, W, tile, W);
}

// Split a whole strip into left or right tiles.
template <bool IS_LEFT> KERNEL Survey split_strip(const Factor &from, float *to) {
    Splitter<IS_LEFT, 3> splitter{from, to};
    splitter.finish();
    return splitter.survey;
}

// ---- multiplying ----------------------------------------------------------------------------------------------------

// Registers 0 to 3 hold the sums, 4 and 5 the left tiles, and 6 and 7 the right ones.
#define LOAD_TILE(n, p) asm volatile("tileloadd (%0,%1,1), %%tmm" #n::"r"(p), "r"(Int(64)))
#define STORE_TILE(n, p) asm volatile("tilestored %%tmm" #n ", (%0,%1,1)" ::"r"(p), "r"(Int(64)) : "memory")
#define ADD_PRODUCT(sums, left, right) asm volatile("tdpbf16ps %tmm" #right ", %tmm" #left ", %tmm" #sums)

INLINE void configure_tiles() {
    struct alignas(64) {
        uint8_t palette = 1, reserved[15] = {};
        uint16_t line_bytes[16] = {64, 64, 64, 64, 64, 64, 64, 64};
        uint8_t lines[16] = {16, 16, 16, 16, 16, 16, 16, 16};
    } configuration;
    asm volatile("ldtilecfg %0" ::"m"(configuration));
}

// Add the products of one part of each factor. A null part is in the registers already.
INLINE void multiply_parts(const float *left, const float *right) {
    if (left) LOAD_TILE(4, left);
    if (right) LOAD_TILE(6, right);
    ADD_PRODUCT(0, 4, 6);
    if (left && !right) {
        ADD_PRODUCT(1, 4, 7);
        LOAD_TILE(5, left + TILE);
        ADD_PRODUCT(2, 5, 6);
    } else {
        if (left) LOAD_TILE(5, left + TILE);
        ADD_PRODUCT(2, 5, 6);
        LOAD_TILE(7, right + TILE);
        ADD_PRODUCT(1, 4, 7);
    }
    ADD_PRODUCT(3, 5, 7);
}

// Write up to 16 × 16 results from a tile, which has a line for each of their rows, or columns if `is_transposed`.
INLINE void write_tile(const MatrixProduct &p, Int row, Int column, const float *tile, bool is_transposed) {
    if (row >= p.rows || column >= p.columns) return;
    const Int rows = p.rows - row, c_row = p.c_row, addend_row = p.addend_row;
    const Tail tail{int(std::min<Int>(W, p.columns - column))};
    const v scale = all(p.scale);
    const float *addend = p.addend ? p.addend + row * addend_row + column : nullptr;
    float *c = p.c + row * c_row + column;
    v x[W];
    UNROLL for (int i = 0; i < W; i++)
        x[i] = load(tile + i * W);
    if (is_transposed) transpose_vectors(x);
    UNROLL for (int i = 0; i < W; i++)
        if (i < rows)
            tail.write(c + i * c_row, addend ? x[i] * scale + tail.read(addend + i * addend_row) : x[i] * scale);
}

// The results of two strips, before they are written.
struct Sums {
    alignas(64) float tiles[4 * TILE];
    Int row = 0, column = 0;
    int written = 4;
};

KERNEL void write_next_tile(const MatrixProduct &p, Sums &sums, bool is_transposed) {
    const int n = sums.written++, left = n / 2 * W, right = n % 2 * W;
    write_tile(p, sums.row + (is_transposed ? right : left), sums.column + (is_transposed ? left : right),
               sums.tiles + n * TILE, is_transposed);
}

// Compute the product of one passing strip, of B if `passes_b`, and the block that stays. Meanwhile split the
// next strip into as many parts as this one has, and return its survey.
template <bool IS_LEFT, int PARTS>
KERNEL Survey multiply_strip(const MatrixProduct &p, bool passes_b, const float *strip, const float *block,
                             const Factor &next, float *next_strip) {
    Splitter<IS_LEFT, PARTS> splitter{next, next_strip};
    const Int steps = divide_up(p.depth, TERMS), strips = divide_up(passes_b ? p.rows : p.columns, ITEMS);
    constexpr int PAUSES = PARTS == 1 ? 2 : 4;
    const Int calls = splitter.count_calls(), pauses = strips * steps * PAUSES;
    Int owed = 0;
    const auto pause = LAMBDA() {
        for (owed += calls; owed > 0; owed -= pauses) splitter.advance();
    };
    const auto multiply = LAMBDA(const float *passing, const float *staying) {
        IS_LEFT ? multiply_parts(passing, staying) : multiply_parts(staying, passing);
    };
    const bool is_transposed = passes_b == IS_LEFT;
    Sums sums;
    for (Int i = 0; i < strips; i++) {
        const Int row = passes_b ? i * ITEMS : 0, column = passes_b ? 0 : i * ITEMS;
        const Int last_row = std::min(p.rows, row + ITEMS), rows_per_step = divide_up(ITEMS, steps);
        Int requested = row;
        asm volatile("tilezero %%tmm0; tilezero %%tmm1; tilezero %%tmm2; tilezero %%tmm3" ::: "memory");
        for (const float *x = strip; x < strip + steps * STEP; x += STEP, block += STEP) {
            if (!x || !block) __builtin_unreachable();
            // Five of the six products keep a factor in the registers. The parts of a number meet in an order in which
            // their sum is exact, so a product with 1 changes no bit.
            multiply(x, block + 2 * PART);
            pause();
            multiply(nullptr, block + PART);
            pause();
            if constexpr (PARTS == 1) multiply(nullptr, block);
            else multiply(x + PART, nullptr);
            for (const Int end = std::min(last_row, requested + rows_per_step); requested < end; requested++) {
                UNROLL for (int j : {0, W, 2 * W - 1})
                    __builtin_prefetch(p.c + requested * p.c_row + column + j, 1, 2);
            }
            if (sums.written < 4) write_next_tile(p, sums, is_transposed);
            if constexpr (PARTS == 1) continue;
            multiply(nullptr, block);
            pause();
            multiply(x, nullptr);
            pause();
            multiply(x + 2 * PART, nullptr);
        }
        while (sums.written < 4) write_next_tile(p, sums, is_transposed);
        STORE_TILE(0, sums.tiles);
        STORE_TILE(1, sums.tiles + TILE);
        STORE_TILE(2, sums.tiles + 2 * TILE);
        STORE_TILE(3, sums.tiles + 3 * TILE);
        sums.row = row, sums.column = column, sums.written = 0;
    }
    while (sums.written < 4) write_next_tile(p, sums, is_transposed);
    splitter.finish();
    return splitter.survey;
}

Factor get_factor(const MatrixProduct &p, bool is_b) {
    if (is_b) return {p.b.data, p.columns, p.depth, p.b.column, p.b.row};
    return {p.a.data, p.rows, p.depth, p.a.row, p.a.column};
}

// Compute a product whose staying factor fits into the cache.
template <bool IS_LEFT> void multiply_block(const MatrixProduct &p, bool passes_b) {
    static thread_local Array<float> memory;
    if (!memory.size) memory.resize((MAX_BLOCK_STEPS + 2 * MAX_STEPS) * STEP);
    const Factor passing = get_factor(p, passes_b), staying = get_factor(p, !passes_b);
    const Int steps = divide_up(p.depth, TERMS), strip_size = steps * STEP;
    float *strip = memory, *next_strip = strip + strip_size, *block = next_strip + strip_size;

    for (Int i = 0; i < staying.items; i += ITEMS) {
        const Factor from = staying.take(i, ITEMS, 0, p.depth);
        float *to = block + i / ITEMS * strip_size;
        const bool is_left = from.term == 1;
        if (!(is_left ? split_strip<true>(from, to) : split_strip<false>(from, to)).is_in_range()) return multiply(p);
        if (is_left == IS_LEFT) transpose_tiles(to, steps);
    }
    Survey survey = split_strip<IS_LEFT>(passing.take(0, ITEMS, 0, p.depth), strip);
    for (Int i = 0; i < passing.items; i += ITEMS) {
        const Int items = std::min(ITEMS, passing.items - i);
        const MatrixProduct part =
            passes_b ? take_block(p, 0, p.rows, i, items) : take_block(p, i, items, 0, p.columns);
        const Factor next = passing.take(i + items, ITEMS, 0, p.depth);
        if (!survey.is_in_range()) {
            multiply(part);
            survey = split_strip<IS_LEFT>(next, next_strip);
        } else if (survey.has_one_part()) {
            survey = multiply_strip<IS_LEFT, 1>(part, passes_b, strip, block, next, next_strip);
            if (!survey.has_one_part()) split_strip<IS_LEFT>(next, next_strip);
        } else survey = multiply_strip<IS_LEFT, 3>(part, passes_b, strip, block, next, next_strip);
        std::swap(strip, next_strip);
    }
}

}  // namespace

bool has_matrix_unit() { return is_enabled; }

bool try_matrix_unit(const MatrixProduct &p) {
    if (!is_enabled || std::min(p.rows, p.columns) < MIN_ITEMS || p.depth < MIN_TERMS) return false;
    if (p.rows * p.columns * p.depth < MIN_WORK) return false;
    if ((p.a.row != 1 && p.a.column != 1) || (p.b.row != 1 && p.b.column != 1)) return false;

    const bool passes_b = p.columns >= p.rows;
    const bool is_left = get_factor(p, passes_b).term == 1;
    const auto multiply_part = is_left ? multiply_block<true> : multiply_block<false>;
    // Each term of a right strip lies in a page of its own, and all those compete for a few sets of the cache.
    const Int depth = choose_block(p.depth, (is_left ? MAX_STEPS : MAX_STEPS / 2) * TERMS, TERMS);
    const Int items = std::min(p.rows, p.columns);
    const Int block = choose_block(items, MAX_BLOCK_STEPS / divide_up(depth, TERMS) * ITEMS, ITEMS);
    configure_tiles();
    for (Int i = 0; i < items; i += block) {
        const Int count = std::min(block, items - i);
        const MatrixProduct part =
            passes_b ? take_block(p, i, count, 0, p.columns) : take_block(p, 0, p.rows, i, count);
        for (Int k = 0; k < p.depth; k += depth) {
            const MatrixProduct terms = take_depth(part, k, std::min(p.depth, k + depth));
            multiply_part(k ? accumulate(terms) : terms, passes_b);
        }
    }
    asm volatile("tilerelease");
    return true;
}

// Returns whether products use the matrix unit from now on.
EXPORT int mh_use_matrix_unit(int is_wanted) { return is_enabled = is_wanted && request_matrix_unit(); }

#else

bool has_matrix_unit() { return false; }
bool try_matrix_unit(const MatrixProduct &) { return false; }
EXPORT int mh_use_matrix_unit(int) { return 0; }

#endif
