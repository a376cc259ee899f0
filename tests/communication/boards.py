"""A job that the tests of boards in shared memory and in MPI windows both run."""

from manyhands.communication.communicator import Communicator
from tests.waiting import perturb_order


def stay_within(comm: Communicator, steps: int, bound: int) -> int:
    """The largest lead over the slowest that this rank has seen when it was let go on."""
    board, lead = comm.board(), 0
    for clock in range(steps):
        lead = max(lead, clock - board.wait(clock - bound, "the bound"))
        if comm.rank == 0 and comm.transport != "simulated":
            perturb_order(0.0005)
        board.post(clock + 1)
    return lead
