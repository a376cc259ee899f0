// The ABI version, the vector width and the OpenMP runtime. Python calls these before anything else.
#define DEFINES_RUNTIME
#include "runtime/team.h"

EXPORT int mh_abi() { return 20; }
EXPORT int mh_width() { return W; }
EXPORT void mh_use_openmp(const OpenMP *runtime) { openmp = *runtime; }

#if defined(WITHOUT_CXX_RUNTIME)
// The compiler calls these around the initializer of a function's static variable. The first byte of the guard says
// that it has run, and the second that a thread has begun it.
extern "C" int __cxa_guard_acquire(char *guard) {
    if (!__atomic_exchange_n(guard + 1, 1, __ATOMIC_ACQUIRE)) return 1;
    while (!__atomic_load_n(guard, __ATOMIC_ACQUIRE)) yield_core();
    return 0;
}
extern "C" void __cxa_guard_release(char *guard) { __atomic_store_n(guard, 1, __ATOMIC_RELEASE); }
#endif
