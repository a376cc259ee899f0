// Dropout's masks and exponential noise from torch's own Mersenne Twister (MT19937), with the generator's state as
// torch would leave it.
//
// `bernoulli_(p)` takes two words for each element. The low 21 bits of the first and all of the second make a number of
// 53 bits, which is compared with p · 2⁵³. So the second word matters only if the first ties, and is tempered only
// then.
#include "simd/functions.h"

namespace {

using math::vu;

constexpr Int STATE_WORDS = 624, MIDDLE_WORD = 397;
// So many states are generated at a time.
constexpr Int MAX_BLOCKS = 6;
// So many elements are compared at a time.
constexpr Int GROUP = 4 * W;
constexpr uint32_t HIGH_BITS = (1u << 21) - 1, TWIST = 0x9908B0DFu;

// The beginning of `torch.get_rng_state()`.
struct Generator {
    uint64_t seed;
    int32_t left, is_seeded;  // left: one more than the words that remain
    uint64_t next, state[STATE_WORDS];
};

INLINE vu load_words(const uint32_t *p) {
    vu x;
    memcpy(&x, p, sizeof x);
    return x;
}

INLINE vu twist(vu word, vu next, vu middle) {
    const vu x = middle ^ (((word ^ next) & 0x80000000u) ^ next) >> 1;
#if defined(__AVX512F__) && W == 16
    const __mmask16 is_odd = _mm512_test_epi32_mask((__m512i)next, _mm512_set1_epi32(1));
    return (vu)_mm512_mask_xor_epi32((__m512i)x, is_odd, (__m512i)x, _mm512_set1_epi32(int(TWIST)));
#else
    return x ^ (-(next & 1) & TWIST);
#endif
}

// Continues the sequence that begins with a state by n words.
KERNEL void extend_sequence(uint32_t *words, Int n) {
#if W == 16
    // Loads across cache lines are slower than shifting whole vectors.
    constexpr Int BELOW_MIDDLE = MIDDLE_WORD - 13;
    vu word = load_words(words), middle = load_words(words + BELOW_MIDDLE);
    _Pragma("GCC unroll 3") for (Int k = 0; k < n; k += W) {
        vu next = load_words(words + k + W), above = load_words(words + k + BELOW_MIDDLE + W);
        HOLD(next);
        HOLD(above);
        const vu x = twist(
            word, __builtin_shufflevector(word, next, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16),
            __builtin_shufflevector(middle, above, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28));
        memcpy(words + k + STATE_WORDS, &x, sizeof x);
        word = next, middle = above;
    }
#else
    _Pragma("GCC unroll 2") for (Int k = 0; k < n; k += W) {
        const vu x = twist(load_words(words + k), load_words(words + k + 1), load_words(words + k + MIDDLE_WORD));
        memcpy(words + k + STATE_WORDS, &x, sizeof x);
    }
#endif
}

template <class T> INLINE T temper(T y) {
    y ^= y >> 11;
    y ^= y << 7 & 0x9D2C5680u;
    y ^= y << 15 & 0xEFC60000u;
    return y ^ y >> 18;
}

KERNEL void compare_exactly(const uint32_t *words, Int n, uint64_t threshold, uint8_t *mask) {
    NO_UNROLL for (Int i = 0; i < n; i++)
        mask[i] = (uint64_t(temper(words[2 * i]) & HIGH_BITS) << 32 | temper(words[2 * i + 1])) < threshold;
}

// Returns by how much the high bits of W elements exceed `bound`.
INLINE vi compare_high_bits(const uint32_t *words, vi bound) {
    const vu a = load_words(words), b = load_words(words + W);
#if W == 16
    const vu first = __builtin_shufflevector(a, b, 0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 30);
#else
    const vu first = __builtin_shufflevector(a, b, 0, 2, 4, 6, 8, 10, 12, 14);
#endif
    return (vi)(temper(first) & HIGH_BITS) - bound;
}

// One byte for each lane of four vectors: whether it is negative.
INLINE void store_signs(const vi (&x)[4], uint8_t *to) {
#if defined(__AVX512F__) && W == 16
    const __m512i bytes = _mm512_packs_epi16(_mm512_packs_epi32((__m512i)x[0], (__m512i)x[1]),
                                             _mm512_packs_epi32((__m512i)x[2], (__m512i)x[3]));
    const vu signs = (vu)bytes >> 7 & 0x01010101u;
    const vu ordered = __builtin_shufflevector(signs, signs, 0, 4, 8, 12, 1, 5, 9, 13, 2, 6, 10, 14, 3, 7, 11, 15);
    memcpy(to, &ordered, sizeof ordered);
#elif defined(__AVX2__) && W == 8
    const __m256i bytes = _mm256_packs_epi16(_mm256_packs_epi32((__m256i)x[0], (__m256i)x[1]),
                                             _mm256_packs_epi32((__m256i)x[2], (__m256i)x[3]));
    const vu signs = (vu)bytes >> 7 & 0x01010101u,
             ordered = __builtin_shufflevector(signs, signs, 0, 4, 1, 5, 2, 6, 3, 7);
    memcpy(to, &ordered, sizeof ordered);
#else
    for (int i = 0; i < 4 * W; i++) to[i] = x[i / W][i % W] < 0;
#endif
}

KERNEL void compare(const uint32_t *words, Int n, uint64_t threshold, uint8_t *mask) {
    const vi bound = alli(threshold >> 32);
    vu closest = (vu)alli(1);  // zero after a tie
    Int i = 0;
    for (; i + GROUP <= n; i += GROUP) {
        vi excess[4];
        UNROLL for (int k = 0; k < 4; k++) {
            excess[k] = compare_high_bits(words + 2 * (i + k * W), bound);
            closest = (vu)excess[k] < closest ? (vu)excess[k] : closest;
        }
        store_signs(excess, mask + i);
    }
    if (math::any(closest == 0)) i = 0;
    compare_exactly(words + 2 * i, n - i, threshold, mask + i);
}

// The logarithm of a positive, normal number, to 10⁻¹⁴ of its value. It has no branch, so that loops become vectors.
INLINE double estimate_log(double x) {
    constexpr uint64_t ROOT_OF_HALF = 0x3FE6A09E667F3BCD, ONE = 0x3FF0000000000000, POWER_52 = 0x4330000000000000;
    uint64_t bits;
    memcpy(&bits, &x, sizeof x);
    bits += ONE - ROOT_OF_HALF;
    const uint64_t exponent_bits = bits >> 52 | POWER_52, mantissa_bits = (bits << 12 >> 12) + ROOT_OF_HALF;
    double exponent, mantissa, series = 0;
    memcpy(&exponent, &exponent_bits, sizeof x);
    memcpy(&mantissa, &mantissa_bits, sizeof x);
    const double s = (mantissa - 1) / (mantissa + 1);  // log m = 2 artanh s
    UNROLL for (int k = 17; k > 0; k -= 2)
        series = series * (s * s) + 2. / k;
    return (exponent - (0x1p52 + 1023)) * 0x1.62e42fefa39efp-1 + s * series;
}

INLINE double make_uniform(const uint32_t *words) {
    const double high = int32_t(temper(words[0]) & HIGH_BITS), low = int32_t(temper(words[1]) ^ 0x80000000u) + 0x1p31;
    return high * 0x1p-21 + low * 0x1p-53;
}

// `exponential_` rounds factor · log1p(−u) from float64. The C library is asked only if the estimate leaves a doubt.
KERNEL void make_exponential(const uint32_t *words, Int n, double factor, float *out) {
    int doubts = 0;
    for (Int i = 0; i < n; i++) {
        const double x = factor * estimate_log(1 - make_uniform(words + 2 * i));
        const float low = x * (1 - 1e-13), high = x * (1 + 1e-13);
        doubts |= (low != high) | (low == 0);
        out[i] = low;
    }
    for (Int i = 0; doubts && i < n; i++) out[i] = factor * std::log1p(-make_uniform(words + 2 * i));
}

// What a task keeps: the generator as it was, and the last block of words that it has generated.
struct Progress {
    Generator before;
    uint32_t words[STATE_WORDS];
    std::atomic<Int> block;  // of those words; zero until the task has finished
};

// Calls convert(words, count, first) for runs of the n elements. A task continues the sequence of the nearest earlier
// one that has finished, and the last leaves the state. Jumping ahead would take as long as millions of words.
template <class F> INLINE void draw(Thread thread, Int n, F convert) {
    Generator &generator = *(Generator *)thread.run->generator;
    alignas(64) uint32_t words[(MAX_BLOCKS + 1) * STATE_WORDS];
    Progress *const own = thread.count > 1 ? (Progress *)thread.keep(sizeof(Progress) / sizeof(float)) : nullptr;
    if (own && thread.is_due()) own->before = generator, own->block.store(0, std::memory_order_relaxed);
    if (thread.ends_phase()) return;
    const Generator &before = own ? own->before : generator;
    std::copy_n(before.state, STATE_WORDS, words);
    const Int start = STATE_WORDS + 1 - before.left;  // places count from the beginning of the present state

    const Int last = thread.last(n), last_block = (start + 2 * last - 1) / STATE_WORDS;
    Int done = thread.first(n), block = 0, blocks;  // `words` begins with this block
    if (done == last) return;
    // A trace stands for tasks that run at once.
    for (int task = thread.index - 1; task >= 0 && !block && !thread.run->is_traced; task--) {
        const Progress &earlier = *(const Progress *)thread.kept_by(task);
        if ((block = earlier.block.load(std::memory_order_acquire))) std::copy_n(earlier.words, STATE_WORDS, words);
    }
    for (;; block += blocks) {
        blocks = std::min(MAX_BLOCKS, last_block - block);
        extend_sequence(words, blocks * STATE_WORDS);
        const bool is_final = block + blocks == last_block;
        const Int count =
            is_final ? last - done : (((block + blocks + 1) * STATE_WORDS - start) / 2 - done) / GROUP * GROUP;
        if (count > 0) {
            convert(words + (start + 2 * done - block * STATE_WORDS), count, done);
            done += count;
        }
        if (is_final) break;
        std::copy_n(words + blocks * STATE_WORDS, STATE_WORDS, words);
    }
    if (last < n) {
        std::copy_n(words + blocks * STATE_WORDS, STATE_WORDS, own->words);
        return own->block.store(last_block, std::memory_order_release);
    }
    std::copy_n(words + blocks * STATE_WORDS, STATE_WORDS, generator.state);
    generator.next = start + 2 * n - last_block * STATE_WORDS;
    generator.left = STATE_WORDS + 1 - generator.next;
}

void draw_mask(Thread thread, Int n, double p, uint8_t *mask) {
    const uint64_t threshold = std::ceil(p * 0x1p53);
    draw(thread, n, [&](const uint32_t *words, Int count, Int i) { compare(words, count, threshold, mask + i); });
}

void draw_exponential(Thread thread, Int n, double rate, float *x) {
    draw(thread, n, [&](const uint32_t *words, Int count, Int i) { make_exponential(words, count, -1 / rate, x + i); });
}

}  // namespace

INSTRUCTION(draw_mask)
INSTRUCTION(draw_exponential)

// The same outside a program, from any generator's state.
EXPORT void mh_draw_mask(void *generator, Int n, double p, uint8_t *mask) {
    Run run;
    run.generator = generator;
    draw_mask({0, 1, &run}, n, p, mask);
}

EXPORT void mh_draw_exponential(void *generator, Int n, double rate, float *x) {
    Run run;
    run.generator = generator;
    draw_exponential({0, 1, &run}, n, rate, x);
}
