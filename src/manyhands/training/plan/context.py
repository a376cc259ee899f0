"""The context that a plan is validated against, and the values that its options accept."""

from dataclasses import dataclass

from manyhands._internal.host import system
from manyhands.errors import Problem

BUFFER_POLICIES = ("auto", "average", "rank0", "local")
PRECISIONS = ("float32", "bfloat16", "float16", "tf32", "flexpoint")
DEVICES = ("auto", "cpu", "cuda")
ALLOCATORS = ("tuned", "plain")

#: Memory that a forked worker adds, measured with torch 2.13: its own pages of the interpreter and of torch.
WORKER_OVERHEAD_B = 30_000_000
#: The same for a spawned worker, which imports torch by itself and shares only the libraries' code.
SPAWNED_WORKER_OVERHEAD_B = 170_000_000


def get_worker_overhead_B() -> int:
    """Return the memory that a worker process takes on this system before it holds a model."""
    return SPAWNED_WORKER_OVERHEAD_B if system.START_METHOD == "spawn" else WORKER_OVERHEAD_B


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
    batch_size: int = 1  # 1 if it is unknown, as for a user's loop
    memory_B: int | None = None  # of the machine; None: unknown
    nodes: int | None = None  # of the simulated cluster; None: real workers
    host_ranks: int | None = None  # the launcher's ranks on this host; None: unknown
    host_cores: int | None = None  # of those ranks together; more than `cores` if each is bound to a part
    starts: bool = True  # False: the plan is only outlined or predicted, so its mesh need not fit this machine
    is_tiny: bool = False  # whether the whole training takes less time than starting workers
    mixes_samples: bool = False  # whether dividing a batch may change the gradients (`training.sampling.sample_mixing`)
    replica_B: int = 0  # of the whole model's parameters, gradients and optimizer state; 0: unknown
    physical_cores: int = 0  # with the efficiency cores that `cores` leaves out; 0: unknown
    recomputes_layers: bool = False  # whether the model has activation checkpointing of its own

    @property
    def has_several_hosts(self) -> bool:
        """Whether a launcher has started ranks on other hosts, too."""
        return self.launched is not None and self.host_ranks is not None and self.host_ranks < self.launched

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
