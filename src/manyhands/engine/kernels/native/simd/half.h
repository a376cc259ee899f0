// bfloat16 and float16 as storage formats. Rounding is to the nearest number, and ties go to the even one.
#pragma once
#include "runtime/program.h"

// As `FORMATS` in `engine/operators/half_precision.py`.
enum class Format : Int { FLOAT32, BFLOAT16, FLOAT16 };

namespace half {

typedef VECTOR(uint16_t, W) Packed;
typedef VECTOR(uint32_t, W) Bits;

// GCC's own conversions of whole vectors take several instructions.
INLINE Bits extend(Packed x) {
#if defined(__AVX512F__) && W == 16
    return (Bits)_mm512_maskz_cvtepu16_epi32(0xFFFF, (__m256i)x);
#elif defined(__AVX2__) && W == 8
    return (Bits)_mm256_cvtepu16_epi32((__m128i)x);
#else
    return __builtin_convertvector(x, Bits);
#endif
}

// Each number must fit into 16 bits.
INLINE Packed shorten(Bits x) {
#if defined(__AVX512F__) && W == 16
    return (Packed)_mm512_maskz_cvtepi32_epi16(0xFFFF, (__m512i)x);
#elif defined(__AVX2__) && W == 8
    return (Packed)_mm_packus_epi32(_mm256_castsi256_si128((__m256i)x), _mm256_extracti128_si256((__m256i)x, 1));
#else
    return __builtin_convertvector(x, Packed);
#endif
}

INLINE v round_to_bfloat16(v x) {
    const Bits bits = (Bits)x;
    return x == x ? (v)((bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000) : all(NAN);
}

template <Format F> INLINE v unpack(Packed x) {
    if constexpr (F == Format::BFLOAT16) return (v)(extend(x) << 16);
#if defined(__AVX512F__) && W == 16
    return (v)_mm512_maskz_cvtph_ps(0xFFFF, (__m256i)x);
#elif defined(__F16C__) && W == 8
    return (v)_mm256_cvtph_ps((__m128i)x);
#else
    const Bits size = extend(x) & 0x7FFF, sign = (extend(x) & 0x8000) << 16;
    const Bits denormal = (Bits)(__builtin_convertvector((vi)size, v) * 0x1p-24f);
    return (v)(sign | (size < 0x400 ? denormal : size < 0x7C00 ? (size << 13) + (112 << 23) : size << 13 | 0x7F800000));
#endif
}

template <Format F> INLINE Packed pack(v x) {
    if constexpr (F == Format::BFLOAT16) return shorten((Bits)round_to_bfloat16(x) >> 16);
#if defined(__AVX512F__) && W == 16
    return (Packed)_mm512_maskz_cvtps_ph(0xFFFF, (__m512)x, _MM_FROUND_TO_NEAREST_INT);
#elif defined(__F16C__) && W == 8
    return (Packed)_mm256_cvtps_ph((__m256)x, _MM_FROUND_TO_NEAREST_INT);
#else
    const Bits size = (Bits)x & 0x7FFFFFFF, sign = (Bits)x >> 16 & 0x8000;
    const Bits denormal = (Bits)((v)size + 0.5f) - (126 << 23);  // the last place of that sum is float16's
    const Bits normal = (size - (112 << 23) + 0xFFF + (size >> 13 & 1)) >> 13;
    const Bits unbounded = ((Bits)(x != x) & 0x200) | 0x7C00;
    return shorten(sign | (size < (113 << 23) ? denormal : size < (143 << 23) ? normal : unbounded));
#endif
}

INLINE v round_to_float16(v x) { return unpack<Format::FLOAT16>(pack<Format::FLOAT16>(x)); }

// Convert n numbers that lie `step` apart.
template <Format F> KERNEL void widen_row(const uint16_t *from, Int step, Int n, float *to) {
    Int j = 0;
    Packed x = {};
    if (step == 0) {
        const v value = unpack<F>(x + *from);
        return for_vectors(n, LAMBDA(Int k, int lanes) { store(to + k, value, lanes); });
    }
    for (; step == 1 && j + W <= n; j += W) {
        std::memcpy(&x, from + j, sizeof x);
        store(to + j, unpack<F>(x));
    }
    for (; j < n; j += W) {
        const int lanes = std::min<Int>(n - j, W);
        uint16_t items[W] = {};
        for (int i = 0; i < lanes; i++) items[i] = from[(j + i) * step];
        std::memcpy(&x, items, sizeof x);
        store(to + j, unpack<F>(x), lanes);
    }
}

template <Format F> KERNEL void narrow_row(const float *from, Int n, uint16_t *to, Int step) {
    Int j = 0;
    for (; step == 1 && j + W <= n; j += W) {
        const Packed x = pack<F>(load(from + j));
        std::memcpy(to + j, &x, sizeof x);
    }
    for (; j < n; j += W) {
        const int lanes = std::min<Int>(n - j, W);
        const Packed x = pack<F>(load(from + j, lanes));
        for (int i = 0; i < lanes; i++) to[(j + i) * step] = x[i];
    }
}

INLINE void widen_row(Format format, const uint16_t *from, Int step, Int n, float *to) {
    (format == Format::BFLOAT16 ? widen_row<Format::BFLOAT16> : widen_row<Format::FLOAT16>)(from, step, n, to);
}

INLINE void narrow_row(Format format, const float *from, Int n, uint16_t *to, Int step) {
    (format == Format::BFLOAT16 ? narrow_row<Format::BFLOAT16> : narrow_row<Format::FLOAT16>)(from, n, to, step);
}

}  // namespace half
