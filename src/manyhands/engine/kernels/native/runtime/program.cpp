// The scheduler: runs the instructions of a program, one phase of tasks after the other.
//
// A thread takes its own tasks of a phase first, and then those that nobody has begun. Whoever finishes the last one
// opens the next phase, so threads wait for tasks and not for each other. A thread without a core delays the others
// only while it holds a task, and at the end, where OpenMP waits for its whole team.
#include "runtime/program.h"

namespace {

// A waiting thread looks so often before it takes the tasks of others, whose operands are in their caches.
constexpr int SPINS_BEFORE_STEALING = 64;
// It sleeps after about 0.1 ms. Waking takes some tens of microseconds.
constexpr int SPINS_BEFORE_SLEEP = 4000;
// A busy core holds a phase up for a time slice. A longer phase is large, or the whole process was stopped meanwhile.
constexpr Int MAX_STALL_NS = 40'000'000;

// Decides whether the calling thread runs all tasks itself, since waiting for others has cost more than they have done.
// That happens beside a busy core, and with more threads than cores. It changes no bit.
class Attendance {
    static constexpr Int WINDOW_NS = 20'000'000, MAX_PAUSE_NS = 128 * WINDOW_NS;
    std::atomic<Int> wall_ns{0}, work_ns{0}, pause_ns{0}, alone_until_ns{0};

  public:
    bool wants_team(Int now_ns) const { return now_ns >= alone_until_ns; }
    // Takes the times of a run with a team: its end, its length, and that of all its threads in tasks.
    void add(Int ended_ns, Int took_ns, Int worked_ns) {
        const Int wall = wall_ns += took_ns, work = work_ns += worked_ns;
        if (wall < WINDOW_NS) return;
        wall_ns = work_ns = 0;
        pause_ns = work >= wall ? pause_ns / 4 : std::clamp(4 * pause_ns, WINDOW_NS, MAX_PAUSE_NS);
        if (work < wall) alone_until_ns = ended_ns + pause_ns;
    }
} attendance;

// For tests and estimates, the calling thread runs all tasks: in a random order, or with a record of their times.
std::atomic<uint32_t> shuffling{0};
struct TracedTask {
    Int index, count, ns;
} *trace, *trace_end;

class Schedule : public Run {
    const Head *head;
    int phase = 0;
    const int team;
    // The number of the open phase, and in the lower half its tasks: none once the program has ended.
    alignas(64) std::atomic<uint64_t> open{0};
    std::atomic<uint32_t> sleepers{0}, wakings{0};
    // The finished tasks of the open phase, and the most that one thread has finished.
    alignas(64) std::atomic<int> finished{0}, most{0};

    // A power of two divides most sizes evenly.
    int count_tasks() const { return head->threads >= team ? team : 1 << (63 - __builtin_clzll(head->threads | 1)); }

    void call(int task, int count, int present) {
        const Int began_ns = is_traced ? read_thread_ns() : 0;
        head->function({{task, count}, this, phase, present}, (const Word *)(head + 1));
        if (is_traced && trace < trace_end) *trace++ = {task, count, read_thread_ns() - began_ns};
    }
    void skip_instruction() { head = (const Head *)((const Word *)head + head->words), phase = 0; }

    // Returns whether this thread has got the task.
    bool try_task(uint64_t seen, int task, int present) {
        const uint32_t round = seen >> 32, count = seen;
        std::atomic<uint32_t> &claim = slots[task].round;
        // Once a phase is over, all its claims are at least its round, so a thread that comes late gets none.
        uint32_t before = claim.load(std::memory_order_relaxed);
        if (before >= round || !claim.compare_exchange_strong(before, round, std::memory_order_relaxed)) return false;
        call(task, count, present);
        if (finished.fetch_add(1, std::memory_order_acq_rel) + 1 < int(count)) return true;
        finished.store(0, std::memory_order_relaxed), most.store(0, std::memory_order_relaxed);
        if (claimed.load(std::memory_order_relaxed)) claimed.store(0, std::memory_order_relaxed);
        if (has_more.load(std::memory_order_relaxed)) has_more.store(false, std::memory_order_relaxed), phase++;
        else skip_instruction();
        open_phase(round + 1);
        return true;
    }

    // A thread that is half as fast as another leaves the last tasks to the others, which finish them sooner.
    bool is_too_slow(int done, int count, int present) {
        if (count <= present || !done) return false;
        const int best = most.load(std::memory_order_relaxed);
        if (done > best) most.store(done, std::memory_order_relaxed);
        return 2 * done <= best && count - finished.load(std::memory_order_relaxed) < 2 * present;
    }

    bool spin(uint64_t seen, int spins) const {
        for (; spins && open.load(std::memory_order_relaxed) == seen; spins--) relax();
        return spins;
    }

    void sleep(uint64_t seen) {
        sleepers++;
        for (uint32_t before; before = wakings, open == seen;) sleep_while(&wakings, before);
        sleepers--;
    }

  public:
    alignas(64) std::atomic<Int> worked_ns{0};
    // When the open phase has begun, if a team runs it, and the time of the phases beyond `MAX_STALL_NS`.
    std::atomic<Int> opened_ns{0}, long_phases_ns{0};
    const uint64_t float_mode = read_float_mode();

    Schedule(const Head *code, int tasks) : head(code), team(std::max(tasks, 1)) {}

    // Runs the instructions that have one task, and opens the next phase with several. Returns whether there is one.
    bool open_phase(uint64_t round) {
        const auto goes_on = [&] { return head->function && (phase || !has_failed.load(std::memory_order_relaxed)); };
        for (; goes_on() && count_tasks() == 1; skip_instruction()) call(0, 1, 1);
        const int count = goes_on() ? count_tasks() : 0;
        if (const Int before_ns = opened_ns.load(std::memory_order_relaxed)) {
            const Int now_ns = read_wall_ns();
            opened_ns.store(now_ns, std::memory_order_relaxed);
            if (now_ns - before_ns > MAX_STALL_NS) long_phases_ns += now_ns - before_ns;
        }
        open = round << 32 | count;
        if (sleepers) wakings++, wake_all(&wakings);
        return count;
    }

    void work_alone() {
        for (uint64_t seen; const int count = seen = open.load(std::memory_order_relaxed);) {
            const uint32_t random = shuffling ? (shuffling = (shuffling * 1664525 + 1013904223) | 1) >> 8 : 0;
            for (int k = 0; k < count; k++) try_task(seen, (random / 2 + (random % 2 ? count - k : k)) % count, 1);
        }
    }

    // Takes part as one of the threads that are `present`.
    void work(int member, int present) {
        const Int began_ns = read_thread_ns();
        Int spun_ns = 0;
        for (uint64_t seen; const int count = seen = open.load(std::memory_order_acquire);) {
            int done = 0;
            for (int task = member; task < count && !is_too_slow(done, count, present); task += present)
                done += try_task(seen, task, present);
            if (spin(seen, SPINS_BEFORE_STEALING)) continue;
            for (int k = 1; k <= count && !is_too_slow(done, count, present); k++)
                done += try_task(seen, (member + k) % count, present);
            if (spin(seen, 1)) continue;
            const Int waiting_ns = read_wall_ns();
            const bool has_opened = spin(seen, SPINS_BEFORE_SLEEP);
            spun_ns += std::min<Int>(read_wall_ns() - waiting_ns, 100 * SPINS_BEFORE_SLEEP);  // without a preemption
            if (has_opened) continue;
            for (int task = 0; task < count; task++) try_task(seen, task, present);
            sleep(seen);
        }
        worked_ns.fetch_add(read_thread_ns() - began_ns - spun_ns, std::memory_order_relaxed);
    }

    // Called by each thread of OpenMP's team.
    static void join(void *argument) {
        Schedule &schedule = *(Schedule *)argument;
        const int member = openmp.thread(), present = std::min(openmp.threads(), schedule.team);
        if (member >= present) return;
        // Whether denormal numbers are flushed must not depend on who runs a task.
        const uint64_t own_mode = read_float_mode();
        set_float_mode(schedule.float_mode);
        schedule.work(member, present);
        set_float_mode(own_mode);
    }
};

// Returns the calling thread's slots for so many tasks, none of which is claimed.
TaskSlot *prepare_slots(int tasks) {
    static thread_local struct Slots {
        TaskSlot *data = nullptr;
        int size = 0;
        ~Slots() { delete[] data; }
    } slots;
    if (slots.size < tasks) delete[] slots.data, slots.data = new TaskSlot[slots.size = tasks];
    for (int task = 0; task < tasks; task++) slots.data[task].round.store(0, std::memory_order_relaxed);
    return slots.data;
}

}  // namespace

float *thread_scratch(Int floats) {
    static thread_local Array<float> scratch;
    if (scratch.size < (size_t)floats) scratch.resize(floats);
    return scratch;
}

// From now on, and until the seed is 0, one thread runs the tasks of each phase in a random order.
EXPORT void mh_shuffle_tasks(uint32_t seed) { shuffling = seed; }

// From now on, one thread runs the tasks in order, and records so many with their processor times. Returns the place
// after the last record of the earlier trace. Only one thread may run programs meanwhile.
EXPORT void *mh_trace_tasks(void *records, Int count) {
    void *const end = trace;
    trace = (TracedTask *)records, trace_end = trace + count;
    return end;
}

EXPORT int mh_run_program(const Head *code, int tasks, void *generator) {
    Schedule schedule(code, tasks);
    schedule.generator = generator, schedule.slots = prepare_slots(std::max(tasks, 1)), schedule.is_traced = trace;
    if (!schedule.open_phase(1)) return schedule.has_failed;
    const Int began_ns = read_wall_ns();
    if (!openmp.parallel || shuffling || trace || !attendance.wants_team(began_ns)) {
        schedule.work_alone();
    } else {
        schedule.opened_ns = began_ns;
        openmp.run(Schedule::join, &schedule);
        const Int ended_ns = read_wall_ns();
        attendance.add(ended_ns, ended_ns - began_ns - schedule.long_phases_ns, schedule.worked_ns);
    }
    return schedule.has_failed;
}
