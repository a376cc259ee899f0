// Runs the instructions of a recorded step, on one thread or on several of torch's.
#include "runtime/program.h"

#include "runtime/team.h"

namespace {

// An instruction's first words; its arguments follow. A null function ends the program.
struct Head {
    void (*function)(Thread, const Word *);
    Int words;  // with these
    Int threads;  // the most that its work pays for

    // A power of two divides most sizes evenly.
    int count_threads(int team) const { return threads >= team ? team : 1 << (63 - __builtin_clzll(threads | 1)); }
};
const Head *following(const Head *head) { return (const Head *)((const Word *)head + head->words); }

// A thread that has waited for so many looks lets others have its core.
constexpr int MAX_SPINS = 4000;

// Each thread keeps the floating-point mode in which torch computes: denormal numbers are flushed only if the user asks.
void run_share(const Head *head, Thread thread) {
    bool was_parallel = false;
    for (; head->function; head = following(head)) {
        const int count = head->count_threads(thread.count);
        if (was_parallel || count > 1) thread.run->between.wait(thread.count);
        was_parallel = count > 1;
        // Several threads go on after a failure, since they could not agree where to stop. Kernels check each index.
        if (thread.count == 1 && thread.run->has_failed.load(std::memory_order_relaxed)) return;
        if (thread.index < count) head->function({thread.index, count, thread.run}, (const Word *)(head + 1));
    }
}

}  // namespace

void Barrier::wait(int count) {
    const int before = round.load(std::memory_order_acquire);
    if (arrived.fetch_add(1, std::memory_order_acq_rel) == count - 1) {
        arrived.store(0, std::memory_order_relaxed);
        round.store(before + 1, std::memory_order_release);
        return;
    }
    for (int spins = 0; round.load(std::memory_order_acquire) == before;) {
        if (spins == MAX_SPINS) yield_core();
        else spins++;
        relax();
    }
}

float *thread_scratch(Int floats) {
    static thread_local Array<float> scratch;
    if (scratch.size < (size_t)floats) scratch.resize(floats);
    return scratch;
}

// Runs one thread's share of one instruction without waiting for the others, to time it on a machine with few cores.
// Its results mean nothing. Returns how many threads of the team have a share.
EXPORT int mh_run_share(const Head *head, int index, int team, void *generator) {
    Run run;
    run.generator = generator, run.is_alone = true;
    const int count = head->count_threads(team);
    if (index < count) head->function({index, count, &run}, (const Word *)(head + 1));
    return count;
}

// Returns 1 if an index was out of range.
EXPORT int mh_run_program(const Head *code, int threads, void *generator) {
    Run run;
    run.generator = generator;
    team(threads, [&](TeamMember member) { run_share(code, {member.thread, member.threads, &run}); });
    return run.has_failed;
}
