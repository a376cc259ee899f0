// What the instructions of a recorded step share. Sizes are run-time values: nothing is compiled for a model.
//
// An instruction is a function `void name(Thread, arguments…)`, exported by INSTRUCTION(name). Its arguments are
// integers, enums, floats and pointers, which `engine/tape/compile/encoding.py` writes as one word each. It has as
// many tasks as its work pays for, which `runtime/team.h` describes. Every instruction sees all results of the one
// before.
#pragma once
#include <algorithm>
#include <type_traits>
#include <utility>

#include "runtime/team.h"

// At least so many floats of the calling thread's own, on a cache line. They last until the next call or the task's
// end.
float *thread_scratch(Int floats);

template <class T> INLINE T argument(Word word) {
    if constexpr (std::is_pointer_v<T>) return (T)word.p;
    else if constexpr (std::is_floating_point_v<T>) return T(word.d);
    else return T(word.i);
}
template <class... A, size_t... N>
INLINE void call_with(void (*f)(Thread, A...), Thread thread, const Word *words, std::index_sequence<N...>) {
    f(thread, argument<A>(words[N])...);
}
template <class... A> INLINE void call_with(void (*f)(Thread, A...), Thread thread, const Word *words) {
    call_with(f, thread, words, std::index_sequence_for<A...>{});
}
// One letter for each argument, by which Python checks and converts it: p pointer, f float, i integer.
template <class... A> INLINE const char *letters_of(void (*)(Thread, A...)) {
    static constexpr char letters[] = {(std::is_pointer_v<A> ? 'p' : std::is_floating_point_v<A> ? 'f' : 'i')..., 0};
    return letters;
}
#define INSTRUCTION(f)                                                                                                 \
    EXPORT void mh_op_##f(Thread thread, const Word *words) { call_with(f, thread, words); }                           \
    EXPORT const char *mh_letters_##f() { return letters_of(f); }
// For an instruction that reads its words itself: a struct of 8-byte fields, or a varying number.
#define RAW_INSTRUCTION(f) EXPORT void mh_op_##f(Thread thread, const Word *words)

// ---- rows of any length: nothing beyond the end is touched ----------------------------------------------------------

#define LAMBDA(...) [&](__VA_ARGS__) __attribute__((always_inline))

INLINE vi lane_numbers() {
#if W == 8
    return vi{0, 1, 2, 3, 4, 5, 6, 7};
#else
    return vi{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
#endif
}
INLINE vi first_lanes(int lanes) { return lane_numbers() < alli(lanes); }
// The first `lanes` numbers, and zeros. AddressSanitizer does not see masked accesses, so it gets plain ones.
INLINE v load(const float *p, int lanes) {
    if (lanes == W) return load(p);
#if defined(__AVX512F__) && W == 16 && !defined(__SANITIZE_ADDRESS__)
    return (v)_mm512_maskz_loadu_ps((__mmask16)((1u << lanes) - 1), p);
#elif defined(__AVX2__) && W == 8 && !defined(__SANITIZE_ADDRESS__)
    return (v)_mm256_maskload_ps(p, (__m256i)first_lanes(lanes));
#else
    v x = {};
    for (int i = 0; i < lanes; i++) x[i] = p[i];
    return x;
#endif
}
INLINE void store(float *p, v x, int lanes) {
    if (lanes == W) return store(p, x);
#if defined(__AVX512F__) && W == 16 && !defined(__SANITIZE_ADDRESS__)
    _mm512_mask_storeu_ps(p, (__mmask16)((1u << lanes) - 1), (__m512)x);
#elif defined(__AVX2__) && W == 8 && !defined(__SANITIZE_ADDRESS__)
    _mm256_maskstore_ps(p, (__m256i)first_lanes(lanes), (__m256)x);
#else
    for (int i = 0; i < lanes; i++) p[i] = x[i];
#endif
}
INLINE v keep_lanes(v x, int lanes, float others = 0) { return lanes == W ? x : first_lanes(lanes) ? x : all(others); }

// Calls f(place, lanes) for each vector of a row of n numbers.
template <class F> INLINE void for_vectors(Int n, F f) {
    Int j = 0;
    _Pragma("GCC unroll 2") for (; j + W <= n; j += W) f(j, W);
    if (j < n) f(j, int(n - j) & (W - 1));
}

// Combines all lanes by f, pairwise.
template <class F> INLINE float reduce_lanes(v x, F f) {
#if W == 16
    x = f(x, __builtin_shufflevector(x, x, 8, 9, 10, 11, 12, 13, 14, 15, 0, 1, 2, 3, 4, 5, 6, 7));
    x = f(x, __builtin_shufflevector(x, x, 4, 5, 6, 7, 0, 1, 2, 3, 12, 13, 14, 15, 8, 9, 10, 11));
    x = f(x, __builtin_shufflevector(x, x, 2, 3, 0, 1, 6, 7, 4, 5, 10, 11, 8, 9, 14, 15, 12, 13));
    x = f(x, __builtin_shufflevector(x, x, 1, 0, 3, 2, 5, 4, 7, 6, 9, 8, 11, 10, 13, 12, 15, 14));
#else
    x = f(x, __builtin_shufflevector(x, x, 4, 5, 6, 7, 0, 1, 2, 3));
    x = f(x, __builtin_shufflevector(x, x, 2, 3, 0, 1, 6, 7, 4, 5));
    x = f(x, __builtin_shufflevector(x, x, 1, 0, 3, 2, 5, 4, 7, 6));
#endif
    return x[0];
}
INLINE float sum_lanes(v x) {
    return reduce_lanes(x, LAMBDA(v a, v b) { return a + b; });
}
// Neither propagates NaN.
INLINE v larger(v a, v b) {
#if defined(__AVX512F__) && W == 16
    return (v)_mm512_maskz_max_ps(0xFFFF, (__m512)a, (__m512)b);
#elif defined(__AVX2__) && W == 8
    return (v)_mm256_max_ps((__m256)a, (__m256)b);
#else
    return a > b ? a : b;
#endif
}
INLINE float max_lanes(v x) {
    return reduce_lanes(x, LAMBDA(v a, v b) { return larger(a, b); });
}

INLINE v square_root(v x) {
#if defined(__AVX512F__) && W == 16
    return (v)_mm512_maskz_sqrt_ps(0xFFFF, (__m512)x);
#elif defined(__AVX2__) && W == 8
    return (v)_mm256_sqrt_ps((__m256)x);
#elif defined(__ARM_NEON) && W == 8
    return join(vsqrtq_f32(split(x).low), vsqrtq_f32(split(x).high));
#else
    for (int i = 0; i < W; i++) x[i] = std::sqrt(x[i]);
    return x;
#endif
}
