"""Make the store of torch's rendezvous listen on one address. By itself it listens on all, whatever host it gets."""

from __future__ import annotations

import contextlib
import socket
import sys
from typing import Any

from manyhands._internal.torch_patches import patch_torch
from manyhands.communication.transports.torch_distributed.rendezvous import dist


def confine_store(address: str, port: int) -> contextlib.ExitStack:
    """Bind the stores that this process serves at ``port`` to ``address``, until the result is closed."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET

    def open_store(*args: Any, **options: Any) -> Any:
        listener = None
        if options.get("is_master") and options.get("port") == port:
            with contextlib.suppress(OSError):  # the port is taken: torch shares an earlier store, or reports that
                listener = socket.create_server((address, port), family=family)
        if listener is None:
            return dist.TCPStore(*args, **options)
        return dist.TCPStore(*args, **options, master_listen_fd=listener.detach())

    return patch_torch(sys.modules["torch.distributed.rendezvous"], "TCPStore", lambda _: open_store)
