// Runs programs whose tasks read what the others have written, for ThreadSanitizer. It does not understand libgomp, so
// the team consists of plain threads. Some tasks sleep, so that others steal, fall asleep and come late.
#include <thread>
#include <vector>

#include "runtime/program.h"

namespace {

thread_local int member, members;
int team_size;

void run_team(void (*work)(void *), void *argument, unsigned, unsigned) {
    std::vector<std::thread> threads;
    for (int i = 0; i < team_size; i++) threads.emplace_back([=] { member = i, members = team_size, work(argument); });
    for (std::thread &thread : threads) thread.join();
}

constexpr Int SIZE = 128;

// Adds the values' sum, modulo 7 and plus one, to each of them.
void add_sum(Thread thread, const Word *words) {
    Int *values = (Int *)words->p;
    if (thread.is_due()) {
        float &sum = *thread.keep(1) = 0;
        for (Int i = thread.first(SIZE); i < thread.last(SIZE); i++) sum += values[i];
        if (Int(sum) % 29 == 3) usleep(1000);
    }
    if (thread.ends_phase()) return;
    Int sum = 0;
    for (int task = 0; task < thread.count; task++) sum += *thread.kept_by(task);
    thread.for_chunks(SIZE, [&](Int i) { values[i] += sum % 7 + 1; });
}

}  // namespace

int main() {
    openmp = {run_team, [] { return member; }, [] { return members; }};
    for (int run = 0; run < 60; run++) {
        Int values[SIZE] = {}, expected = 0;
        struct {
            Head head;
            Int *values;
        } code[41] = {};
        for (int i = 0; i < 40; i++) {
            code[i] = {{add_sum, 4, 1 + (i * 5 + run) % 20}, values};
            expected += expected * SIZE % 7 + 1;
        }
        team_size = 2 + run % 7;
        mh_run_program(&code[0].head, run % 2 ? 16 : 3, nullptr);
        if (std::count(values, values + SIZE, expected) != SIZE) return 1;
    }
}
