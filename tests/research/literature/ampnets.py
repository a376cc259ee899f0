"""Per-rank functions for the AMPNet tests and plain torch references, in a module that workers can import."""

import copy
import itertools
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import Mesh
from manyhands.errors import ManyhandsError
from manyhands.parallel.interfaces import Batch, slice_samples
from manyhands.research.literature.ampnet.graph import Graph, get_node_modules, to_graph
from manyhands.research.literature.ampnet.list_rnn import list_rnn
from manyhands.research.literature.ampnet.placement import place_nodes
from manyhands.research.literature.ampnet.replica import GraphReplica, keep_nodes
from manyhands.research.literature.ampnet.strategy import AMPNet
from manyhands.research.literature.ampnet.tree import tree_rnn
from manyhands.tasks.data.built_in.boolean_trees import boolean_trees
from manyhands.tasks.data.built_in.list_reduction import list_reduction


def build_chain() -> nn.Sequential:
    inner = nn.Sequential(nn.Linear(8, 8), nn.ReLU(inplace=True))
    return nn.Sequential(nn.Flatten(), nn.Linear(6, 8), nn.Tanh(), inner, nn.Dropout(0.0), nn.Linear(8, 3))


def normed(classes: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, classes))


def no_chain(classes: int) -> nn.Module:
    return nn.Linear(8, classes)


def run_plain_list_rnn(model: Graph, inputs: dict[str, Tensor]) -> Tensor:
    """Compute the recurrence for one list in plain torch."""
    linear = model.cell[0]
    h = model.start.state
    for t in range(int(inputs["length"][0])):
        x = F.embedding(inputs["token"][:, t], model.embed.weight)
        h = torch.tanh(F.linear(torch.cat([x, h], -1), linear.weight, linear.bias))
    return F.linear(h, model.head.weight, model.head.bias)


def run_plain_tree_rnn(model: Graph, inputs: dict[str, Tensor]) -> Tensor:
    """Compute the recursion for one tree in plain torch."""
    tokens = {p: t for p, t in zip(inputs["place"][0].tolist(), inputs["token"][0], strict=True) if p}
    linear = model.cell.linear

    def at(place: int) -> Tensor:
        token = tokens[place][None]
        if 2 * place not in tokens:
            return F.embedding(token, model.leaf.table.weight)
        operator = F.embedding(token - 2, model.operator.table.weight)
        return torch.tanh(
            F.linear(torch.cat([operator, at(2 * place), at(2 * place + 1)], -1), linear.weight, linear.bias)
        )

    return F.linear(at(1), model.head.weight, model.head.bias)


#: The model, the same in plain torch for an instance, and its samples.
MODELS: dict[str, tuple[Callable[[], nn.Module], Callable[[Any, Any], Tensor]]] = {
    "chain": (build_chain, lambda model, inputs: model(inputs)),
    "list": (lambda: list_rnn(10, hidden=6, embedding=4), run_plain_list_rnn),
    "tree": (lambda: tree_rnn(2, hidden=5), run_plain_tree_rnn),
}


def make_batch(model: str, n: int, seed: int = 0) -> tuple[Any, Tensor]:
    if model == "chain":
        generator = torch.Generator().manual_seed(seed)
        return torch.randn(n, 6, generator=generator, dtype=torch.float64), torch.arange(n) % 3
    make = {"list": list_reduction, "tree": boolean_trees}[model]
    return make(samples=n, test=1, seed=seed).train.rows(torch.arange(n))


def build_model(model: str) -> nn.Module:
    """Build an identical model on every rank, with a local generator since threads share the global one."""
    module = MODELS[model][0]().double()
    generator = torch.Generator().manual_seed(7)
    with torch.no_grad():
        for p in module.parameters():
            p.copy_(torch.randn(p.shape, generator=generator, dtype=torch.float64) / 2)
    return module


def build_optimizer(name: str, parameters: Any) -> torch.optim.Optimizer:
    if name == "adam":
        return torch.optim.Adam(parameters, lr=0.01)
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9 if name == "momentum" else 0.0)


def build_replica(
    comm: Communicator, model: nn.Module, strategy: AMPNet, sample: Any, loss: Any = F.cross_entropy, opt: str = "sgd"
) -> GraphReplica:
    """Build this rank's replica as the training loop does."""
    comm.mesh = Mesh(pipeline=comm.size)
    graph = to_graph(model)
    place = place_nodes(graph, comm.size, sample)
    keep_nodes(model, graph, place, comm.rank)
    local_optimizer = build_optimizer(opt, model.parameters())
    return GraphReplica(model, local_optimizer, loss, comm, graph=graph, place=place, strategy=strategy, common=False)


def split_instances(x: Any, y: Tensor, samples: int) -> list[tuple[Any, Tensor]]:
    return [(slice_samples(x, lo, lo + samples), y[lo : lo + samples]) for lo in range(0, len(y), samples)]


def max_parameter_difference(model: nn.Module, other: nn.Module) -> float:
    """Return the largest difference of any parameter on this rank."""
    theirs = dict(other.named_parameters())
    return max(float((p - theirs[name]).detach().abs().max()) for name, p in model.named_parameters())


def compare_with_sequential_sgd(comm: Communicator, name: str, samples: int, opt: str) -> list[float]:
    """Train with one active key; return the largest parameter and loss differences from SGD on each instance."""
    model = build_model(name)
    plain, forward = copy.deepcopy(model), MODELS[name][1]
    theirs = build_optimizer(opt, plain.parameters())
    first, _ = make_batch(name, 1)
    strategy = AMPNet(max_active_keys=1, samples=samples)
    replica = build_replica(comm, model, strategy, first, opt=opt)
    worker = strategy.start(replica, comm)
    loss_difference = 0.0
    for seed in range(2):
        x, y = make_batch(name, 7, seed)
        loss = worker.step(Batch(x, y, 7))
        total = 0.0
        for inputs, target in split_instances(x, y, samples):
            theirs.zero_grad()
            instance_loss = F.cross_entropy(forward(plain, inputs), target)
            instance_loss.backward()
            theirs.step()
            total += instance_loss.item() * len(target)
        loss_difference = max(loss_difference, abs(float(loss) - total / 7))
        assert set(replica.runtime.staleness) <= {0}
    assert replica.runtime.peak_active == (1 if comm.rank == 0 else 0)
    return [max_parameter_difference(model, plain), loss_difference]


def compare_gradients_with_autograd(comm: Communicator, name: str, max_active_keys: int) -> float:
    """Return the largest difference between gradients accumulated without an update and autograd's."""
    model = build_model(name)
    plain, forward = copy.deepcopy(model), MODELS[name][1]
    first, _ = make_batch(name, 1)
    strategy = AMPNet(max_active_keys=max_active_keys, min_update_frequency=1000)
    replica = build_replica(comm, model, strategy, first)
    x, y = make_batch(name, 9, 3)
    replica.gradients(Batch(x, y, 9))
    for inputs, target in split_instances(x, y, 1):
        F.cross_entropy(forward(plain, inputs), target).backward()
    theirs = dict(plain.named_parameters())
    assert not replica.runtime.updates
    if comm.rank == 0:
        assert replica.runtime.peak_active == min(9, max_active_keys)
    return max(float((p.grad - theirs[n].grad).abs().max()) for n, p in model.named_parameters())


def train_with_many_keys(comm: Communicator, name: str, max_active_keys: int, frequency: int) -> dict[str, Any]:
    """Train two steps with several active keys; return the logs, outputs, parameters and traffic."""
    model = build_model(name)
    before = {purpose: comm.counters.sent_B(purpose) for purpose in ("cut", "step")}  # of tests before this one
    first, _ = make_batch(name, 1)
    strategy = AMPNet(max_active_keys, frequency)
    replica = build_replica(comm, model, strategy, first)
    worker = strategy.start(replica, comm)
    for seed in range(2):
        x, y = make_batch(name, 12, seed)
        worker.step(Batch(x, y, 12))
    runtime = replica.runtime
    assert all(store.is_empty for store in runtime._stores.values())
    x, _ = make_batch(name, 5, 9)
    model.eval()
    with torch.no_grad():
        outputs = replica.inference_model(x)
    return {
        "updates": [list(u) for u in runtime.updates],
        "left": [n.gathered for n in runtime.update_trackers.values()],
        "visits": [len(n.visits) for n in runtime.update_trackers.values()],
        "peak": runtime.peak_active,
        "answers": outputs,
        "parameters": {n: p.detach().clone() for n, p in model.named_parameters()},
        "sent_B": comm.counters.sent_B("cut") - before["cut"],
        "step_B": comm.counters.sent_B("step") - before["step"],
    }


def record_race(comm: Communicator, max_active_keys: int, n: int) -> dict[str, Any]:
    """Train the chain on a batch; return the parameters, and the order of each node's passes as (direction, key)."""
    model = build_model("chain")
    x, y = make_batch("chain", n)
    replica = build_replica(comm, model, AMPNet(max_active_keys), x[:1])
    trackers = replica.runtime.update_trackers
    spies = {name: mock.Mock(wraps=tracker, gathered=0) for name, tracker in trackers.items()}
    with mock.patch.dict(trackers, spies):
        replica.gradients(Batch(x, y, n))
    return {
        "orders": {name: [[call[0], call.args[0].key] for call in spy.method_calls] for name, spy in spies.items()},
        "parameters": {name: p.detach().clone() for name, p in model.named_parameters()},
    }


def replay_race(model: nn.Module, orders: dict[str, list[Any]], x: Tensor, y: Tensor) -> None:
    """Train a chain in plain torch, with each node's passes in a given order and an update after each backward."""
    nodes = get_node_modules(to_graph(model))
    waiting = [list(orders[name]) for name in nodes]
    inputs = {(0, key): x[key : key + 1] for key in range(len(y))}
    outputs = {}
    for _ in range(sum(map(len, waiting))):
        for i, (module, passes) in enumerate(zip(nodes.values(), waiting, strict=True)):
            direction, key = passes[0] if passes else (None, None)
            if direction == "count_forward" and (i, key) in inputs:
                outputs[i, key] = module(inputs[i, key])
                inputs[i + 1, key] = leaf = outputs[i, key].detach().requires_grad_()
                if i + 1 == len(nodes):
                    F.cross_entropy(leaf, y[key : key + 1]).backward()
                passes.pop(0)
            elif direction == "count_backward" and inputs[i + 1, key].grad is not None:
                module.zero_grad()
                outputs[i, key].backward(inputs[i + 1, key].grad)
                for p in module.parameters():
                    p.data.add_(p.grad, alpha=-0.1)  # later backward passes see the new values
                passes.pop(0)


def run_with_infinite_input(comm: Communicator) -> str:
    """Make one instance's loss infinite; check that parameters stay finite, and return the error's name."""
    model = build_model("chain")
    x, y = make_batch("chain", 8)
    x[3] = float("inf")
    replica = build_replica(comm, model, AMPNet(2), x[:1])
    try:
        replica.gradients(Batch(x, y, 8))
    except ManyhandsError as e:
        assert all(bool(p.isfinite().all()) for p in model.parameters())
        return type(e).__name__
    return "nothing"


def run_with_absent_rank(comm: Communicator) -> str:
    """Return the error that rank 0 gets when rank 1 skips the second batch."""
    model = build_model("chain")
    x, y = make_batch("chain", 4)
    replica = build_replica(comm, model, AMPNet(2), x[:1])
    replica.gradients(Batch(x, y, 4))
    if comm.rank == 1:
        return ""
    comm.timeout_s = 0.3
    for mail in (getattr(comm, "_mailbox", None), getattr(comm, "_enter", None)):
        if hasattr(mail, "timeout_s"):
            mail.timeout_s = 0.3
    try:
        replica.gradients(Batch(x, y, 4))
    except Exception as e:
        return f"{type(e).__name__}: {e}"
    return "nothing"


def measure_resume_error(comm: Communicator) -> float:
    """Return the largest parameter difference that a resume causes, with gradients accumulated across it."""
    ends = []
    for resumes in (False, True):
        model = build_model("list")
        first, _ = make_batch("list", 1)
        strategy = AMPNet(max_active_keys=1, min_update_frequency=4)
        replica = build_replica(comm, model, strategy, first, opt="momentum")
        worker = strategy.start(replica, comm)
        worker.step(Batch(*make_batch("list", 7, 0), 7))
        if resumes:
            state, moments = worker.state_dict(), replica.optimizer_state()
            assert any(gathered for _, gathered, _ in state["gathered"].values())
            kept = {n: p.detach().clone() for n, p in model.named_parameters()}
            model = build_model("list")
            replica = build_replica(comm, model, strategy, first, opt="momentum")
            worker = strategy.start(replica, comm)
            with torch.no_grad():
                for n, p in model.named_parameters():
                    p.copy_(kept[n])
            replica.load_optimizer_state(moments)
            worker.load_state_dict(state)
        worker.step(Batch(*make_batch("list", 7, 1), 7))
        ends.append(model)
    return max_parameter_difference(*ends)


def merge_parameters(results: list[dict[str, Any]]) -> dict[str, Tensor]:
    return dict(itertools.chain.from_iterable(r["parameters"].items() for r in results))
