"""The context that a plan is validated against, and the values that its options accept."""

from __future__ import annotations

from dataclasses import dataclass

from manyhands.errors import Problem

BUFFER_POLICIES = ("auto", "average", "rank0", "local")
PRECISIONS = ("float32", "bfloat16", "float16", "tf32", "flexpoint")
DEVICES = ("auto", "cpu", "cuda")
ALLOCATORS = ("tuned", "plain")

#: Memory that a forked worker adds, measured with torch 2.13: its own pages of the interpreter and of torch.
WORKER_OVERHEAD_B = 30_000_000


@dataclass(frozen=True)
class PlanEnvironment:
    """The facts about the machine, launcher, optimizer and batch that are needed to resolve and validate a plan."""

    cores: int
    gpus: int = 0
    shared_memory: bool = True  # whether the shared transport works here
    launched: int | None = None  # ranks that a launcher started, with this process among them
    launcher: str | None = None  # "torchrun", "mpi" or "slurm"
    elementwise: bool = True  # whether the optimizer can update slices of a tensor
    stateless: bool = False  # whether the optimizer keeps no state
    optimizer_problem: Problem | None = None
    clip: bool = False  # whether the gradient norm is clipped
    served: bool = True  # whether a parameter server can apply the optimizer
    batch_size: int = 1
    memory_B: int | None = None  # of the machine; None: unknown
    nodes: int | None = None  # of the simulated cluster; None: real workers
    host_ranks: int | None = None  # the launcher's ranks on this host; None: unknown
    host_cores: int | None = None  # of those ranks together; more than `cores` if each is bound to a part
    starts: bool = True  # False: the plan is only outlined or predicted, so its mesh need not fit this machine

    def cores_per_worker(self, workers: int) -> int:
        """Return one worker's share of its host's cores, if there are ``workers`` on all hosts together."""
        if self.launched is None:
            return max(1, self.cores // workers)
        share = (self.host_cores or self.cores) // min(self.host_ranks or workers, workers)
        return max(1, min(share, self.cores))


class ProblemList(list[Problem]):
    """All problems of a plan, collected so that they can be reported together."""

    def add(self, asked: str, rule: str, cure: str) -> None:
        """Append a `Problem` made of what the user asked for, the rule that it breaks, and how to fix it."""
        self.append(Problem(asked, rule, cure))
