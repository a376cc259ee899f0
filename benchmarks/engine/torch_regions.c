// Preloaded into a process, this notes the processor time of each thread in each of OpenMP's parallel regions.
// `benchmarks/engine/traces.py` compiles it. Idle threads have to sleep, and only one thread may start regions.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdlib.h>
#include <time.h>

typedef void Work(void *);
typedef struct {
    int64_t index, count, ns;
} Record;
typedef struct {
    Work *work;
    void *argument;
    Record *records;
} Region;

static void (*start_region)(Work *, void *, unsigned, unsigned);
static int (*get_thread)(void), (*count_threads)(void), (*is_inside)(void);
static Record *next, *end;
static int64_t own_ns;

static int64_t read_thread_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

static void time_work(void *argument) {
    const Region *region = argument;
    const int64_t began_ns = read_thread_ns();
    region->work(region->argument);
    region->records[get_thread()] = (Record){get_thread(), count_threads(), read_thread_ns() - began_ns};
}

void GOMP_parallel(Work *work, void *argument, unsigned threads, unsigned flags) {
    if (!start_region) {
        void *runtime = dlopen("libgomp.so.1", RTLD_NOW | RTLD_NOLOAD);
        start_region = dlsym(runtime, "GOMP_parallel"), is_inside = dlsym(runtime, "omp_in_parallel");
        get_thread = dlsym(runtime, "omp_get_thread_num"), count_threads = dlsym(runtime, "omp_get_num_threads");
    }
    if (end - next < 1024 || threads == 1 || is_inside()) return start_region(work, argument, threads, flags);
    const int64_t began_ns = read_thread_ns();
    start_region(time_work, &(Region){work, argument, next}, threads, flags);
    own_ns += read_thread_ns() - began_ns - next->ns;
    next += next->count;
}

// As `mh_trace_tasks`.
Record *trace_regions(Record *records, int64_t count) {
    Record *const last = next;
    next = records, end = records + count;
    return last;
}

// Returns what the starting thread has spent in regions beside its own work, as on waking others, since the last call.
int64_t take_overhead_ns(void) { return __atomic_exchange_n(&own_ns, 0, __ATOMIC_RELAXED); }
