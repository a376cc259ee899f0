"""A job that the tests of boards in shared memory and in MPI windows both run."""

from manyhands.communication.communicator import Communicator
from tests.waiting import perturb_order


def measure_max_lead(comm: Communicator, steps: int, bound: int) -> int:
    """Return this rank's largest lead over the slowest rank at the end of a wait."""
    board, lead = comm.board(), 0
    for clock in range(steps):
        lead = max(lead, clock - board.wait(clock - bound, "the bound"))
        if comm.rank == 0 and comm.transport != "simulated":
            perturb_order(0.0005)
        board.post(clock + 1)
    return lead
