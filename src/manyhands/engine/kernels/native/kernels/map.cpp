// Fused elementwise formulas and reductions. A list of steps is interpreted once for each tile of the iteration space,
// so that intermediate values stay in the L1 cache. `engine/tape/compile/map_encoding.py` writes the structs of this
// file.
#include "simd/gelu.h"
#include "simd/half.h"

namespace {

constexpr int MAX_DIMS = 6, ROWS = MAX_DIMS - 2, COLUMNS = MAX_DIMS - 1;
constexpr int MAX_SLOTS = 64, MAX_OPERANDS = 5;
// Steps take up to so many vectors at a time, and a scalar operand is that long.
constexpr int MAX_UNROLL = 4;
// A reduction's float32 partial results move on to float64 after so many terms each, on average.
constexpr Int MAX_FLOAT_TERMS = 128;
// Of one thread. On Skylake-SP, prefetching gains 10 to 30 % well above this, and loses as much well below it.
constexpr Int MIN_PREFETCHED_FLOATS = 1 << 20;

INLINE v truth(vi condition) { return condition ? all(1) : all(0); }
INLINE v maximum(v a, v b) { return a != a ? a : math::at_least(b, a); }
INLINE v minimum(v a, v b) { return a != a ? a : math::at_most(b, a); }

// Each step: its name, how many vectors it takes at a time, and its result for the operands a, b and c. The bounds of
// `clamp` must not be NaN.
// clang-format off
#define FORMULAS(X)                                     \
    X(copy, 4, a)                                       \
    X(add, 4, a + b)                                    \
    X(sub, 4, a - b)                                    \
    X(mul, 4, a * b)                                    \
    X(div, 2, a / b)                                    \
    X(fma, 4, a * b + c)                                \
    X(max, 4, maximum(a, b))                            \
    X(min, 4, minimum(a, b))                            \
    X(clamp, 4, math::at_most(math::at_least(a, b), c)) \
    X(abs, 4, math::abs(a))                             \
    X(lt, 4, truth(a < b))                              \
    X(le, 4, truth(a <= b))                             \
    X(eq, 4, truth(a == b))                             \
    X(ne, 4, truth(a != b))                             \
    X(where, 4, a != 0 ? b : c)                         \
    X(floor, 1, math::floor(a))                         \
    X(round, 1, math::round(a))                         \
    X(trunc, 1, math::trunc(a))                         \
    X(to_bfloat16, 4, half::round_to_bfloat16(a))       \
    X(to_float16, 4, half::round_to_float16(a))         \
    X(sqrt, 1, square_root(a))                          \
    X(exp, 2, math::exp(a))                             \
    X(expm1, 1, math::expm1(a))                         \
    X(log, 1, math::log(a))                             \
    X(log1p, 1, math::log1p(a))                         \
    X(pow, 1, math::pow(a, b))                          \
    X(sin, 1, math::sin(a))                             \
    X(cos, 1, math::cos(a))                             \
    X(erf, 1, math::erf(a))                             \
    X(lgamma, 1, math::lgamma(a))                       \
    X(digamma, 1, math::digamma(a))                     \
    X(relu, 4, math::at_least(a, 0))                    \
    X(relu_backward, 4, b <= c ? all(0) : a)            \
    X(tanh, 2, math::tanh(a))                           \
    X(tanh_backward, 4, a * (1 - b * b))                \
    X(sigmoid, 2, math::sigmoid(a))                     \
    X(silu, 4, math::silu(a))                           \
    X(silu_backward, 4, a * math::silu_slope(b))        \
    X(gelu, 4, gelu(a))                                 \
    X(gelu_backward, 4, a * gelu_slope(b))              \
    X(gelu_tanh, 4, gelu_tanh(a))                       \
    X(gelu_tanh_backward, 4, a * gelu_tanh_slope(b))
// clang-format on

// Steps that do the work of two: second(first(a, b, c), d, e), which saves a pass over the tile.
// clang-format off
#define PAIRS(X)                                                                                        \
    X(fma, relu) X(fma, clamp) X(fma, add) X(add, relu) X(add, add) X(add, mul) X(add, relu_backward) \
    X(add, tanh_backward) X(sub, mul) X(mul, mul) X(mul, add) X(mul, relu_backward) X(relu, mul)      \
    X(tanh_backward, mul) X(tanh_backward, add) X(add, to_bfloat16) X(mul, to_bfloat16)
// clang-format on

// The codes of the formulas follow, then those of the pairs.
enum Code : Int { LOAD, STORE, REDUCE };

enum Kind : Int {
    REGISTER,  // a tile of the thread's own; steps load it from memory and store it, if it has an address
    DIRECT,  // float32 whose tiles are contiguous in memory
    REPEATED,  // an input whose rows are equal: a register that is loaded when its place in memory changes
    SCALAR,  // an input with one value for a whole tile
    CONSTANT,  // `factor`
    SUM,  // a dense float32 result, times `factor`, with strides of zero for the reduced dims
    MAXIMUM,
};
enum Type : Int { FLOAT32, BOOL, UINT8, INT64, FLOAT64, BFLOAT16, FLOAT16 };
INLINE Format get_half_format(Type type) { return type == BFLOAT16 ? Format::BFLOAT16 : Format::FLOAT16; }

struct Slot {
    Kind kind;
    Type type;
    void *memory;
    Int place;  // where its register begins in the thread's scratch; for a reduction, the size of the result
    double factor;  // for BOOL, the value of true
    Int stride[MAX_DIMS];
};
struct Step {
    Code code;
    Int to, operands[MAX_OPERANDS];
};
// One thread's part of a reduction: the results from `begin` to `end`.
struct Partial {
    float *recent;
    double *earlier;  // meaningful once `has_earlier`
    Int begin, end, pending_terms;
    bool has_earlier;
};
// Followed by its slots, then its steps. A tile of several rows has all columns. The reductions are the last slots.
struct Map {
    Int shape[MAX_DIMS], tile_rows, tile_columns, slots, reductions, steps, register_floats;
    Partial *partials;  // room for each reduction of each thread
};

struct Operand {
    float *p;
    Int step;  // 0 for a scalar, else 1
};

// The memory of the next tiles that a step requests while it computes. A tile is about a page, at whose end the
// processor's own prefetching stops.
struct Prefetches {
    const uintptr_t *first, *last;
};

template <int COUNT, class F> INLINE void apply(Int n, const Step &step, const Operand *at, Prefetches next, F f) {
    float *to = at[step.to].p;
    Operand x[MAX_OPERANDS];
    UNROLL for (int k = 0; k < MAX_OPERANDS; k++)
        x[k] = at[step.operands[k]];
    const auto compute = LAMBDA(Int j, int lanes) {
        const auto get = LAMBDA(int k) { return load(x[k].p + j, lanes); };
        return f(get(0), get(1), get(2), get(3), get(4));
    };
    for (Int done_B = 0; n >= COUNT * W; n -= COUNT * W, to += COUNT * W) {
        if (__builtin_expect(next.first != next.last, false)) {
            NO_UNROLL for (const uintptr_t *p = next.first; p != next.last; p++) UNROLL
                for (int i = 0; i < COUNT * W * 4; i += 64) __builtin_prefetch((void *)(*p + done_B + i), 0, 2);
            done_B += COUNT * W * 4;
        }
        v results[COUNT];
        UNROLL for (int i = 0; i < COUNT; i++)
            results[i] = compute(i * W, W);
        UNROLL for (int i = 0; i < COUNT; i++)
            store(to + i * W, results[i]);
        UNROLL for (int k = 0; k < MAX_OPERANDS; k++)
            x[k].p += x[k].step * COUNT * W;
    }
    NO_UNROLL for (Int j = 0; j < n; j += W) {
        const int lanes = std::min<Int>(n - j, W);
        store(to + j, compute(j, lanes), lanes);
    }
}

// Keeps the compiler from joining a product and a sum of two operators, which torch rounds one by one.
INLINE v rounded(v x) {
#if defined(__AVX2__)
    HOLD(x);
#else
    asm("" : "+m"(x));
#endif
    return x;
}

#define FORMULA_FUNCTION(name, unroll, result)                                                                         \
    INLINE v compute_##name(v a, [[maybe_unused]] v b, [[maybe_unused]] v c) { return result; }                        \
    void apply_##name(Int n, const Step &step, const Operand *at, Prefetches next) {                                   \
        apply<unroll>(n, step, at, next, LAMBDA(v a, v b, v c, v, v) { return compute_##name(a, b, c); });             \
    }
#define PAIR_FUNCTION(first, second)                                                                                   \
    void apply_##first##_then_##second(Int n, const Step &step, const Operand *at, Prefetches next) {                  \
        apply<4>(                                                                                                      \
            n, step, at, next,                                                                                         \
            LAMBDA(v a, v b, v c, v d, v e) { return compute_##second(rounded(compute_##first(a, b, c)), d, e); });    \
    }
FORMULAS(FORMULA_FUNCTION)
PAIRS(PAIR_FUNCTION)

#define FORMULA_ADDRESS(name, unroll, result) apply_##name,
#define PAIR_ADDRESS(first, second) apply_##first##_then_##second,
constexpr void (*FUNCTIONS[])(Int, const Step &, const Operand *,
                              Prefetches) = {FORMULAS(FORMULA_ADDRESS) PAIRS(PAIR_ADDRESS)};

// ---- between strided memory and tiles -------------------------------------------------------------------------------

INLINE void copy_row(const float *from, Int n, float *to) {
    for_vectors(n, LAMBDA(Int j, int lanes) { store(to + j, load(from + j, lanes), lanes); });
}

template <class T, class F>
INLINE void load_rows(const Slot &slot, Int offset, Int rows, Int n, float *__restrict to, F convert) {
    const Int step = slot.stride[COLUMNS], row_step = slot.stride[ROWS];
    const T *first = (const T *)slot.memory + offset;
    for (Int row = 0; row < rows; row++, to += n) {
        const T *__restrict from = first + row * row_step;
        if (step == 0) {
            const v x = all(convert(*from));
            for_vectors(n, LAMBDA(Int j, int lanes) { store(to + j, x, lanes); });
        } else if (step != 1) {
            _Pragma("GCC unroll 4") for (Int j = 0; j < n; j++) to[j] = convert(from[j * step]);
        } else if constexpr (std::is_same_v<T, float>) {
            copy_row(from, n, to);
        } else {
            for (Int j = 0; j < n; j++) to[j] = convert(from[j]);
        }
    }
}

void load_mask(const uint8_t *__restrict from, Int n, float factor, float *__restrict to) {
    Int j = 0;
#if defined(__AVX512F__) && W == 16
    for_vectors(
        n, LAMBDA(Int k, int lanes) {
            const __m128i bytes = _mm_maskz_loadu_epi8((__mmask16)((1u << lanes) - 1), from + k);
            store(to + k, (v)_mm512_maskz_mov_ps(_mm_test_epi8_mask(bytes, bytes), (__m512)all(factor)), lanes);
        });
    j = n;
#elif defined(__AVX2__) && W == 8
    for (; j + W <= n; j += W)
        store(to + j,
              (vi)_mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i *)(from + j))) > 0 ? all(factor) : all(0));
#endif
    for (; j < n; j++) to[j] = from[j] ? factor : 0;
}

void load_tile(const Slot &slot, Int offset, Int rows, Int n, float *to) {
    if (slot.stride[ROWS] == n * slot.stride[COLUMNS]) n *= rows, rows = 1;
    const float factor = slot.factor;
    const auto cast = [](auto x) { return float(x); };
    switch (slot.type) {
    case FLOAT32:
        return load_rows<float>(slot, offset, rows, n, to, cast);
    case UINT8:
        return load_rows<uint8_t>(slot, offset, rows, n, to, cast);
    case INT64:
        return load_rows<int64_t>(slot, offset, rows, n, to, cast);
    case FLOAT64:
        return load_rows<double>(slot, offset, rows, n, to, cast);
    case BFLOAT16:
    case FLOAT16:
        for (Int row = 0; row < rows; row++)
            half::widen_row(get_half_format(slot.type),
                            (const uint16_t *)slot.memory + offset + row * slot.stride[ROWS], slot.stride[COLUMNS], n,
                            to + row * n);
        return;
    case BOOL:
        if (slot.stride[COLUMNS] != 1)
            return load_rows<uint8_t>(slot, offset, rows, n, to, [=](uint8_t x) { return x ? factor : 0; });
        for (Int row = 0; row < rows; row++)
            load_mask((const uint8_t *)slot.memory + offset + row * slot.stride[ROWS], n, factor, to + row * n);
    }
}

void store_mask(const float *__restrict from, Int n, Int step, uint8_t *__restrict to) {
#if defined(__AVX512F__) && W == 16
    if (step == 1)
        return for_vectors(
            n, LAMBDA(Int j, int lanes) {
                const __mmask16 is_set = _mm512_cmpneq_ps_mask((__m512)load(from + j, lanes), _mm512_setzero_ps());
                _mm_mask_storeu_epi8(to + j, (__mmask16)((1u << lanes) - 1), _mm_maskz_set1_epi8(is_set, 1));
            });
#endif
    for (Int j = 0; j < n; j++) to[j * step] = from[j] != 0;
}

void store_tile(const Slot &slot, Int offset, Int rows, Int n, const float *__restrict from) {
    const Int step = slot.stride[COLUMNS], row_step = slot.stride[ROWS];
    const Type type = slot.type;
    void *memory = slot.memory;
    if (row_step == n * step) n *= rows, rows = 1;
    for (Int row = 0; row < rows; row++, from += n, offset += row_step) {
        if (type == FLOAT32) {
            float *to = (float *)memory + offset;
            if (step == 1) copy_row(from, n, to);
            else _Pragma("GCC unroll 4") for (Int j = 0; j < n; j++) to[j * step] = from[j];
        } else if (type == BOOL) {
            store_mask(from, n, step, (uint8_t *)memory + offset);
        } else if (type != INT64) {
            half::narrow_row(get_half_format(type), from, n, (uint16_t *)memory + offset, step);
        } else {
            Int *to = (Int *)memory + offset;
            NO_UNROLL for (Int j = 0; j < n; j++)
                to[j * step] = std::abs(from[j]) < 0x1p63f ? Int(from[j]) : INT64_MIN;
        }
    }
}

// ---- reductions -----------------------------------------------------------------------------------------------------

struct Sum {
    static constexpr float NEUTRAL = 0;
    template <class T> INLINE T join(T a, T b) { return a + b; }
};
struct Maximum {
    static constexpr float NEUTRAL = -INFINITY;
    template <class T> INLINE T join(T a, T b) { return a != a ? a : a > b ? a : b; }
};

// Joins `count` vectors that lie `step` apart.
template <class R> INLINE v join_vectors(const float *x, Int count, Int step, int lanes) {
    v a = all(R::NEUTRAL), b = a, c = a, d = a;
    Int i = 0;
    for (; i + 4 <= count; i += 4) {
        a = R::join(a, load(x + i * step, lanes)), b = R::join(b, load(x + (i + 1) * step, lanes));
        c = R::join(c, load(x + (i + 2) * step, lanes)), d = R::join(d, load(x + (i + 3) * step, lanes));
    }
    for (; i < count; i++) a = R::join(a, load(x + i * step, lanes));
    return count < 4 ? a : R::join(R::join(a, b), R::join(c, d));
}

template <class R> void move_to_float64(Partial &partial) {
    for (Int i = 0; i < partial.end - partial.begin; i++) {
        partial.earlier[i] =
            partial.has_earlier ? R::join(partial.earlier[i], double(partial.recent[i])) : partial.recent[i];
        partial.recent[i] = R::NEUTRAL;
    }
    partial.has_earlier = true;
    partial.pending_terms = 0;
}

template <class R> void reduce_tile(const Slot &slot, Int offset, Int rows, Int n, const float *x, Partial &partial) {
    if (partial.pending_terms >= MAX_FLOAT_TERMS * (partial.end - partial.begin)) move_to_float64<R>(partial);
    float *to = partial.recent + (offset - partial.begin);
    const Int row_step = slot.stride[ROWS];
    if (slot.stride[COLUMNS] == 0) {
        if (row_step == 0) n *= rows, rows = 1;
        const int rest = n % W;
        for (Int row = 0; row < rows; row++, x += n) {
            v lanes = join_vectors<R>(x, n / W, W, W);
            if (rest) lanes = R::join(lanes, keep_lanes(load(x + n - rest, rest), rest, R::NEUTRAL));
            to[row * row_step] =
                R::join(to[row * row_step], reduce_lanes(lanes, LAMBDA(v a, v b) { return R::join(a, b); }));
        }
        partial.pending_terms += rows;
    } else if (row_step == 0 && rows > 1) {
        for_vectors(
            n, LAMBDA(Int j, int lanes) {
                store(to + j, R::join(load(to + j, lanes), join_vectors<R>(x + j, rows, n, lanes)), lanes);
            });
        partial.pending_terms += n;
    } else {  // the result is dense, so rows that are kept follow each other
        for_vectors(
            rows * n,
            LAMBDA(Int j, int lanes) { store(to + j, R::join(load(to + j, lanes), load(x + j, lanes)), lanes); });
        partial.pending_terms += rows * n;
    }
}

// Leaves a thread's whole part in `recent`.
template <class R> void close_partial(Partial &partial) {
    if (!partial.has_earlier) return;
    for (Int i = 0; i < partial.end - partial.begin; i++)
        partial.recent[i] = R::join(partial.earlier[i], double(partial.recent[i]));
}

// Writes this thread's share of the result. The threads' parts lie `step` apart.
template <class R> void finish_reduction(Thread thread, const Slot &slot, const Partial *partials, Int step) {
    const Int first = thread.first(slot.place), last = thread.last(slot.place);
    float *result = (float *)slot.memory;
    const float factor = slot.factor;
    if (thread.count == 1)
        return for_vectors(
            last, LAMBDA(Int j, int lanes) { store(result + j, load(partials->recent + j, lanes) * factor, lanes); });
    std::fill(result + first, result + last, R::NEUTRAL);
    for (int other = 0; other < thread.count; other++) {
        const Partial &partial = partials[other * step];
        for (Int i = std::max(first, partial.begin); i < std::min(last, partial.end); i++)
            result[i] = R::join(result[i], partial.recent[i - partial.begin]);
    }
    for (Int i = first; i < last; i++) result[i] *= factor;
}

// ---- the walk over tiles --------------------------------------------------------------------------------------------

// The index of a tile's first element.
struct Position {
    Int index[MAX_DIMS] = {};

    Position(const Map &map, const Int *tile_counts, Int tile) {
        for (int dim = COLUMNS; tile && dim >= 0; dim--) index[dim] = tile % tile_counts[dim], tile /= tile_counts[dim];
        index[ROWS] *= map.tile_rows, index[COLUMNS] *= map.tile_columns;
    }
    void advance(const Map &map) {
        for (int dim = COLUMNS; dim >= 0; dim--) {
            index[dim] += dim == COLUMNS ? map.tile_columns : dim == ROWS ? map.tile_rows : 1;
            if (index[dim] < map.shape[dim]) return;
            index[dim] = 0;
        }
    }
    Int offset(const Slot &slot) const {
        Int offset = index[ROWS] * slot.stride[ROWS] + index[COLUMNS] * slot.stride[COLUMNS];
        if (index[0] | index[1] | index[2] | index[3])
            for (int dim = 0; dim < ROWS; dim++) offset += index[dim] * slot.stride[dim];
        return offset;
    }
};

// Returns the range of results that the tiles from `first` to `last`, inclusive, add to.
Partial bound_partial(const Map &map, const Slot &slot, const Position &first, const Position &last) {
    int dim = 0;
    while (dim < COLUMNS && map.shape[dim] == 1) dim++;
    if (slot.stride[dim] == 0) return {nullptr, nullptr, 0, slot.place, 0, false};
    const Int extent = dim == COLUMNS ? map.tile_columns : dim == ROWS ? map.tile_rows : 1;
    const Int end = std::min(last.index[dim] + extent, map.shape[dim]);
    return {nullptr, nullptr, first.index[dim] * slot.stride[dim], end * slot.stride[dim], 0, false};
}

INLINE Int round_to_lines(Int floats) { return (floats + 15) / 16 * 16; }
INLINE void fill_scalar(float *to, float x) {
    UNROLL for (int i = 0; i < MAX_UNROLL; i++)
        store(to + i * W, all(x));
}

// Returns how many operands and results each step requests ahead; none if they may well be in a cache.
INLINE Int count_prefetches(const Map &map, const Slot *slots, const Step *steps, Int tiles) {
    const Int floats = tiles * map.tile_rows * map.tile_columns;
    if (floats * map.slots < MIN_PREFETCHED_FLOATS) return 0;
    const Int streams = std::count_if(slots, slots + map.slots, [](const Slot &x) { return x.kind == DIRECT; });
    const Int formulas = std::count_if(steps, steps + map.steps, [](const Step &x) { return x.code > REDUCE; });
    return formulas && floats * streams >= MIN_PREFETCHED_FLOATS ? (streams + formulas - 1) / formulas : 0;
}

void run_tiles(const Map &map, Position position, Int tiles, float *registers, Partial *partials) {
    const Slot *slots = (const Slot *)(&map + 1);
    const Step *steps = (const Step *)(slots + map.slots);
    const Int operands = map.slots - map.reductions;
    Operand at[MAX_SLOTS];
    Int loaded_offset[MAX_SLOTS];
    for (Int s = 0; s < operands; s++) {
        at[s] = {registers + slots[s].place, slots[s].kind != SCALAR && slots[s].kind != CONSTANT};
        loaded_offset[s] = -1;
        if (slots[s].kind == CONSTANT) fill_scalar(at[s].p, slots[s].factor);
    }
    const Int streams_per_step = count_prefetches(map, slots, steps, tiles);
    for (; tiles; tiles--, position.advance(map)) {
        uintptr_t addresses[MAX_SLOTS], *end = addresses;
        if (streams_per_step) {
            Position following = position;
            following.advance(map);
            for (Int s = 0; s < operands; s++)
                if (slots[s].kind == DIRECT) *end++ = (uintptr_t)slots[s].memory + 4 * following.offset(slots[s]);
        }
        Prefetches next{addresses, addresses};
        const Int rows = std::min(map.tile_rows, map.shape[ROWS] - position.index[ROWS]);
        const Int n = std::min(map.tile_columns, map.shape[COLUMNS] - position.index[COLUMNS]);
        for (Int s = 0; s < operands; s++) {
            const Slot &slot = slots[s];
            if (slot.kind == REGISTER || slot.kind == CONSTANT) continue;
            const Int offset = position.offset(slot);
            if (slot.kind == DIRECT) at[s].p = (float *)slot.memory + offset;
            else if (std::exchange(loaded_offset[s], offset) == offset) continue;
            else if (slot.kind == REPEATED) load_tile(slot, offset, map.tile_rows, n, at[s].p);
            else if (slot.type == FLOAT32) fill_scalar(at[s].p, ((const float *)slot.memory)[offset]);
            else load_tile(slot, offset, 1, MAX_UNROLL * W, at[s].p);
        }
        for (const Step *step = steps; step < steps + map.steps; step++) {
            if (step->code > REDUCE) {
                next = {next.last, next.last + std::min<Int>(streams_per_step, end - next.last)};
                FUNCTIONS[step->code - REDUCE - 1](rows * n, *step, at, next);
                continue;
            }
            const Slot &slot = slots[step->to];
            const Int offset = position.offset(slot);
            float *x = at[step->operands[0]].p;
            if (step->code == LOAD) load_tile(slot, offset, rows, n, x);
            else if (step->code == STORE) store_tile(slot, offset, rows, n, x);
            else
                (slot.kind == SUM ? reduce_tile<Sum> : reduce_tile<Maximum>)(slot, offset, rows, n, x,
                                                                             partials[step->to - operands]);
        }
    }
}

// Fails the run, as an index out of range does, unless there are no violations.
void check_zero(Thread thread, const float *violations) { thread.check_index(*violations != 0, 1); }

}  // namespace

INSTRUCTION(check_zero)

#define FORMULA_NAME(name, unroll, result) " " #name
#define PAIR_NAME(first, second) " " #first "+" #second
EXPORT const char *mh_map_step_names() { return "load store reduce" FORMULAS(FORMULA_NAME) PAIRS(PAIR_NAME); }

// Computes a task's tiles, and leaves what they add to each of the `results` in its `partials`.
INLINE void run_task(Thread thread, const Map &map, const Slot *results, Partial *partials) {
    prepare_gelu();
    Int tile_counts[MAX_DIMS], tiles = 1;
    for (int dim = 0; dim < MAX_DIMS; dim++) {
        const Int size = map.shape[dim], extent = dim == COLUMNS ? map.tile_columns : dim == ROWS ? map.tile_rows : 1;
        tiles *= tile_counts[dim] = size == extent ? 1 : (size + extent - 1) / extent;
    }
    const Int first = thread.first(tiles), last = thread.last(tiles);
    const Position start(map, tile_counts, first);

    Int floats = 0;
    for (Int r = 0; r < map.reductions; r++) {
        partials[r] =
            first < last ? bound_partial(map, results[r], start, Position(map, tile_counts, last - 1)) : Partial{};
        floats += 3 * round_to_lines(partials[r].end - partials[r].begin);
    }
    float *registers = thread_scratch(map.register_floats + floats + 1);
    float *spare = thread.count > 1 && floats ? thread.keep(floats) : registers + map.register_floats;
    for (Int r = 0; r < map.reductions; r++) {
        const Int size = round_to_lines(partials[r].end - partials[r].begin);
        partials[r].recent = spare;
        partials[r].earlier = (double *)(spare + size);
        for (Int j = 0; j < size; j += W)
            store(spare + j, all(results[r].kind == SUM ? Sum::NEUTRAL : Maximum::NEUTRAL));
        spare += 3 * size;
    }

    run_tiles(map, start, last - first, registers, partials);

    for (Int r = 0; r < map.reductions; r++)
        (results[r].kind == SUM ? close_partial<Sum> : close_partial<Maximum>)(partials[r]);
    if (thread.count > 1) std::copy_n(partials, map.reductions, map.partials + thread.index * map.reductions);
}

RAW_INSTRUCTION(map) {
    const Map &map = *(const Map *)words;
    const Slot *results = (const Slot *)(&map + 1) + map.slots - map.reductions;
    Partial partials[MAX_SLOTS];
    if (thread.is_due()) run_task(thread, map, results, partials);
    if (!map.reductions || thread.ends_phase()) return;
    for (Int r = 0; r < map.reductions; r++) {
        const Partial *parts = (thread.count > 1 ? map.partials : partials) + r;
        (results[r].kind == SUM ? finish_reduction<Sum> : finish_reduction<Maximum>)(thread, results[r], parts,
                                                                                     map.reductions);
    }
}
