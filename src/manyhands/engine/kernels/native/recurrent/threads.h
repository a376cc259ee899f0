// How the threads of a recurrent stack wait for each other: at a barrier in every step, or as a wavefront.
#pragma once
#include <atomic>

#include "recurrent/product.h"
#include "runtime/team.h"

namespace recurrent {

// Spins for about as long as a step takes, then yields its core, which the awaited thread may need. OpenMP's barrier
// spins for milliseconds, and would do so in every step where threads share a core.
struct SpinWait {
    int spins = 1000;
    void wait() {
        if (spins == 0) return yield_core();
        spins--;
        relax();
    }
};

struct alignas(64) Counter {
    std::atomic<Index> value{0};
};

// One of the threads that share the hidden units of a layer.
struct UnitWorker {
    Share member{0, 1};
    Counter *arrivals = nullptr;
    Index expected = 0;
    void barrier() {
        if (member.count == 1) return;
        expected += member.count;
        arrivals->value.fetch_add(1, std::memory_order_acq_rel);
        for (SpinWait spin; arrivals->value.load(std::memory_order_acquire) < expected;) spin.wait();
    }
};

// Calls work(part, stage, chunk) after (part, stage − 1, chunk) and (part, stage, chunk − 1) have finished.
//
// Any thread may take any task that is ready, so one alone finishes all, and none waits for work that nobody has begun.
// `progress` has a counter for each part and stage: twice its finished chunks, plus one while a thread is at it.
template <class Work>
static void wavefront(Share member, Counter *progress, Index parts, Index stages, Index chunks, Work work) {
    const Index chains = parts * stages;
    for (SpinWait spin;;) {
        Index best = -1, best_rank = 0, best_count = 0;
        bool all_taken = true;
        for (Index chain = 0; chain < chains; chain++) {
            const Index count = progress[chain].value, stage = chain % stages;
            all_taken &= count >= 2 * chunks - 1;
            if (count % 2 || count == 2 * chunks || (stage && progress[chain - 1].value < count + 2)) continue;
            // Where layers divide evenly a thread keeps to its own, whose weights are in its cache. Elsewhere the
            // earliest diagonal goes first, so that no layer is left over for one thread at the end.
            const bool foreign = chain % member.count != member.index;
            const Index rank = chains % member.count ? count + 2 * stage + 3 * foreign : stage + stages * foreign;
            if (best < 0 || rank < best_rank) best = chain, best_rank = rank, best_count = count;
        }
        if (all_taken) return;
        if (best < 0) {
            spin.wait();
        } else if (progress[best].value.compare_exchange_strong(best_count, best_count + 1)) {
            work(best / stages, best % stages, best_count / 2);
            progress[best].value = best_count + 2;
            spin = {};
        }
    }
}

}  // namespace recurrent
