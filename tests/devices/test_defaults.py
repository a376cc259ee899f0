"""What a plan decides on a machine with GPUs."""

import pytest

from manyhands.errors import InvalidPlan
from manyhands.training.plan import Plan, PlanEnvironment, resolve


@pytest.mark.parametrize(
    ("options", "count", "expected"),
    [
        ({}, 1, (1, "cuda", "single")),
        ({}, 4, (4, "cuda", "nccl")),
        ({"device": "cuda"}, 1, (1, "cuda", "single")),
        ({"device": "cuda", "transport": "gloo"}, 4, (4, "cuda", "gloo")),
        ({"transport": "nccl"}, 4, (4, "cuda", "nccl")),
        ({"strategy": "gossip"}, 4, (4, "cuda", "nccl")),
        ({"device": "cpu"}, 4, (16, "cpu", "shared")),
        ({"transport": "gloo"}, 4, (16, "cpu", "gloo")),
        ({"engine": "native"}, 1, (16, "cpu", "shared")),
        ({"compress": "top_k"}, 4, (2, "cpu", "shared")),
        ({"strategy": "hogwild"}, 1, (2, "cpu", "shared")),
        ({"strategy": "ssp", "workers": 2}, 4, (2, "cpu", "shared")),
        ({"strategy": "ampnet", "mesh": "pipeline=2"}, 2, (2, "cpu", "shared")),
    ],
    ids=str,
)
def test_there_is_a_worker_for_each_gpu_unless_the_plan_needs_cores(options, count, expected):
    plan = resolve(Plan(**options), PlanEnvironment(cores=16, gpus=count, stateless=True, batch_size=256)).plan
    assert (plan.workers, plan.device, plan.transport) == expected


def test_ampnet_is_rejected_on_gpus():
    with pytest.raises(InvalidPlan, match=r"ampnet on cuda.*device=cpu"):
        resolve(Plan("ampnet", "pipeline=2", device="cuda", transport="gloo"), PlanEnvironment(cores=2, gpus=2))
