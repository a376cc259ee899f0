// Copies, compares and checksums memory, to notice writes that torch's version counters miss.
#include <cstring>

#include "runtime/program.h"

namespace {

// `size` bytes and their copy. A null address ends a list of blocks.
struct Block {
    const char *address;
    char *copy;
    Int size;
};

}  // namespace

EXPORT void mh_copy_blocks(const Block *block) {
    for (; block->address; block++) std::memcpy(block->copy, block->address, block->size);
}

EXPORT void mh_copy_in_tasks(char *target, const char *source, Int size, int tasks) {
    team(tasks, [&](Share share) {
        const Int first = share.first(size);
        std::memcpy(target + first, source + first, share.last(size) - first);
    });
}

EXPORT int mh_compare_in_tasks(const char *first, const char *second, Int size, int tasks) {
    std::atomic<bool> differs{false};
    team(tasks, [&](Share share) {
        const Int start = share.first(size);
        if (std::memcmp(first + start, second + start, share.last(size) - start)) differs = true;
    });
    return differs;
}

EXPORT int mh_compare_blocks(const Block *block) {
    for (; block->address; block++)
        if (std::memcmp(block->copy, block->address, block->size)) return 1;
    return 0;
}

// Mixing is a bijection, so a change of one word always changes the checksum. The lanes let the compiler vectorize.
EXPORT Int mh_checksum(const char *bytes, Int size) {
    constexpr int LANES = 64;
    uint32_t lanes[LANES] = {};
    Int done = 0;
    for (; done + 4 * LANES <= size; done += 4 * LANES)
        for (int i = 0; i < LANES; i++) {
            uint32_t word;
            std::memcpy(&word, bytes + done + 4 * i, 4);
            word = (lanes[i] ^ word) * 0x9E3779B1u;
            lanes[i] = word ^ word >> 15;
        }
    uint64_t sum = 0;
    for (uint32_t lane : lanes) sum = (sum ^ lane) * 0x100000001B3u;
    for (; done < size; done++) sum = (sum ^ (uint8_t)bytes[done]) * 0x100000001B3u;
    return sum;
}

// The counters of the shared transport, on processors that reorder accesses. A store releases and a load acquires, and
// neither passes the other.
EXPORT uint64_t mh_load_word(const uint64_t *word) { return __atomic_load_n(word, __ATOMIC_SEQ_CST); }
EXPORT void mh_store_word(uint64_t *word, uint64_t value) { __atomic_store_n(word, value, __ATOMIC_SEQ_CST); }
