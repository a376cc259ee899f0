// All that differs between Linux, macOS and Windows. The library needs only the system's C runtime.
#pragma once
#include <cstdint>
#include <cstdlib>

#if defined(_WIN32)
#include <malloc.h>
#define EXPORT extern "C" __attribute__((dllexport))
extern "C" __attribute__((dllimport)) int SwitchToThread();
inline void yield_core() { SwitchToThread(); }
inline void *try_to_allocate_lines(size_t lines) { return _aligned_malloc(64 * lines, 64); }
inline void free_lines(void *memory) { _aligned_free(memory); }
// A thread's processor time has steps of 16 ms there, so no time is taken.
inline int64_t read_wall_ns() { return 0; }
inline int64_t read_thread_ns() { return 0; }
#else
#include <sched.h>
#include <time.h>
#include <unistd.h>
#define EXPORT extern "C" __attribute__((visibility("default")))
inline void yield_core() { sched_yield(); }
inline void *try_to_allocate_lines(size_t lines) { return aligned_alloc(64, 64 * lines); }
inline void free_lines(void *memory) { free(memory); }
inline int64_t read_clock_ns(clockid_t clock) {
    timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec * int64_t(1'000'000'000) + now.tv_nsec;
}
inline int64_t read_wall_ns() { return read_clock_ns(CLOCK_MONOTONIC); }
inline int64_t read_thread_ns() { return read_clock_ns(CLOCK_THREAD_CPUTIME_ID); }
#endif

// Gives up the core while a 32-bit word has a value, or for a shorter time. Elsewhere than on Linux it only yields.
#if defined(__linux__)
#include <sys/syscall.h>
constexpr int FUTEX_WAIT_IN_PROCESS = 128, FUTEX_WAKE_IN_PROCESS = 129;
inline void sleep_while(void *word, uint32_t value) { syscall(SYS_futex, word, FUTEX_WAIT_IN_PROCESS, value, nullptr); }
inline void wake_all(void *word) { syscall(SYS_futex, word, FUTEX_WAKE_IN_PROCESS, INT32_MAX); }
#else
inline void sleep_while(void *, uint32_t) { yield_core(); }
inline void wake_all(void *) {}
#endif

// How the calling thread rounds, and whether it flushes denormal numbers.
#if defined(__x86_64__)
inline uint64_t read_float_mode() { return __builtin_ia32_stmxcsr(); }
inline void set_float_mode(uint64_t mode) { __builtin_ia32_ldmxcsr(mode); }
#elif defined(__aarch64__)
inline uint64_t read_float_mode() {
    uint64_t mode;
    asm volatile("mrs %0, fpcr" : "=r"(mode));
    return mode;
}
inline void set_float_mode(uint64_t mode) { asm volatile("msr fpcr, %0" : : "r"(mode) : "memory"); }
#else
inline uint64_t read_float_mode() { return 0; }
inline void set_float_mode(uint64_t) {}
#endif

// Whole cache lines for at least so many bytes.
inline void *allocate_lines(size_t bytes) {
    void *memory = try_to_allocate_lines((bytes + 63) / 64);
    if (!memory) abort();
    return memory;
}

// The base of all that is made by `new`, which would otherwise need a C++ runtime.
struct Allocated {
    static void *operator new(size_t bytes) { return allocate_lines(bytes); }
    static void *operator new[](size_t bytes) { return allocate_lines(bytes); }
    static void operator delete(void *memory) { free_lines(memory); }
    static void operator delete[](void *memory) { free_lines(memory); }
};

// For each round of a loop that waits for another thread.
inline void relax() {
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    asm volatile("isb");  // `yield` takes no time on cores with one thread
#endif
}

#if defined(__linux__) && defined(__x86_64__)
// Linux saves the registers of the matrix unit only for a process that has asked. It refuses if there is no such unit.
inline bool request_matrix_unit() {
    constexpr long ARCH_PRCTL = 158, REQUEST_PERMISSION = 0x1023, TILE_DATA = 18;
    return syscall(ARCH_PRCTL, REQUEST_PERMISSION, TILE_DATA) == 0;
}
#endif

// The functions of torch's OpenMP runtime, in the order of `OPENMP_FUNCTIONS` in `_internal/host/system.py`.
// `run` starts torch's whole team, since libgomp ends the threads that a smaller one leaves over.
struct OpenMP {
#if defined(_WIN32) || defined(__APPLE__)
    // The interface of Intel's and LLVM's runtimes. On Windows they lack GNU's.
    struct Location {
        int32_t reserved, flags, more[2];
        const char *source;
    };
    using Task = void (*)(int32_t *, int32_t *, void (*)(void *), void *);
    static inline Location here = {0, 2, {}, ";manyhands;team;0;0;;"};

    void (*parallel)(Location *, int32_t, Task, ...);
    int (*thread)();
    int (*threads)();

    void run(void (*work)(void *), void *argument) const {
        parallel(&here, 2, [](int32_t *, int32_t *, void (*f)(void *), void *x) { f(x); }, work, argument);
    }
#else
    void (*parallel)(void (*)(void *), void *, unsigned, unsigned);
    int (*thread)();
    int (*threads)();

    void run(void (*work)(void *), void *argument) const { parallel(work, argument, 0, 0); }
#endif
};

// The two functions of a C++ runtime that the compiler calls by itself. `runtime/abi.cpp` defines them for zig, which
// would otherwise compile a whole runtime first.
#if defined(DEFINES_RUNTIME) && defined(WITHOUT_CXX_RUNTIME)
extern "C" void __cxa_pure_virtual() { abort(); }
#if defined(__linux__)
extern "C" int __cxa_thread_atexit_impl(void (*)(void *), void *, void *);
extern "C" int __cxa_thread_atexit(void (*f)(void *), void *x, void *library) {
    return __cxa_thread_atexit_impl(f, x, library);
}
#endif
#endif
