"""The events that `check`, `advise` and ``--compare`` get for an optimizer's steps."""

import pytest
import torch

from manyhands.scripts.dry_run.step_events import StepEvents, StepListener


class Log(StepListener):
    def __init__(self):
        self.seen = []

    def before_update(self, optimizer, args, kwargs):
        self.seen.append(("before", optimizer))

    def after_update(self, optimizer):
        self.seen.append(("after", optimizer))


@pytest.fixture
def events():
    events = StepEvents(log := Log())
    events.install()
    events.seen = log.seen
    yield events
    events.ignore_updates()


def make_optimizer():
    return torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)


def test_a_step_inside_another_is_no_event(events):
    outer, inner = make_optimizer(), make_optimizer()
    outer.step(inner.step)
    assert events.seen == [("before", outer), ("after", outer)]


def test_steps_count_after_one_has_raised(events):
    optimizer = make_optimizer()
    with pytest.raises(ZeroDivisionError):
        optimizer.step(lambda: 1 / 0)
    optimizer.step()
    assert events.seen == [("before", optimizer), ("before", optimizer), ("after", optimizer)]


def test_a_step_ends_though_one_inside_it_has_raised(events):
    outer, inner = make_optimizer(), make_optimizer()

    def closure():
        with pytest.raises(ZeroDivisionError):
            inner.step(lambda: 1 / 0)
        assert events.is_in_update()

    outer.step(closure)
    assert events.seen == [("before", outer), ("after", outer)]
    assert not events.is_in_update()
