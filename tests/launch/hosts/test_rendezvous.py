"""Ranks rendezvous through a store, whatever earlier processes have left in it."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

from manyhands.communication.transports.torch_distributed import addresses
from manyhands.communication.transports.torch_distributed.rendezvous import LaunchedRank, wait_for_ranks
from manyhands.errors import BadInput, CommunicationError, DeadlineExceeded


def attend(store, rank, timeout_s=20):
    return wait_for_ranks(LaunchedRank(store, rank, 3, rank, one_host=True), timeout_s)[0]


@pytest.mark.parametrize("came_before", [(), (0,), (1,), (1, 0), (2, 2, 0, 1, 0)])
def test_each_rendezvous_gives_all_ranks_the_same_unused_keys(came_before):
    store = dist.HashStore()
    for rank in came_before:
        with pytest.raises(DeadlineExceeded, match="for rank 0" if rank else r"for ranks 1\D+2"):
            attend(store, rank, timeout_s=0)
    with ThreadPoolExecutor(3) as pool:
        counts = pool.map(lambda rank: [attend(store, rank).add("count", 1) for _ in range(5)], range(3))
    assert [sorted(meeting) for meeting in zip(*counts, strict=True)] == [[1, 2, 3]] * 5


def test_closed_store_is_reported():
    listener = socket.create_server(("127.0.0.1", 0))
    place = listener.getsockname()
    server = dist.TCPStore(*place, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
    client = [dist.TCPStore(*place)]
    del server
    with pytest.raises(CommunicationError, match="rank 0 or its launcher has ended"):
        attend(client.pop(), 1)


def test_loopback_is_not_offered_to_other_hosts(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "127.0.1.1")
    assert addresses.find_own_address("127.0.0.1") == addresses.find_own_address("") == ""


@pytest.mark.parametrize("text", ["9", "5m", "-30", "1000000"])
def test_an_invalid_link_timeout_is_rejected(monkeypatch, text):
    monkeypatch.setenv("MANYHANDS_LINK_TIMEOUT", text)
    with pytest.raises(BadInput, match=f"MANYHANDS_LINK_TIMEOUT={text}: .* from 10 to 86400"):
        attend(dist.HashStore(), 0)
