"""The verdict on a run's hosts follows from the times of its steps."""

import pytest

from manyhands.communication import payoff
from manyhands.communication.payoff import PayoffMeter, RankTimes, RunShape, judge_hosts
from manyhands.testing import run_ranks


def judge(step_s, busy_s, *, update_s=0.01, preempted_s=(0.0, 0.0), **shape):
    times = [RankTimes(step_s, busy, update_s, lost) for busy, lost in zip(busy_s, preempted_s, strict=True)]
    return judge_hosts(times, ["a", "b"], RunShape(**shape))


def test_the_parts_add_up_and_one_host_updates_once():
    found = judge(0.2, (0.12, 0.14), preempted_s=(0.02, 0.05))
    assert (found.compute_s, found.wait_s, found.exchange_s) == pytest.approx((0.11, 0.01, 0.08))
    assert found.one_host_s == pytest.approx(0.21)
    assert str(found).startswith(
        "2 hosts gain little or nothing: a step takes 200 ms, and would take about 210 ms on one. It is 110 ms of "
        "computing, 80 ms of exposed exchange and 10 ms of waiting."
    )


def test_one_host_updates_all_stages():
    assert judge(0.2, (0.11, 0.11), parts=2).one_host_s == pytest.approx(0.22)


@pytest.mark.parametrize(
    ("found", "verdict", "advice"),
    [
        (judge(0.105, (0.1, 0.1)), "hosts pay", "more hosts may pay"),
        (judge(0.125, (0.1, 0.1)), "hosts pay", "A larger batch would"),
        (judge(0.5, (0.1, 0.1)), "do not pay", payoff.SLOW_LINK_STRATEGY),
        (judge(0.5, (0.1, 0.1), period=8), "do not pay", "A longer round"),
        (judge(0.5, (0.1, 0.1), parts=2), "do not pay", "--micro-batches"),
        (judge(0.31, (0.1, 0.3), has_shares=True), "hosts pay", "b is the slowest, so --shares auto"),
        (judge(0.31, (0.3, 0.1)), "hosts pay", "a is the slowest, so leaving it out"),
        (judge(0.1, (0.1, 0.1), update_s=0.09), "gain little", "use one host"),
    ],
)
def test_the_advice_names_the_largest_loss(found, verdict, advice):
    assert verdict in str(found)
    assert advice in found.advice


def test_a_gain_in_steps_that_learn_less_says_so():
    assert "may need more steps" in str(judge(0.105, (0.1, 0.1), period=8))
    assert "may need more steps" not in str(judge(0.105, (0.1, 0.1)))


def take_steps(comm, hosts, period):
    said = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(payoff, "describe_host", lambda: f":{hosts[comm.rank]}")
        patch.setattr(payoff, "read_queued_s", float)
        meter = PayoffMeter(comm, RunShape(period), said.append)
        for step in range(1, 100):
            busy_s = 5.0 if step < 4 or step % 16 == 1 else 0.01  # the engine records and checks
            meter.add_step(busy_s + 0.02 * period * (step % period == 0), busy_s, 0.0)
            meter._relay.flush()
            comm.barrier()
    return said, meter.payoff and round(meter.payoff.exchange_s, 2)


@pytest.mark.parametrize("period", [1, 6])
def test_rank_zero_speaks_once_about_steady_steps(period):
    (said, exchange_s), other = run_ranks(take_steps, 2, on="gloo", args=("ab", period))
    assert len(said) == 1
    assert said[0].startswith("2 hosts do not pay")
    assert (exchange_s, list(other)) == (0.02, [[], None])


def test_workers_of_one_host_get_no_verdict():
    assert list(run_ranks(take_steps, 2, on="gloo", args=("aa", 1))[0]) == [[], None]
