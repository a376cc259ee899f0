// Runs one stretch of kernels for `other_builds.py`: reads it from standard input, and writes what it has changed.
// Each buffer has an allocation of its own, of its exact size, so that a sanitizer sees every overrun.
#include <dlfcn.h>
#include <pthread.h>

#include <cstdio>
#include <string>
#include <thread>
#include <vector>

#include "runtime/program.h"
#include "runtime/team.h"

extern "C" int mh_use_matrix_unit(int is_wanted);

static void fail(const std::string &message) {
    fprintf(stderr, "%s\n", message.c_str());
    exit(2);
}
static void read_bytes(void *to, Int size) {
    if (Int(fread(to, 1, size, stdin)) != size) fail("the input ends early");
}
static Int read_integer() {
    Int value;
    read_bytes(&value, sizeof value);
    return value;
}

// In the place of OpenMP, which the library gets from torch.
static thread_local int thread_number;
static int thread_count;
static pthread_barrier_t barrier;
static void run_parallel(void (*work)(void *), void *data, unsigned, unsigned) {
    const unsigned count = thread_count;
    pthread_barrier_init(&barrier, nullptr, count);
    std::vector<std::thread> threads;
    for (unsigned i = 0; i < count; i++)
        threads.emplace_back([=] {
            thread_number = i;
            work(data);
            pthread_barrier_wait(&barrier);  // as OpenMP's, no thread ends while others may read its scratch
        });
    for (std::thread &thread : threads) thread.join();
    pthread_barrier_destroy(&barrier);
}

int main() {
    mh_use_matrix_unit(1);
    openmp = {run_parallel, [] { return thread_number; }, [] { return thread_count; }};
    const Int threads = thread_count = read_integer();
    std::vector<std::pair<char *, Int>> buffers(read_integer());  // the first is the generator's state
    for (auto &[data, size] : buffers) {
        size = read_integer();
        if (posix_memalign((void **)&data, 64, size)) fail("out of memory");
        read_bytes(data, size);
    }
    std::vector<Int> words(read_integer());
    read_bytes(words.data(), words.size() * sizeof(Int));
    for (Int pointers = read_integer(); pointers--;) {
        const Int word = read_integer();
        words[word] += (Int)buffers[read_integer()].first;
    }
    for (Int functions = read_integer(); functions--;) {
        const Int word = read_integer();
        std::string name(read_integer(), 0);
        read_bytes(name.data(), name.size());
        words[word] = (Int)dlsym(RTLD_DEFAULT, name.c_str());
        if (!words[word]) fail("there is no " + name);
    }
    putchar(mh_run_program((const Head *)words.data(), threads, buffers[0].first));
    for (Int written = read_integer(); written--;) {
        const auto [data, size] = buffers[read_integer()];
        fwrite(data, 1, size, stdout);
    }
    for (auto [data, size] : buffers) free(data);
}
