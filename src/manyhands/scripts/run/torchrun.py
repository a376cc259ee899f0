"""What `manyhands run` adds to each rank of a script that is written for torchrun, once that has imported torch."""

import atexit
import contextlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlparse

import torch
from torch.distributed import distributed_c10d
from torch.nn.parallel import DistributedDataParallel

from manyhands._internal.host import placement
from manyhands._internal.host.process_memory import tune_allocator
from manyhands._internal.host.variables import set_variables
from manyhands._internal.torch_compat.devices import call_when_cuda_starts, has_gpu
from manyhands._internal.torch_compat.distributed import DDP_ENTRY
from manyhands._internal.torch_patches import intercept_torch
from manyhands.errors import BadInput
from manyhands.launch.hosts.events import notify_supervisor
from manyhands.launch.script.rank_notes import claim_rank
from manyhands.launch.script.record import read_options, update_record
from manyhands.scripts.ddp.options import check_options, format_library_advice, format_scheme

dist: Any = torch.distributed

#: More backward passes than these before a process group are no longer a smoke test.
MAX_LONE_PASSES = 20
#: `accelerate launch --cpu` sets it. Without it, each rank of Accelerate would train by itself.
_USE_CPU = "ACCELERATE_USE_CPU"
_NO_MODULE = (
    "{} for a script that trains without DistributedDataParallel: it exchanges its gradients by itself, so that has no "
    "effect. Leave the option out."
)
_LOOPBACK = "127.0.0.1"
_AGENT_STORE = "TORCHELASTIC_USE_AGENT_STORE"
#: `_USE_CPU`, if it is ours and not the user's.
_requests: set[str] = set()


def attach(*, may_join: bool, notes: str, port: int = 0, owner: int | None = None) -> None:
    """Patch this process for good.

    may_join  the script uses `mh.join`, which takes the options
    notes     the folder of `rank_notes`, if any
    port      that of the launcher's store, if it is known
    owner     the rank from which this process descends, if it is none itself
    """
    rank = _ScriptRank(may_join=may_join, notes=notes, port=port, owner=owner)
    update_record(torchrun=json.dumps({"may_join": may_join, "notes": notes, "port": port, "owner": rank.number}))
    if read_options().get("allocator") != "plain":
        tune_allocator()
    call_when_cuda_starts(placement.leave_node)
    has_accelerator = has_gpu if torch.version.cuda else torch.accelerator.is_available
    if not (may_join or _USE_CPU in os.environ or has_accelerator()):
        _requests.add(_USE_CPU)
        os.environ[_USE_CPU] = "True"


class _ScriptRank:
    def __init__(self, *, may_join: bool, notes: str, port: int, owner: int | None) -> None:
        self.number = int(os.environ.get("RANK", "0")) if owner is None else owner
        self._size = int(os.environ.get("WORLD_SIZE", "1"))
        self._pid = os.getpid() if owner is None else 0
        self._notes = notes
        self._port = port
        self._options = {} if may_join else read_options()
        self._lone_passes = 0
        self._has_module = self._has_group = self._has_created = False
        self._bare_passes = 0  # in a process group, but before any DistributedDataParallel
        self._watching = contextlib.ExitStack()
        intercept_torch(distributed_c10d, "rendezvous", self._meet)
        if port or os.environ.get(_AGENT_STORE) != "True":  # all ranks are this command's
            intercept_torch(dist, "init_process_group", _initialize_and_wait)
        if not may_join:
            self._watching.enter_context(intercept_torch(DistributedDataParallel, DDP_ENTRY, self._note_module))
            self._watching.enter_context(intercept_torch(torch.Tensor, "backward", self._note_backward))
            self._watching.enter_context(intercept_torch(DistributedDataParallel, "__init__", self._note_creation))
            atexit.register(self._warn_if_alone)

    def _meet(
        self, connect: Callable[..., Any], /, url: str, rank: int = -1, *args: Any, **kwargs: Any
    ) -> Iterator[Any]:
        check_options(self._options)
        notify_supervisor("progress")
        self._has_group = True
        port = os.environ.get("MASTER_PORT") if url.startswith("env://") else str(urlparse(url).port)
        if self._notes and os.getpid() != self._pid:
            claim_rank(self._notes, self.number, f"{url} {port} {os.environ.get('RANK') if rank < 0 else rank}")
        is_launchers = bool(self._port) and port == str(self._port)
        if self._port:  # a script that chooses another port has to serve its store itself
            os.environ[_AGENT_STORE] = str(is_launchers)
        if is_launchers:  # which does not listen under this machine's name
            os.environ["MASTER_ADDR"] = _LOOPBACK
            url = url if url.startswith("env://") else urlparse(url)._replace(netloc=f"{_LOOPBACK}:{port}").geturl()
        for store, own, size in connect(url, rank, *args, **kwargs):
            # The launcher's store still has the addresses of destroyed groups, and gloo would try those.
            count = is_launchers and store.add(f"manyhands/groups of {size}/{own}", 1)
            yield dist.PrefixStore(f"group {count} of {size}", store) if count else store, own, size

    def _note_creation(self, method: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        self._has_created = True
        method(*args, **kwargs)

    def _note_module(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._has_module = True
        return method(*args, **kwargs)

    def _note_backward(self, backward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            self._check_training()
        return backward(*args, **kwargs)

    def _check_training(self) -> None:
        joining = sys.modules.get("manyhands.scripts.user_loop.join")  # through a computed import
        if is_distributed():
            check_options(self._options)  # again, for a script that has brought a store of its own
            if not self._has_module and (scheme := format_scheme(self._options)):
                self._bare_passes += 1
                if self._has_created or self._bare_passes > MAX_LONE_PASSES:
                    raise BadInput(_NO_MODULE.format(scheme))
                return
        elif self._size > 1 and not (joining and joining.has_joined()):
            self._lone_passes, self._has_group = self._lone_passes + 1, False
            if self._lone_passes <= MAX_LONE_PASSES:
                return
            self._warn_if_alone()
        self._lone_passes = 0
        self._watching.close()
        notify_supervisor("progress", trains=True)

    def _warn_if_alone(self) -> None:
        if 0 < self._bare_passes <= MAX_LONE_PASSES and not self._has_created and self.number == 0:
            sys.stderr.write(f"manyhands: {_NO_MODULE.format(format_scheme(self._options))}\n")
        if self._lone_passes and not self._has_group and self.number == 0:
            sys.stderr.write(
                f"manyhands: the script trains without mh.join() or a process group, so each of {self._size} workers "
                f"does all of its work. For a single process, use manyhands accelerate.{format_library_advice()}\n"
            )


def _initialize_and_wait(initialize: Callable[..., None], /, *args: Any, **options: Any) -> None:
    """Make `init_process_group` wait for all ranks: gloo fails if one closes the group while another still connects."""
    with set_variables({"TORCH_DIST_INIT_BARRIER": "1"}):  # not for later groups, which some ranks may skip
        initialize(*args, **options)


def make_variables(rank: int, size: int) -> dict[str, str]:
    """Return torchrun's variables, apart from the address, for a rank of a single machine that torch does not start."""
    variables = {
        **dict.fromkeys(("RANK", "LOCAL_RANK", "ROLE_RANK"), rank),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE"), size),
        **dict.fromkeys(("GROUP_RANK", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS"), 0),
        "GROUP_WORLD_SIZE": 1,
        "ROLE_NAME": "default",
        "TORCHELASTIC_RUN_ID": "manyhands",
        _AGENT_STORE: False,
    }
    return {name: str(value) for name, value in variables.items()}


def withdraw_cpu_request() -> None:
    """Keep Accelerate from connecting the ranks, since a script that has seemed to be for torchrun uses our classes."""
    while _requests:
        os.environ.pop(_requests.pop(), None)


def is_distributed() -> bool:
    """Return whether the script works in a process group. On CPUs, Accelerate starts one that it then does not use."""
    state: Any = sys.modules.get("accelerate.state")
    if state is not None and state.is_initialized() and state.PartialState().num_processes == 1:
        return False
    return bool(dist.is_initialized())
