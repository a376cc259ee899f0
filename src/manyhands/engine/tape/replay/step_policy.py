"""What the owner of a `Follower` needs of its steps, and what the engine may therefore do with them."""

from dataclasses import dataclass


@dataclass(frozen=True)
class StepPolicy:
    """Use one of the instances below."""

    #: Steps are recorded at the first hit, whatever that costs, so that a resumed run has the same bits.
    may_resume: bool
    #: The owner reads the autograd graph of the whole loss, so a region ends with its last layers.
    keeps_graph: bool
    #: The owner runs a program by itself, so it wants one even if a region would cost more than it gains.
    takes_any_size: bool = False

    @property
    def adapts(self) -> bool:
        """Whether a step may depend on what earlier ones have shown: where to cut it, and which sizes will change."""
        return not (self.may_resume or self.keeps_graph)


#: For `mh.accelerate`.
FASTEST = StepPolicy(may_resume=False, keeps_graph=False)
#: For `mh.train`, and a loop on one worker.
REPEATABLE = StepPolicy(may_resume=True, keeps_graph=False)
#: For a stock module without gradients.
ANY_SIZE = StepPolicy(may_resume=True, keeps_graph=False, takes_any_size=True)
#: For a loop whose losses are weighted among workers or micro-batches.
WEIGHTED = StepPolicy(may_resume=True, keeps_graph=True)
