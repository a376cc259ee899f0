"""The schedule within a budget is valid, and as short as a search of all splits finds."""

import functools
import math

import pytest

from manyhands.engine.operators.recurrence.schedule import TapeAction, compute_two_pass_memory, find_best_schedule


@functools.cache
def brute_force(steps, tape, slots):
    if steps <= tape:
        return steps
    if slots < 0:
        return math.inf
    return min(y + brute_force(steps - y, tape, slots - 1) + brute_force(y, tape, slots) for y in range(1, steps))


def play(schedule):
    """How often each step is computed, with a check of every action."""
    slots, at, tape, left, counts = {-1: 0}, None, None, schedule.steps, [0] * schedule.steps
    for action, number in schedule.actions():
        if action is TapeAction.LOAD:
            at = slots[number]
        elif action is TapeAction.STORE:
            assert 0 <= number < schedule.slots
            slots[number] = at
        elif action is TapeAction.REVERSE:
            assert tape == schedule.get_block_steps(number)
            assert tape.stop == left
            left = tape.start
        else:
            block = schedule.get_block_steps(number)
            assert block.start == at
            assert 0 < len(block) <= schedule.tape_steps
            at, tape = block.stop, block if action is TapeAction.RECORD else None
            for step in block:
                counts[step] += 1
    assert left == 0
    return counts


@pytest.mark.parametrize(("step", "state"), [(1, 1), (3, 1), (5, 2), (2, 3)])
def test_schedule_matches_the_brute_force_optimum(step, state):
    for steps in range(1, 36):
        for memory in range(step, 22):
            schedule = find_best_schedule(steps, memory, step_size=step, state_size=state)
            fewest = min(brute_force(steps, k, (memory - k * step) // state) for k in range(1, memory // step + 1))
            assert schedule.tape_steps * step + schedule.slots * state <= memory
            assert sum(play(schedule)) == schedule.forward_steps == fewest


@pytest.mark.parametrize(("steps", "memory"), [(2000, 12), (2000, 600), (100_000, 400), (100_000, 30_000)])
def test_long_sequences_take_the_predicted_forward_steps(steps, memory):
    schedule = find_best_schedule(steps, memory, step_size=3, state_size=1)
    assert sum(play(schedule)) == schedule.forward_steps


def test_five_percent_of_memory_costs_a_third_more_time():
    passes = find_best_schedule(1000, 150, step_size=3, state_size=1).forward_steps / 1000
    assert (passes + 2) / 3 < 4 / 3


@pytest.mark.parametrize("steps", [10, 77, 2000])
def test_memory_for_two_passes_is_minimal(steps):
    memory = compute_two_pass_memory(steps, step_size=3, state_size=1)
    assert find_best_schedule(steps, memory, step_size=3, state_size=1).forward_steps < 2 * steps
    assert max(play(find_best_schedule(steps, memory - 1, step_size=3, state_size=1))) > 2
