// What a kernel sees of the scheduler in `program.cpp`, which runs it on torch's own OpenMP threads. Threads of our own
// would compete with those, which spin for milliseconds after each of torch's operators. Python hands over the
// runtime's functions, so nothing is linked.
//
// A kernel is called once for each of its tasks, by any thread and in any order, so no task may wait for another. One
// that needs the others' results ends its phase instead, and the kernel is called again for each task:
//
//     if (thread.is_due()) write_partial_sums();
//     if (thread.ends_phase()) return;
//     add_them_up();
//
// Results may depend on the number of tasks, but not on who runs them.
#pragma once
#include <atomic>

#include "simd/simd.h"

using Int = int64_t;

inline OpenMP openmp = {};

union Word {
    Int i;
    double d;
    void *p;
};

// An instruction's first words; its arguments follow. A null function ends the program.
struct Thread;
struct Head {
    void (*function)(Thread, const Word *);
    Int words;  // with these
    Int threads;  // the most that its work pays for
};

// What belongs to the tasks with one index.
struct TaskSlot : Allocated {
    alignas(64) std::atomic<uint32_t> round{0};  // of the last phase in which it was claimed
    alignas(64) Array<float> kept;
};

// What the kernels of one run of a program share.
struct Run {
    void *generator;  // the bytes of `torch.get_rng_state()`, if an instruction draws
    TaskSlot *slots;
    bool is_traced;
    alignas(64) std::atomic<Int> claimed{0};  // by `Thread::for_chunks`
    alignas(64) std::atomic<bool> has_failed{false}, has_more{false};
};

// One of equal parts of some items.
struct Share {
    int index, count;
    // Of n items it has [first(n), last(n)).
    Int first(Int n) const { return n * index / count; }
    Int last(Int n) const { return n * (index + 1) / count; }
};

// One task of a kernel.
struct Thread : Share {
    Run *run;
    // The calls of `ends_phase` that lie before this phase; negative after its own.
    int phases_before = 0;
    // The threads that take part. So many tasks run at once if each waits for the others, which stalls on a busy core.
    int present = 1;

    // Whether the code up to the next `ends_phase` belongs to this phase.
    bool is_due() const { return phases_before == 0; }
    // Whether the kernel has to return, since what follows needs all tasks to have come so far. All have to call it.
    bool ends_phase() {
        if (count == 1 || phases_before-- > 0) return false;
        if (index == 0) run->has_more.store(true, std::memory_order_relaxed);
        return true;
    }
    bool has_ended_phase() const { return phases_before < 0; }
    // At least so many floats of this task's own, on a cache line. All tasks may read them in the later phases.
    float *keep(Int floats) const {
        Array<float> &kept = run->slots[index].kept;
        if (kept.size < (size_t)floats) kept.resize(floats);
        return kept;
    }
    const float *kept_by(int task) const { return run->slots[task].kept; }
    // Call f(chunk) for those of n chunks that this task is the first to reach, so that a slow core holds nobody back.
    // No result may depend on who takes a chunk. All tasks call it, at most once in a phase.
    template <class F> void for_chunks(Int n, F f) const {
        if (count == 1 || run->is_traced || n <= count)
            for (Int chunk = first(n); chunk < last(n); chunk++) f(chunk);
        else
            for (Int chunk; (chunk = run->claimed.fetch_add(1, std::memory_order_relaxed)) < n;) f(chunk);
    }
    // Whether 0 ≤ i < n. If not, the program stops after this instruction, and torch raises the error.
    bool check_index(Int i, Int n) const {
        if ((uint64_t)i < (uint64_t)n) return true;
        run->has_failed.store(true, std::memory_order_relaxed);
        return false;
    }
};

// Runs instructions with at most `tasks` tasks in each phase. Returns 1 if an index was out of range.
EXPORT int mh_run_program(const Head *code, int tasks, void *generator);

// Runs work(Thread) as a kernel with so many tasks.
template <class Work> static void team(int tasks, Work work) {
    const struct {
        Head head;
        Work *work;
        Head end;
    } code = {{[](Thread thread, const Word *words) { (*(Work *)words->p)(thread); }, 4, tasks}, &work, {}};
    mh_run_program(&code.head, tasks, nullptr);
}
