"""One active key is sequential SGD, more keys have bounded staleness, and gradients match autograd."""

import contextlib

import pytest
import torch

import manyhands as mh
from manyhands import testing
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import BadInput, CommunicationError, Deadlock, InvalidPlan, WorkerFailed
from manyhands.research.literature.ampnet import (
    Add,
    Begin,
    Broadcast,
    Concat,
    Cond,
    Graph,
    Group,
    Isu,
    Loss,
    Phi,
    Source,
    Transform,
    Ungroup,
)
from manyhands.research.literature.ampnet.graph import pick_whole_input
from manyhands.research.literature.ampnet.placement import place_nodes
from manyhands.research.literature.ampnet.runtime import GraphRuntime
from manyhands.testing import run_ranks
from manyhands.training.checkpoints import checkpoint
from tests.research.literature import ampnets

slow = pytest.mark.slow
TRANSPORTS = [
    ("single", 1),
    ("simulated", 2),
    ("shared", 2),
    pytest.param("threads", 3, marks=pytest.mark.slow),
    pytest.param("simulated", 3, marks=slow),
    pytest.param("shared", 3, marks=slow),
    pytest.param("gloo", 2, marks=slow),
    pytest.param("gloo", 3, marks=slow),
    pytest.param("mpi", 2, marks=slow),
]
#: Autograd adds the visits of a node up in another order in a tree than they come back in.
ROUNDING = {"chain": 0.0, "list": 0.0, "tree": 1e-12}


@pytest.mark.covering
@pytest.mark.parametrize(("on", "size"), TRANSPORTS)
@pytest.mark.parametrize("name", ampnets.MODELS)
@pytest.mark.parametrize("optimizer", ["sgd", pytest.param("momentum", marks=slow), pytest.param("adam", marks=slow)])
def test_one_active_key_is_sequential_sgd(name, on, size, optimizer):
    """Bit for bit where visits are added up in autograd's order."""
    for difference, loss in run_ranks(ampnets.compare_with_sequential_sgd, size, on=on, args=(name, 1, optimizer)):
        assert difference <= ROUNDING[name]
        assert loss <= 1e-12


def test_instances_of_several_samples_are_mini_batches():
    """Of 7 samples in threes the last has one."""
    assert (
        run_ranks(ampnets.compare_with_sequential_sgd, 2, on="threads", args=("chain", 3, "momentum")) == [[0, 0]] * 2
    )


@pytest.mark.covering
@pytest.mark.parametrize(("on", "size"), TRANSPORTS)
@pytest.mark.parametrize("name", ampnets.MODELS)
def test_gradients_through_loops_and_branches_match_autograd(name, on, size):
    for difference in run_ranks(ampnets.compare_gradients_with_autograd, size, on=on, args=(name, 4)):
        assert difference <= 1e-12


@pytest.mark.covering
@pytest.mark.parametrize(("on", "size"), TRANSPORTS)
@pytest.mark.parametrize(("name", "keys", "frequency"), [("chain", 4, 1), ("list", 3, 2), ("tree", 4, 1)])
def test_many_active_keys_keep_staleness_bounded(name, keys, frequency, on, size):
    results = run_ranks(ampnets.train_with_many_keys, size, on=on, args=(name, keys, frequency))
    updates = [u for r in results for u in r["updates"]]
    assert updates
    assert all(gathered >= frequency and staleness <= keys for _, _, gathered, staleness in updates)
    assert results[0]["peak"] == keys
    assert all(not any(r["visits"]) for r in results)
    by_node = {node: sum(gathered for name, _, gathered, _ in updates if name == node) for node, *_ in updates}
    assert all(n <= 24 for n in by_node.values())  # gradients, of 24 instances
    if name == "chain":
        assert all(n + max(r["left"]) >= 24 for r in results for n in by_node.values()) or size > 1
    if size > 1:
        assert all(r["sent_B"] > 0 for r in results)
    assert all(r["step_B"] == 0 for r in results)  # as the strategy declares
    # The ranks' outputs equal those of the merged model in one process.
    model = ampnets.build_model(name)
    model.load_state_dict(ampnets.merge_parameters(results), strict=True)
    model.eval()
    with torch.no_grad():
        whole = model(ampnets.make_batch(name, 5, 9)[0])
    for r in results:
        torch.testing.assert_close(r["answers"], whole, rtol=1e-12, atol=1e-12)


@pytest.mark.covering
@pytest.mark.parametrize(("on", "size"), TRANSPORTS)
def test_a_race_ends_as_plain_torch_does_in_the_same_order(on, size):
    """A race decides which parameters a message sees, and nothing else."""
    results = run_ranks(ampnets.record_race, size, on=on, args=(4, 40))
    model = ampnets.build_model("chain")
    orders = {name: order for r in results for name, order in r["orders"].items()}
    ampnets.replay_race(model, orders, *ampnets.make_batch("chain", 40))
    torch.testing.assert_close(ampnets.merge_parameters(results), model.state_dict(), rtol=0, atol=0)


def test_races_are_deterministic_in_virtual_time():
    first, second = (run_ranks(ampnets.train_with_many_keys, 2, on="simulated", args=("list", 3, 1)) for _ in range(2))
    assert [r["updates"] for r in first] == [r["updates"] for r in second]
    assert all(torch.equal(a, b) for x, y in zip(first, second, strict=True) for a, b in zip(
        x["parameters"].values(), y["parameters"].values(), strict=True
    ))  # fmt: skip


@pytest.mark.parametrize("on", ["threads", pytest.param("gloo", marks=slow)])
def test_nonfinite_loss_stops_all_ranks_with_finite_parameters(on):
    assert run_ranks(ampnets.run_with_infinite_input, 2, on=on) == ["NonFiniteLoss"] * 2


def test_accumulated_gradients_survive_a_resume():
    assert run_ranks(ampnets.measure_resume_error, 2, on="threads") == [0.0, 0.0]


@pytest.mark.parametrize("on", ["shared", pytest.param("gloo", marks=slow)])
def test_a_deadline_names_rank_node_and_instance(on):
    try:
        message = run_ranks(ampnets.run_with_absent_rank, 2, on=on, timeout_s=20)[0]
    except (CommunicationError, WorkerFailed) as e:
        message = str(e)
    else:  # rank 0's message was never received, and a later test would get it
        testing._cached_groups.pop((on, 2), contextlib.ExitStack()).close()
    assert "rank 0" in message
    assert "node part0 waits for the gradient of instance 0" in message


def build_runtime(graph):
    where = dict.fromkeys(graph.nodes, 0)
    return GraphRuntime(
        graph, where, SingleCommunicator(), loss=torch.nn.functional.mse_loss, update=lambda name, n: None
    )


def test_incomplete_join_is_reported_as_a_deadlock():
    nodes = {
        "x": Source(pick_whole_input),
        "both": Broadcast(2),
        "one": Isu(Begin("t", 0)),
        "two": Isu(Begin("t", 1)),
        "meet": Concat(2),
        "loss": Loss(),
    }
    edges = ["x -> both", "both.0 -> one", "both.1 -> two", "one -> meet.0", "two -> meet.1", "meet -> loss"]
    graph = Graph(nodes, edges, batched=True)
    with pytest.raises(Deadlock, match=r"node both waits for the gradient of instance 0"):
        build_runtime(graph).train(torch.ones(1, 2), torch.ones(1, 2), 1)
    with pytest.raises(BadInput, match="An instance does not reach the loss: meet has 1 messages of instance 0"):
        graph(torch.ones(1, 2))


def test_node_errors_name_the_node():
    nodes = {"x": Source(pick_whole_input), "count": Isu(Add("t")), "loss": Loss()}
    graph = Graph(nodes, ["x -> count", "count -> loss"], batched=True)
    with pytest.raises(KeyError, match="no counter 't'") as caught:
        build_runtime(graph).train(torch.ones(1, 2), torch.ones(1, 2), 1)
    assert "in node count of an ampnet graph, instance 0" in caught.value.__notes__
    nodes = {"x": Source(pick_whole_input), "a": Transform(torch.nn.LSTM(2, 2)), "loss": Loss()}
    with pytest.raises(BadInput, match="node a: its module returned"):
        build_runtime(Graph(nodes, ["x -> a", "a -> loss"], batched=True)).train(torch.ones(1, 2), torch.ones(1, 2), 1)


class Two(torch.nn.Module):
    def forward(self, x):
        return x, x


def test_output_must_be_one_tensor():
    nodes = {"x": Source(pick_whole_input), "a": Transform(Two()), "loss": Loss()}
    graph = Graph(nodes, ["x -> a", "a -> loss"], batched=True)
    with pytest.raises(BadInput, match="instance 0 brings 2 tensors to the loss"):
        place_nodes(graph, 0, torch.ones(1, 2))
    with pytest.raises(BadInput, match="node loss: instance 0 brings 2 tensors to the loss"):
        build_runtime(graph).train(torch.ones(1, 2), torch.ones(1, 2), 1)


def first_sample(inputs):
    return (inputs[0],), {}


def by_row(state, payload):
    return [state.with_counters(t=t) for t in range(len(payload[0]))]


def test_instance_reaching_the_loss_twice_is_rejected():
    nodes = {"x": Source(first_sample), "apart": Ungroup(by_row), "a": Transform(torch.nn.Linear(2, 1)), "loss": Loss()}
    graph, more = Graph(nodes, ["x -> apart", "apart -> a", "a -> loss"]), torch.ones(2, 2, 2)
    assert set(place_nodes(graph, 1, torch.ones(1, 1, 2)).values()) == {0}
    with pytest.raises(BadInput, match="node loss: instance 0 reaches the loss again"):
        build_runtime(graph).train(more, torch.ones(2, 1), 2)
    with pytest.raises(BadInput, match=r"have ended, but instance 0 \[t=1\] is still on its way to loss"):
        build_runtime(graph).evaluate(more[:1], 1)


def test_messages_left_in_a_join_after_evaluation_are_reported():
    nodes = {
        "x": Source(first_sample),
        "apart": Ungroup(by_row),
        "which": Cond(lambda state: int(state["t"] > 0)),
        "wait": Group(lambda state: state.with_counters(t=9), lambda state: 0, lambda state: 2),
        "either": Phi(2),
        "loss": Loss(),
    }
    edges = ["x -> apart", "apart -> which", "which.0 -> either.0", "which.1 -> wait", "wait -> either.1"]
    graph_runtime = build_runtime(Graph(nodes, [*edges, "either -> loss"]))
    with pytest.raises(BadInput, match="wait has 1 messages of instance 0"):
        graph_runtime.evaluate(torch.ones(1, 2, 2), 1)


# -- as users train it -------------------------------------------------------------------------------------------------

LISTS = "list_reduction(samples=60, test=10)"


def train(strategy, mesh, transport="threads", *, out=None, resume=False, **changes):
    defaults = {"model": "list_rnn(hidden=8)", "data": LISTS, "steps": 4, "batch_size": 20, "optimizer": "sgd(lr=0.05)"}
    plan = mh.Plan(strategy=strategy, mesh=mesh, transport=transport, threads=1, engine="eager")
    return mh.train(mh.Task(**defaults | changes), plan, out=out, resume=resume, progress=False, evaluate="end")


@pytest.mark.wide
@pytest.mark.parametrize("transport", [pytest.param("threads", marks=pytest.mark.slow), "shared"])
def test_graph_trains_identically_on_any_number_of_workers(transport):
    one = train("ampnet(max_active_keys=1)", "pipeline=1", "single")
    two = train("ampnet(max_active_keys=1)", "pipeline=2", transport)
    for name, value in one.model.state_dict().items():
        assert torch.equal(value, two.model.state_dict()[name])
    assert one.summary.test_accuracy == two.summary.test_accuracy
    assert two.summary.staleness_max == 0
    assert two.notes[-1].startswith("nodes of worker 0: list")
    many = train("ampnet(max_active_keys=3)", "pipeline=2", transport)
    assert 0 < many.summary.staleness_max <= 3


@pytest.mark.wide
def test_checkpoint_resumes_on_another_mesh(tmp_path):
    strategy = "ampnet(max_active_keys=1)"
    whole = train(strategy, "pipeline=1", "single", optimizer="adam(lr=0.01)")
    train(strategy, "pipeline=2", out=tmp_path, steps=2, optimizer="adam(lr=0.01)")
    saved = checkpoint.load_newest(tmp_path / "checkpoints")
    assert list(saved.model) == list(whole.model.state_dict())
    resumed = train(strategy, "pipeline=3", out=tmp_path, resume=True, optimizer="adam(lr=0.01)")
    for name, value in whole.model.state_dict().items():
        assert torch.equal(value, resumed.model.state_dict()[name])


def test_sequential_model_trains_as_a_graph():
    options = {"model": "perceptron(hidden=(12, 10))", "data": "digits", "batch_size": 24}
    serial = train("synchronous", "data=1", "single", **options)
    graph = train("ampnet(max_active_keys=1, samples=24)", "pipeline=2", **options)
    for name, value in serial.model.state_dict().items():
        assert torch.equal(value, graph.model.state_dict()[name])


@pytest.mark.parametrize("transport", [pytest.param("gloo", marks=slow), pytest.param("mpi", marks=slow), "threads"])
def test_trees_are_learned(transport):
    options = {"model": "tree_rnn(hidden=8)", "data": "boolean_trees(samples=60, test=10)"}
    result = train("ampnet", "pipeline=2", transport, steps=6, **options)
    assert result.history[-1]["train_loss"] < 0.8  # knowing nothing it is 0.69; it has begun above 1 or near it


@pytest.mark.parametrize(
    ("strategy", "mesh", "options", "message"),
    [
        ("ampnet(max_active_keys=0)", "pipeline=2", {}, "max_active_keys must be a positive integer"),
        ("ampnet(min_update_frequency=1.5)", "pipeline=2", {}, "min_update_frequency must be a positive integer"),
        ("ampnet(samples=3)", "pipeline=2", {}, "each sample may take its own path"),
        ("ampnet", "data=2", {}, "it trains one model"),
        ("ampnet", "tensor=2", {}, "does not divide a node among ranks"),
        ("ampnet", "pipeline=5", {}, "has 4 nodes with parameters"),
        ("ampnet", "pipeline=2", {"clip": 1.0}, "the norm of the whole gradient is never known"),
        (
            "ampnet",
            "pipeline=2",
            {"model": "tests.research.literature.ampnets:no_chain", "data": "digits"},
            "must be an ampnet Graph or a plain",
        ),
        ("ampnet", "pipeline=2", {"loss": None}, "the graph ends in a loss node"),
        (
            "ampnet(samples=11)",
            "pipeline=2",
            # Of 1437 digits the last batch is of 45, so its last instance of 1.
            {
                "model": "tests.research.literature.ampnets:normed",
                "data": "digits",
                "batch_size": 48,
                "steps": None,
                "epochs": 1,
            },
            "Use samples=12",
        ),
    ],
)
def test_invalid_plan_is_rejected_before_start(strategy, mesh, options, message):
    with pytest.raises(BadInput, match=message):
        train(strategy, mesh, **options)


@pytest.mark.parametrize("options", [{"pipeline": "gpipe"}, {"recompute": True}, {"micro_batches": 4}])
def test_micro_batch_options_are_rejected(options):
    with pytest.raises(InvalidPlan, match="nodes process messages as they arrive"):
        mh.train(mh.Task(model="perceptron", data="digits", steps=1), mh.Plan("ampnet", mesh="pipeline=2", **options))
