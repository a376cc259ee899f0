// Vectors of W floats by the compiler's own extension: 8 wide for AVX2 and NEON, 16 wide for AVX-512, from one source.
//
// Three rules that the kernels follow, each worth a speed-up of up to 1.4:
// * a kernel whose sums fill the registers is a function of its own (KERNEL): inlined into a long one, they are spilled
//   * a vector that several sums need is held in a register (HOLD): compilers like to load it anew for each
//   * loops over sums are unrolled whole (UNROLL), the loop around them is not
#pragma once
#include <cmath>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#if defined(__AVX2__)
#include <immintrin.h>
#elif defined(__ARM_NEON)
#include <arm_neon.h>
#endif

#include "runtime/system.h"

#ifndef W
#if defined(__AVX512F__)
#define W 16
#else
#define W 8
#endif
#endif

#define VECTOR(type, n) __attribute__((vector_size(sizeof(type) * (n)))) type
typedef VECTOR(float, W) v;
typedef VECTOR(int32_t, W) vi;
typedef VECTOR(float, 8) v8;
typedef VECTOR(int32_t, 8) vi8;
#define INLINE static inline __attribute__((always_inline))
#define KERNEL static __attribute__((noinline))
#define UNROLL _Pragma("GCC unroll 32")
#define NO_UNROLL _Pragma("GCC unroll 1")
#if defined(__AVX512F__) || (defined(__AVX2__) && W == 8)
#define HOLD(x) asm("" : "+v"(x))
#else
#define HOLD(x)
#endif
// GCC has this from version 12 on. Its older form takes the lanes as a vector of integers, such as a comparison gives.
#if !defined(__clang__) && __GNUC__ < 12
#define __builtin_shufflevector(a, b, ...) __builtin_shuffle(a, b, (decltype((a) == (b)){__VA_ARGS__}))
#endif

// Use these only behind pointers: given an unaligned variable, clang 14 assumes that the stack is aligned.
typedef v unaligned_v __attribute__((aligned(4), may_alias));
typedef v8 unaligned_v8 __attribute__((aligned(4), may_alias));
INLINE v load(const float *p) { return *(const unaligned_v *)p; }
INLINE void store(float *p, v x) { *(unaligned_v *)p = x; }
INLINE v8 load8(const float *p) { return *(const unaligned_v8 *)p; }
INLINE void store8(float *p, v8 x) { *(unaligned_v8 *)p = x; }
// `all` and its variants broadcast a scalar to every lane.
INLINE v8 all8(float x) { return v8{x, x, x, x, x, x, x, x}; }
INLINE vi8 alli8(int x) { return vi8{x, x, x, x, x, x, x, x}; }
#if W == 8
INLINE v all(float x) { return all8(x); }
INLINE vi alli(int x) { return alli8(x); }
#else
INLINE v all(float x) { return v{x, x, x, x, x, x, x, x, x, x, x, x, x, x, x, x}; }
INLINE vi alli(int x) { return vi{x, x, x, x, x, x, x, x, x, x, x, x, x, x, x, x}; }
#endif

#if defined(__ARM_NEON)
// The two registers of a vector.
struct Halves {
    float32x4_t low, high;
};
INLINE Halves split(v8 x) { return __builtin_bit_cast(Halves, x); }
INLINE v8 join(float32x4_t low, float32x4_t high) { return __builtin_bit_cast(v8, (Halves{low, high})); }

// Transposes a 4×4 block in registers.
INLINE void transpose(float32x4_t (&r)[4]) {
    const float32x4x2_t even = vzipq_f32(r[0], r[2]), odd = vzipq_f32(r[1], r[3]);
    UNROLL for (int i = 0; i < 2; i++)
        r[2 * i] = vzip1q_f32(even.val[i], odd.val[i]), r[2 * i + 1] = vzip2q_f32(even.val[i], odd.val[i]);
}
#endif

// ReLU that propagates NaN.
INLINE v relu(v x) { return x < all(0) ? all(0) : x; }

INLINE int pad_to_vector(int n) { return (n + W - 1) / W * W; }

INLINE float sum(v x) {
    float t[W];
    store(t, x);
    for (int half = W / 2; half; half /= 2)
        for (int i = 0; i < half; i++) t[i] += t[i + half];
    return t[0];
}

// e^x = (1 + rest) · power to about 2 units in the last place, by a polynomial of degree 7 on ±ln 2 / 2 (that of
// Cephes).
// x is clamped to ±87; NaN propagates.
struct Exponential {
    v rest, power;
};
INLINE Exponential exponential_parts(v x) {
    const v bounded = x > all(87.f) ? all(87.f) : x < all(-87.f) ? all(-87.f) : x;
    const vi e = __builtin_convertvector(bounded * all(1.44269504f) + all(200.5f), vi) - 200;
    const v n = __builtin_convertvector(e, v);
    const v r = bounded - n * all(0.693359375f) + n * all(2.12194440e-4f);
    v p = all(1.9875691500e-4f);
    p = p * r + all(1.3981999507e-3f);
    p = p * r + all(8.3334519073e-3f);
    p = p * r + all(4.1665795894e-2f);
    p = p * r + all(1.6666665459e-1f);
    p = p * r + all(5.0000001201e-1f);
    return {x == x ? p * r * r + r : x, (v)((e + 127) << 23)};
}
INLINE v exponential(v x) {
    const Exponential e = exponential_parts(x);
    return e.rest * e.power + e.power;
}

// Transposes an 8×8 block in registers.
INLINE void transpose(v8 (&r)[8]) {
#if defined(__AVX2__)
    __m256 a[8], b[8];
    UNROLL for (int i = 0; i < 8; i += 2) {
        a[i] = _mm256_unpacklo_ps((__m256)r[i], (__m256)r[i + 1]);
        a[i + 1] = _mm256_unpackhi_ps((__m256)r[i], (__m256)r[i + 1]);
    }
    UNROLL for (int i = 0; i < 8; i += 4) {
        b[i] = _mm256_shuffle_ps(a[i], a[i + 2], 0x44), b[i + 1] = _mm256_shuffle_ps(a[i], a[i + 2], 0xEE);
        b[i + 2] = _mm256_shuffle_ps(a[i + 1], a[i + 3], 0x44), b[i + 3] = _mm256_shuffle_ps(a[i + 1], a[i + 3], 0xEE);
    }
    UNROLL for (int i = 0; i < 4; i++) {
        r[i] = (v8)_mm256_permute2f128_ps(b[i], b[i + 4], 0x20);
        r[i + 4] = (v8)_mm256_permute2f128_ps(b[i], b[i + 4], 0x31);
    }
#elif defined(__ARM_NEON)
    float32x4_t blocks[2][2][4];
    UNROLL for (int i = 0; i < 8; i++)
        blocks[i / 4][0][i % 4] = split(r[i]).low, blocks[i / 4][1][i % 4] = split(r[i]).high;
    UNROLL for (int i = 0; i < 4; i++)
        transpose(blocks[i / 2][i % 2]);
    UNROLL for (int i = 0; i < 8; i++)
        r[i] = join(blocks[0][i / 4][i % 4], blocks[1][i / 4][i % 4]);
#else
    float t[8][8];
    for (int i = 0; i < 8; i++) memcpy(t[i], &r[i], sizeof t[i]);
    for (int i = 0; i < 8; i++)
        for (int j = 0; j < 8; j++) r[i][j] = t[j][i];
#endif
}

// to[j][i] = from[i][j], or += with ADD, for rows × columns floats; rows are `stride` and `to_stride` apart.
template <bool ADD = false>
static void transpose(int rows, int columns, const float *from, size_t stride, float *to, size_t to_stride) {
    int i = 0;
    for (; i + 8 <= rows; i += 8) {
        int j = 0;
        for (; j + 8 <= columns; j += 8) {
            v8 r[8];
            UNROLL for (int k = 0; k < 8; k++)
                r[k] = load8(from + (i + k) * stride + j);
            transpose(r);
            UNROLL for (int k = 0; k < 8; k++) {
                float *at = to + (j + k) * to_stride + i;
                store8(at, ADD ? load8(at) + r[k] : r[k]);
            }
        }
        for (; j < columns; j++)
            for (int k = 0; k < 8; k++)
                to[j * to_stride + i + k] = from[(i + k) * stride + j] + (ADD ? to[j * to_stride + i + k] : 0);
    }
    for (; i < rows; i++)
        for (int j = 0; j < columns; j++)
            to[j * to_stride + i] = from[i * stride + j] + (ADD ? to[j * to_stride + i] : 0);
}

#if defined(__AVX2__)
struct SetLaneTable {  // for each mask of eight lanes, the indices of the set lanes, one per byte
    uint64_t of[256];
    constexpr SetLaneTable() : of{} {
        for (int mask = 0; mask < 256; mask++)
            for (int lane = 0, at = 0; lane < 8; lane++)
                if (mask >> lane & 1) of[mask] |= (uint64_t)lane << 8 * at++;
    }
};
static constexpr SetLaneTable SET_LANES;
#endif

// Appends the (number, place) pairs whose number is nonzero and returns their count. Always writes eight of each.
INLINE int compress(v8 number, vi8 place, float *numbers, int32_t *places) {
#if defined(__AVX2__)
    const int mask = _mm256_movemask_ps(_mm256_cmp_ps((__m256)number, _mm256_setzero_ps(), _CMP_NEQ_UQ));
    const __m256i lanes = _mm256_cvtepu8_epi32(_mm_cvtsi64_si128((long long)SET_LANES.of[mask]));
    _mm256_storeu_ps(numbers, _mm256_permutevar8x32_ps((__m256)number, lanes));
    _mm256_storeu_si256((__m256i *)places, _mm256_permutevar8x32_epi32((__m256i)place, lanes));
    return __builtin_popcount(mask);
#else
    int n = 0;
    for (int i = 0; i < 8; i++) {
        numbers[n] = number[i], places[n] = place[i];
        n += number[i] != 0;
    }
    return n;
#endif
}

// An owning, zero-initialized, cache-line-aligned array. One more vector may be read and written past its end.
template <class T> struct Array : Allocated {
    T *data = nullptr;
    size_t size = 0;
    Array() = default;
    Array(const Array &) = delete;
    Array &operator=(const Array &) = delete;
    ~Array() { free_lines(data); }
    void resize(size_t n) {  // discards the contents
        free_lines(data);
        const size_t bytes = (n * sizeof(T) + 4 * W * 4 + 63) / 64 * 64;
        data = (T *)allocate_lines(bytes);
        memset((void *)data, 0, bytes);
        size = n;
    }
    void clear() { memset((void *)data, 0, size * sizeof(T)); }
    T &operator[](size_t i) { return data[i]; }
    const T &operator[](size_t i) const { return data[i]; }
    operator T *() { return data; }
    operator const T *() const { return data; }
};
