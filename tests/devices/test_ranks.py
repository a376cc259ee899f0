"""Two ranks: which GPU each takes, and the messages, deadlines and end of the NCCL transport."""

import os

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands.communication.transports.nccl.communicator import NcclCommunicator
from manyhands.errors import BadInput, DeadlineExceeded
from manyhands.launch.worker_group import start_worker_group
from manyhands.training.run import get_device
from tests.devices.fake_cuda import GPUS
from tests.devices.fake_nccl import ENDINGS, OlderProcessGroupNCCL
from tests.devices.runs import layers, stand_in_only, train

GPUS_NEEDED = 2


def on_ranks(job, *arguments, transport="gloo", size=2):
    with start_worker_group(transport, size, threads=1, timeout_s=20) as workers:
        return workers.run(f"{job.__module__}:{job.__name__}", *arguments, deadline_s=50)


def as_launched(member, folder, local_ranks=(0, 1)):
    """Make this worker a rank of torchrun's. Ranks connect through a file, so nothing listens on the address."""
    rank = member.comm.rank
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(local_ranks[rank]), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    dist.init_process_group("gloo", store=dist.FileStore(f"{folder}/store", 2), rank=rank, world_size=2)


def exchange(member):
    comm, peer, numel = member.comm, 1 - member.comm.rank, 2**22  # more than NCCL buffers
    sends = [comm.send(torch.full((numel,), 10.0 * comm.rank + tag, device="cuda"), peer, tag) for tag in (1, 2)]
    received = [float(comm.recv(torch.empty(numel, device="cuda"), peer, tag).tensor[-1]) for tag in (2, 1)]
    for send in sends:
        send.wait()
    comm.all_gather(torch.empty(0, device="cuda"), [(0, 0), (0, 0)]).wait()
    return received


def test_simultaneous_tagged_and_empty_messages_are_delivered(gpus):
    assert on_ranks(exchange, transport="nccl") == [[12, 11], [2, 1]]


def sum_on_swapped_gpus(member, folder, is_older):
    as_launched(member, folder, local_ranks=(1, 0))
    if is_older:
        dist.ProcessGroupNCCL = OlderProcessGroupNCCL
    comm = NcclCommunicator.join_launcher(timeout_s=20)
    x = torch.ones(1, device="cuda")
    comm.all_reduce(x).wait()
    comm.split_with_mesh(comm.mesh).all_reduce(x).wait()
    comm.barrier()
    comm.close()
    return str(x.device), float(x)


@stand_in_only
@pytest.mark.parametrize("is_older", [False, True])
def test_a_group_connects_on_the_gpu_of_its_worker_and_not_on_that_of_its_rank(gpus, is_older, tmp_path):
    assert on_ranks(sum_on_swapped_gpus, tmp_path, is_older) == [("cuda:1", 4), ("cuda:0", 4)]


def wait_in_vain(member, folder, sums_before):
    comm = NcclCommunicator.join_file(f"{folder}/meet", member.comm.rank, 2, timeout_s=20)
    for _ in range(sums_before):
        comm.all_reduce(torch.ones(1, device="cuda")).wait()
    if comm.rank == 0:
        comm.timeout_s, comm.step = 0.1, 7
        with pytest.raises(DeadlineExceeded, match=r"(?=.*rank 1)(?=.*step 7)"):
            comm.all_reduce(torch.ones(1, device="cuda")).wait()
    member.comm.barrier()
    watchdog = comm._backends[0].options._timeout
    assert watchdog.total_seconds() > 1000 * comm.timeout_s  # it would abort the process
    comm.close()
    return ENDINGS


@stand_in_only
@pytest.mark.parametrize("sums_before", [0, 1])
def test_timeout_is_reported_and_only_a_failure_aborts(gpus, sums_before, tmp_path):
    assert on_ranks(wait_in_vain, tmp_path, sums_before) == [["abort"], ["shutdown"]]


def train_launched(member, folder, transport, local_ranks, visible):
    as_launched(member, folder, local_ranks)
    GPUS.visible = list(visible[member.comm.rank])
    model, devices = layers(), []
    model.register_forward_hook(lambda module, inputs, outputs: devices.append(str(outputs.device)))
    train(model=model, workers=2, transport=transport)
    return devices[-1]


@pytest.mark.wide
@stand_in_only
@pytest.mark.parametrize("transport", ["nccl", pytest.param("gloo", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("local_ranks", "visible"), [((0, 1), ("a", "b")), ((0, 0), ("ab", "cde"))], ids=["one each", "unlike hosts"]
)
def test_model_and_transport_take_the_same_gpu(gpus, transport, local_ranks, visible, tmp_path):
    assert on_ranks(train_launched, tmp_path, transport, local_ranks, visible) == ["cuda:0", "cuda:0"]


@stand_in_only
def test_two_ranks_on_one_gpu_are_rejected(gpus, tmp_path):
    with pytest.raises(BadInput, match="ranks 0 and 1 on the same GPU"):
        on_ranks(train_launched, tmp_path, "nccl", (0, 1), ("a", "a"))


def renumber(member):
    comm, plan = member.comm, mh.Plan(device="cuda")
    before = get_device(plan, comm)
    return comm.rank == 1 or get_device(plan, comm.exclude_ranks([1])) == before


def test_a_worker_keeps_its_gpu_when_another_is_lost(gpus):
    assert all(on_ranks(renumber, size=3))


def verify_launched(member, folder):
    from manyhands.cli.diagnostics.verify import verify

    as_launched(member, folder)
    if (verdict := verify()) is not None:
        assert verdict.passed, verdict.rows
        assert {row.transport for row in verdict.rows} == {"nccl"}


@pytest.mark.slow
def test_verify_passes_under_a_launcher(gpus, tmp_path):
    on_ranks(verify_launched, tmp_path)


def own_loop(member, folder, strategy):
    as_launched(member, folder)
    with mh.join(strategy) as worker:
        model = layers().to("cuda")
        loader = DataLoader(TensorDataset(torch.randn(28, 64), torch.arange(28) % 10), batch_size=7)
        model, optimizer, loader = worker.prepare(model, torch.optim.Adam(model.parameters()), loader)
        for inputs, labels in loader:
            torch.nn.functional.cross_entropy(model(inputs.cuda()), labels.cuda()).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        return str(model[1].weight.device), model[1].weight.tolist()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["synchronous", "local(every=2)"])
def test_user_loop_keeps_replicas_equal(gpus, strategy, tmp_path):
    devices, weights = zip(*on_ranks(own_loop, tmp_path, strategy), strict=True)
    assert devices == ("cuda:0", "cuda:1")
    assert weights[0] == weights[1]


def prepare_on_cpu(member, folder):
    as_launched(member, folder)
    torch.cuda.set_rng_state(torch.Generator().manual_seed(member.comm.rank).get_state(), f"cuda:{member.comm.rank}")
    with mh.join() as worker:
        state = torch.cuda.get_rng_state(worker.device)
        model = layers()
        with pytest.raises(BadInput, match=r"A model on cpu.*\.to\(worker\.device\)"):
            worker.prepare(model, torch.optim.Adam(model.parameters()))
    return torch.equal(state, torch.Generator().manual_seed(0).get_state())


@stand_in_only
def test_join_copies_gpu_rng_and_names_the_device_for_a_cpu_model(gpus, tmp_path):
    assert on_ranks(prepare_on_cpu, tmp_path) == [True, True]
