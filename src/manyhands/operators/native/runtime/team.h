// Runs a kernel on several of torch's own OpenMP threads. Threads of our own would compete with those, which spin for
// milliseconds after each of torch's operators. Python hands over the runtime's functions, so nothing is linked.
#pragma once
#include "simd/simd.h"

inline OpenMP openmp = {};

// One thread of an OpenMP team.
struct TeamMember {
    int thread, threads;
    // Its share of n items is [first(n), last(n)).
    int64_t first(int64_t n) const { return n * thread / threads; }
    int64_t last(int64_t n) const { return n * (thread + 1) / threads; }
    void barrier() const {
        if (threads > 1) openmp.wait();
    }
};

// Calls work(Member) on at most `threads` threads and returns when all have finished. The runtime may give fewer.
template <class Work> static void team(int threads, Work work) {
    if (threads < 2 || !openmp.parallel) return work(TeamMember{0, 1});
    openmp.run([](void *w) { (*(Work *)w)(TeamMember{openmp.thread(), openmp.threads()}); }, &work, threads);
}
