// The instructions for matrix products: what they leave out, how threads divide the rest, and which routine computes
// it.
#include "matmul/blas.h"
#include "matmul/matrix_unit.h"
#include "matmul/staged.h"
#include "matmul/zero_rows.h"
#include "runtime/team.h"

namespace {

constexpr int LINE = 16;  // floats in a cache line

bool skips_zero_rows = true;

template <bool USES_UNIT> void multiply_plain(const MatrixProduct &p) {
    if (is_long_sum(p.rows, p.columns, p.depth)) return multiply_pairwise(p, multiply_plain<USES_UNIT>);
    if (USES_UNIT && try_matrix_unit(p)) return;
    if (is_thin(p) || !suits_mkl(p) || !try_blas(p)) multiply(p);
}

void multiply_by_accelerate(const MatrixProduct &p) {
    if (is_long_sum(p.rows, p.columns, p.depth)) return multiply_pairwise(p, multiply_by_accelerate);
    if (!try_blas(p)) multiply(p);
}

using Multiply = void (*)(const MatrixProduct &);

// Judges a whole product, so that more threads with their smaller shares do not take it away from Accelerate. A matrix
// times its own transpose has to be symmetric, and Intel's matrix unit treats the two factors differently.
Multiply choose_kernel(Int rows, Int columns, Int depth, bool may_be_symmetric) {
    if (suits_accelerate(rows, columns, depth)) return multiply_by_accelerate;
    return may_be_symmetric ? multiply_plain<false> : multiply_plain<true>;
}

void multiply_share(const StoredProduct &p, Multiply plain) {
    if (p.rows.count <= 0 || p.columns <= 0) return;
    if (p.is_plain()) return plain(p.as_plain());
    const bool has_unit = has_matrix_unit() || (blas.sgemm && !blas.is_mkl());
    suits_packing(p) && !has_unit ? multiply_packed(p) : staged::compute(p, plain);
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

// How threads divide a product. Equal groups of them divide the depth, as far as `parts` has room for the results of
// all groups but the first. Those are added up in a fixed order.
struct Division {
    Multiply plain;
    Split split = Split::ROWS;
    float *parts = nullptr;
    Int parts_size = 0;
};

// Return a thread's share of the columns, in whole cache lines.
INLINE StoredProduct share_columns(const StoredProduct &p, Share thread) {
    const Int lines = divide_up(p.columns, LINE), left = thread.first(lines) * LINE;
    return p.take_columns(left, thread.last(lines) * LINE - left);
}

INLINE StoredProduct share_rows(const StoredProduct &p, Share thread) {
    return p.take_rows(thread.first(p.rows.count), thread.last(p.rows.count) - thread.first(p.rows.count));
}

void multiply_together(Thread &thread, const StoredProduct &p, Division division) {
    const Int rows = p.rows.count, columns = p.columns, depth = p.terms.count;
    if (thread.count == 1 || !rows) return multiply_share(p, division.plain);
    // It takes so many rows to pay for every thread packing all of a large B.
    constexpr Int MIN_OWN_ROWS = 264, MAX_CACHED_FLOATS = 262144;
    if (rows < std::min(columns, MIN_OWN_ROWS * thread.count) && (depth * columns > MAX_CACHED_FLOATS || p.rows.list))
        division.split = Split::COLUMNS;
    const Int size = rows * columns, longer = std::max(rows, columns);
    if (!division.parts_size && longer >= 2 * MIN_CHUNK * thread.count && std::min(rows, columns) >= W) {
        const Int chunk = choose_block(longer, std::max(MIN_CHUNK, longer / MAX_CHUNKS / thread.count), 2 * LINE);
        if (!thread.is_due()) return;
        return thread.for_chunks(divide_up(longer, chunk), [&](Int i) {
            multiply_share(longer == rows ? p.take_rows(i * chunk, chunk) : p.take_columns(i * chunk, chunk),
                           division.plain);
        });
    }
    int groups = p.rows.list ? 1 : std::min({Int(thread.count), division.parts_size / size + 1, depth});
    while (thread.count % groups) groups--;
    const int members = thread.count / groups, width = count_column_parts(members, 1, rows, columns, division.split);
    const Share group{thread.index / members, groups}, across{thread.index % width, width};
    const Share down{thread.index % members / width, members / width};

    StoredProduct own = groups > 1 ? p.take_terms(group.first(depth), group.last(depth) - group.first(depth)) : p;
    if (group.index)
        own.c = {division.parts + (group.index - 1) * size, Format::FLOAT32, columns, 1}, own.addend = nullptr;
    if (thread.is_due()) multiply_share(share_columns(share_rows(own, down), across), division.plain);
    if (groups == 1 || thread.ends_phase()) return;
    const Int lines = divide_up(size, LINE), first = thread.first(lines) * LINE,
              last = std::min(size, thread.last(lines) * LINE);
    for (Int part = 0; part < groups - 1; part++) add_part(p.as_plain(), division.parts + part * size, first, last);
}

// Compute the product without its zeros. If there are flags, the rows whose flag is zero may become zeros.
void multiply_needed(Thread thread, const StoredProduct &whole, const Division &division, const float *live = nullptr) {
    const Int rows = whole.rows.count, depth = whole.terms.count;
    const bool seeks_zeros = skips_zero_rows && rows * whole.columns * depth >= zero_rows::MIN_WORK;
    if (!live && !seeks_zeros) return multiply_together(thread, whole, division);
    StoredProduct p = whole;
    if (live) p.rows = zero_rows::select(p.rows, LAMBDA(Int i) { return live[i] == 0; });
    else if (is_long_sum(rows, p.columns, depth)) return multiply_together(thread, p, division);
    else if (p.a.column == 1) p.rows = zero_rows::find_rows(thread, p);
    else p.terms = zero_rows::find_terms(thread, p);
    if (thread.has_ended_phase()) return;
    // Zero times infinity is NaN, and stays so: one of the zero rows shows whether the others have to be computed.
    p.rows.count += p.rows.list && !live;
    multiply_together(thread, p, division);
    if (!p.rows.list) return;

    StoredProduct rest = whole;
    rest.rows = {rows - p.rows.count, p.rows.count, p.rows.list};
    rest = share_rows(rest, thread);
    if (!live) {
        if (thread.ends_phase()) return;
        if (!zero_rows::is_finite(p.c.from(p.rows[p.rows.count - 1], 0), p.columns))
            return multiply_share(rest, division.plain);
    }
    for (Int i = 0; i < rest.rows.count; i++)
        rest.write_row(i, p.addend && !live ? p.addend + rest.rows[i] * p.addend_row : nullptr);
}

constexpr Thread ALONE{{0, 1}, nullptr};

// A batch has neither `parts` nor `live`, and a result in half precision no `parts`. `live` needs contiguous rows of A.
void matrix_product(Thread thread, Int batch, Int rows, Int columns, Int depth,  //
                    void *a, Format a_format, Int a_batch, Int a_row, Int a_column,  //
                    void *b, Format b_format, Int b_batch, Int b_row, Int b_column,  //
                    void *c, Format c_format, Int c_batch, Int c_row,  //
                    const float *addend, Int addend_batch, Int addend_row,  //
                    float scale, Split split, float *parts, Int parts_size, const float *live) {
    const StoredProduct first{{rows},
                              columns,
                              {depth},
                              {a, a_format, a_row, a_column},
                              {b, b_format, b_row, b_column},
                              {c, c_format, c_row, 1},
                              addend,
                              addend_row,
                              scale};
    const Multiply plain = choose_kernel(rows, columns, depth, a == b);
    if (batch == 1) return multiply_needed(thread, first, {plain, split, parts, parts_size}, live);
    const int width = count_column_parts(thread.count, batch, rows, columns, split);
    const StoredProduct own = share_columns(first, {thread.index % width, width});
    const Share down{thread.index / width, thread.count / width};
    const Int top = down.first(batch * rows), bottom = down.last(batch * rows);
    for (Int i = top / rows; i * rows < bottom; i++) {
        const Int row = std::max<Int>(0, top - i * rows);
        StoredProduct p = own.take_rows(row, bottom - i * rows - row);
        p.a = p.a.skip(i * a_batch), p.b = p.b.skip(i * b_batch), p.c = p.c.skip(i * c_batch);
        if (addend) p.addend += i * addend_batch;
        multiply_needed(ALONE, p, {plain});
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
        const Multiply plain = choose_kernel(p.rows, columns, p.depth, false);
        if (group < groups && first < last) return multiply_needed(ALONE, to_stored(p), {plain});
        for (Int i = 0; i < p.rows; i++) std::fill_n(p.c + i * c_row, count, 0);
    });
}

}  // namespace

INSTRUCTION(matrix_product)
INSTRUCTION(grouped_product)

// One product outside a program. C is dense. The rows are usually the samples, which threads divide if there are many.
EXPORT void mh_multiply(Int rows, Int columns, Int depth, const float *a, Int a_row, Int a_column,  //
                        const float *b, Int b_row, Int b_column,  //
                        float *c, const float *addend, Int addend_row, int threads) {
    constexpr Int MIN_ROWS_PER_THREAD = 128;
    const Split split = rows >= std::min(columns, MIN_ROWS_PER_THREAD * threads) ? Split::ROWS : Split::COLUMNS;
    team(threads, [&](Thread thread) {
        const MatrixProduct p{rows,    columns, depth,     {a, a_row, a_column}, {b, b_row, b_column}, c,
                              columns, addend,  addend_row};
        multiply_needed(thread, to_stored(p), {choose_kernel(rows, columns, depth, a == b), split});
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
