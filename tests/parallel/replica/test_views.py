"""A model that moves a weight to other memory, in any step or evaluation, learns as one that does not."""

import pytest
import torch
from torch import nn

import manyhands as mh


class Moving(nn.Linear):
    """Moves its weight in every pass after the first ``after``."""

    def __init__(self, after):
        super().__init__(16, 10)
        self.after, self.passes = after, 0

    def forward(self, x):
        self.passes += 1
        if self.passes > self.after:
            self.weight.data = self.weight.data.clone()
        return super().forward(x)


def model(after):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.Tanh(), Moving(after))


PLANS = {
    "local": {"workers": 2, "strategy": "local(every=3)"},
    "pipedream": {"mesh": "pipeline=2", "strategy": "pipedream"},
    "pipedream, recomputed": {"mesh": "pipeline=2", "strategy": "pipedream", "recompute": True},
    "shard=3": {"workers": 2, "shard": 3},
}


@pytest.mark.parametrize("plan", PLANS.values(), ids=PLANS)
def test_a_weight_that_begins_to_move_late_is_still_trained(plan):
    def trained(after):
        task = mh.Task(model=f"{__name__}:model(after={after})", data="digits(limit=200)", steps=12)
        how = mh.Plan(transport="threads", engine="eager", **plan)
        return mh.train(task, how, evaluate=4, progress=False).state

    torch.testing.assert_close(trained(4), trained(1000), rtol=0, atol=0)
