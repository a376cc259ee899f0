// Runs one program for each argument on fake clocks, and prints T if it has asked for a team, or else a dot.
// A program computes for 10 ms. The argument is how many more milliseconds pass if a team runs it.
#include <cstdio>

#include "runtime/program.h"

namespace {

constexpr Int MS = 1'000'000, WORK_NS = 10 * MS;
Int wall_ns = MS, thread_ns = 0;
bool has_team;

void run_team(void (*work)(void *), void *argument, unsigned, unsigned) {
    has_team = true;
    work(argument);
}

}  // namespace

extern "C" int clock_gettime(clockid_t clock, timespec *now) noexcept {
    const Int ns = clock == CLOCK_MONOTONIC ? wall_ns : thread_ns;
    *now = {ns / (1000 * MS), ns % (1000 * MS)};
    return 0;
}

int main(int count, char **arguments) {
    openmp = {run_team, [] { return 0; }, [] { return 1; }};
    for (int run = 1; run < count; run++) {
        has_team = false;
        team(2, [&](Thread thread) {
            thread_ns += WORK_NS / 2;
            wall_ns += WORK_NS / 2;
            if (has_team && thread.index == 0) wall_ns += atoi(arguments[run]) * MS;
        });
        putchar(has_team ? 'T' : '.');
    }
}
