"""Controls when the workers of a user's loop draw the same random numbers, and when each draws its own.

While they train, each needs its own, for dropout and augmentation. Before `LoopWorker.prepare` and between two epochs
all draw worker 0's, so that ``reset_parameters()``, a random mask or the options of a next trial are those of one
process. A script that seeds its workers differently keeps their numbers apart.
"""

import zlib

import torch

from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.tasks.data.loaders import random_state
from manyhands.training.json_collectives import all_gather_values, broadcast_value
from manyhands.training.sampling.sampler import derive_worker_seed

#: Stands for the seed of a script that has set none since it joined.
NO_SEED = -1
#: The Mersenne Twisters of Python and NumPy begin with this word, from their start until they are used.
_FIRST_WORD = 2**31


def broadcast_random_state(comm: Communicator, device: str = "cpu") -> None:
    """Give all ranks rank 0's random state, so that they split and shuffle data identically. Collective."""
    random_state.restore(
        broadcast_value(comm, random_state.capture(device, own_process=True)), device, own_process=True
    )


def check_early_draws(comm: Communicator) -> None:
    """Raise `BadInput` on all ranks if they have drawn different numbers from the global generators. Collective."""
    states = random_state.get_states()
    unused = torch.Generator().manual_seed(torch.initial_seed()).get_state()
    used = [] if torch.equal(states.torch, unused) else [states.torch.tolist()]
    twisters = [states.python[1], list(states.numpy["state"].get("key", [_FIRST_WORD]))]
    used += [words for words in twisters if words[0] != _FIRST_WORD]
    if len(set(all_gather_values(comm, zlib.crc32(str(used).encode())))) > 1:
        raise BadInput(
            "The workers have drawn different random numbers before mh.join(), so they may have split the data "
            "differently. They were started as by torchrun, since the script's code does not show that it joins. "
            "Write `import manyhands as mh` and `mh.join()` in the script itself, or join before the first draw."
        )


class RandomStreams:
    """Switches a worker's random generators between a stream shared by all workers and one of its own. ``rank`` is that
    of its replica, or 0 if all replicas have the same samples.
    """

    def __init__(self, comm: Communicator, rank: int, device: str) -> None:
        #: Whether an epoch's end has made the generators of all workers the same, and training has not resumed.
        self.are_identical = False
        self._comm = comm
        self._rank = rank
        self._device = device
        self._known_seed = torch.initial_seed()
        self._users_seed = NO_SEED

    def get_user_seed(self) -> int:
        """Return the last seed that the script has set, truncated to 32 bits to fit into a message."""
        if (seed := torch.initial_seed()) != self._known_seed:
            self._users_seed = seed % 2**32
            self._known_seed = seed
        return self._users_seed

    def separate(self, step: int) -> None:
        """Reseed every replica but the first, so that each draws different random numbers."""
        self.get_user_seed()
        if self._rank:
            random_state.seed_all(derive_worker_seed(int(torch.randint(2**31, ())), self._rank, step))
        self.adopt(are_alike=False)

    def align(self) -> None:
        """Give all workers the random state of worker 0. Collective."""
        broadcast_random_state(self._comm, self._device)
        self.adopt(are_alike=True)

    def adopt(self, *, are_alike: bool) -> None:
        """Record that the current seed was set by manyhands, and not by the script."""
        self._known_seed = torch.initial_seed()
        self.are_identical = are_alike
