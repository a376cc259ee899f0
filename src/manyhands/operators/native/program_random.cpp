// Dropout's masks from torch's own Mersenne Twister (MT19937), with the generator's state as torch would leave it.
//
// `bernoulli_(p)` takes two words for each element. The low 21 bits of the first and all of the second make a number of
// 53 bits, which is compared with p · 2⁵³. So the second word matters only if the first ties, and is tempered only then.
#include "program_math.h"

namespace {

using math::vu;

constexpr Int STATE_WORDS = 624, MIDDLE_WORD = 397;
// So many states are generated at a time.
constexpr Int MAX_BLOCKS = 6;
constexpr uint32_t HIGH_BITS = (1u << 21) - 1;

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

// Continues the sequence that begins with a state by n words.
KERNEL void extend_sequence(uint32_t *words, Int n) {
    for (Int k = 0; k < n; k += W) {
        const vu next = load_words(words + k + 1), y = (load_words(words + k) & 0x80000000u) | (next & 0x7FFFFFFFu);
        const vu x = load_words(words + k + MIDDLE_WORD) ^ y >> 1, word = (next & 1) != 0 ? x ^ 0x9908B0DFu : x;
        memcpy(words + k + STATE_WORDS, &word, sizeof word);
    }
}

template <class T> INLINE T temper(T y) {
    y ^= y >> 11;
    y ^= y << 7 & 0x9D2C5680u;
    y ^= y << 15 & 0xEFC60000u;
    return y ^ y >> 18;
}

KERNEL void compare_exactly(const uint32_t *words, Int n, uint64_t threshold, uint8_t *mask) {
    ONCE for (Int i = 0; i < n; i++) mask[i] = (uint64_t(temper(words[2 * i]) & HIGH_BITS) << 32 | temper(words[2 * i + 1])) < threshold;
}

KERNEL void compare(const uint32_t *words, Int n, uint64_t threshold, uint8_t *mask) {
    const vi bound = alli(threshold >> 32);
    Int i = 0;
    for (; i + W <= n; i += W) {
        const vu a = load_words(words + 2 * i), b = load_words(words + 2 * i + W);
#if W == 16
        const vu first = __builtin_shufflevector(a, b, 0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22, 24, 26, 28, 30);
#else
        const vu first = __builtin_shufflevector(a, b, 0, 2, 4, 6, 8, 10, 12, 14);
#endif
        const vi high = (vi)(temper(first) & HIGH_BITS);
#if defined(__AVX512F__) && W == 16
        _mm_storeu_si128((__m128i *)(mask + i), _mm_maskz_set1_epi8(_mm512_cmplt_epi32_mask((__m512i)high, (__m512i)bound), 1));
        const bool has_tie = _mm512_cmpeq_epi32_mask((__m512i)high, (__m512i)bound);
#elif defined(__AVX2__) && W == 8
        const __m256i below = (__m256i)(high < bound);
        const __m128i halves = _mm_packs_epi32(_mm256_castsi256_si128(below), _mm256_extracti128_si256(below, 1));
        _mm_storel_epi64((__m128i *)(mask + i), _mm_abs_epi8(_mm_packs_epi16(halves, halves)));
        const bool has_tie = math::any(high == bound);
#else
        for (int lane = 0; lane < W; lane++) mask[i + lane] = high[lane] < bound[lane];
        const bool has_tie = math::any(high == bound);
#endif
        if (__builtin_expect(has_tie, false)) compare_exactly(words + 2 * i, W, threshold, mask + i);
    }
    compare_exactly(words + 2 * i, n - i, threshold, mask + i);
}

// Every thread generates the sequence up to the end of its share, and the last one leaves the state.
void draw_mask(Thread thread, Int n, double p, uint8_t *mask) {
    Generator &generator = *(Generator *)thread.run->generator;
    alignas(64) uint32_t words[(MAX_BLOCKS + 1) * STATE_WORDS];
    std::copy_n(generator.state, STATE_WORDS, words);
    const Int start = STATE_WORDS + 1 - generator.left;  // places count from the beginning of the present state
    thread.barrier();

    const uint64_t threshold = std::ceil(p * 0x1p53);
    const Int last = thread.last(n), last_block = (start + 2 * last - 1) / STATE_WORDS;
    Int done = thread.first(n), block = 0, blocks;  // `words` begins with this block
    if (done == last) return;
    for (;; block += blocks) {
        blocks = std::min(MAX_BLOCKS, last_block - block);
        extend_sequence(words, blocks * STATE_WORDS);
        const bool is_final = block + blocks == last_block;
        const Int count = is_final ? last - done : (((block + blocks + 1) * STATE_WORDS - start) / 2 - done) / W * W;
        if (count > 0) {
            compare(words + (start + 2 * done - block * STATE_WORDS), count, threshold, mask + done);
            done += count;
        }
        if (is_final) break;
        std::copy_n(words + blocks * STATE_WORDS, STATE_WORDS, words);
    }
    if (last < n) return;
    std::copy_n(words + blocks * STATE_WORDS, STATE_WORDS, generator.state);
    generator.next = start + 2 * n - last_block * STATE_WORDS;
    generator.left = STATE_WORDS + 1 - generator.next;
}

}  // namespace

INSTRUCTION(draw_mask)

// The same outside a program, from any generator's state.
EXPORT void mh_draw_mask(void *generator, Int n, double p, uint8_t *mask) {
    Run run;
    run.generator = generator;
    draw_mask({0, 1, &run}, n, p, mask);
}
