// Places the buffers of a program in its arena. This runs whenever the sizes of a step change.
#include <cstring>

#include "runtime/program.h"

namespace {

constexpr Int LINE = 64;

// The instructions that use a buffer first and last, and an earlier buffer whose memory it takes over, or -1.
struct Lifetime {
    Int first, last, replaced;
};
struct Taken {
    Int start, end, buffer;
};

// A word of a program that points into a buffer.
struct Pointer {
    Int word, offset, buffer;
};

// Lets a program's words follow its buffers to their new addresses.
void relocate(Thread, Int *words, const Pointer *pointers, Int count, const Int *addresses) {
    for (Int i = 0; i < count; i++) words[pointers[i].word] = addresses[pointers[i].buffer] + pointers[i].offset;
}

}  // namespace

INSTRUCTION(relocate)

// Gives each buffer in turn the lowest offset that is free, and returns the bytes used. `taken` is scratch memory.
EXPORT Int mh_place_buffers(const Lifetime *lifetimes, const Int *sizes, Int count, Int *starts, Taken *taken) {
    Int total = 0;
    Taken *end = taken;
    for (Int i = 0; i < count; i++) {
        const Lifetime life = lifetimes[i];
        end = std::remove_if(taken, end, [&](const Taken &x) { return lifetimes[x.buffer].last < life.first; });
        Taken *place = life.replaced < 0 ? end : taken;
        while (place < end && place->buffer != life.replaced) place++;
        if (place == end) {
            // The spare line keeps equal buffers of a power of two from sharing the cache's sets.
            const Int length = (sizes[i] + LINE - 1) / LINE * LINE + LINE;
            Int start = 0;
            for (place = taken; place < end && place->start - start < length; place++) start = place->end;
            std::memmove(place + 1, place, (end++ - place) * sizeof(Taken));
            *place = {start, start + length, i};
        }
        place->buffer = i;
        starts[i] = place->start;
        total = std::max(total, place->end);
    }
    return total;
}
