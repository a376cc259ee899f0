"""The choice between one machine and several hosts, from injected measurements."""

import argparse
import dataclasses
import functools
import shlex

import numpy as np
import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands._internal.reports.document import Document
from manyhands._internal.reports.terminal import render_text
from manyhands.api.tasks.user_objects import build_model_and_data
from manyhands.cli.arguments.parser import Parser
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.commands import train
from manyhands.cli.documents.hosts import build_hosts_section, format_train_command, prepend_advice
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.options import choose_host_schedule
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.hosts import choice
from manyhands.planning.prediction.hosts.advice import advise_on_hosts
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.planning.prediction.search.costs import MemoryFilter
from manyhands.planning.prediction.search.findings import SearchState
from manyhands.planning.prediction.step_time import predict_step
from manyhands.training.plan import PlanEnvironment, resolve
from tests.planning.prediction.clusters import make_hosts, make_link

#: 15 kB of parameters, which take 6 ms at 20 Mbit/s.
TASK = mh.Task(data="synthetic(samples=96)", batch_size=96, steps=32)
#: The whole batch takes 9.6 ms on a host of speed 1.
PROFILE = StepProfile(4.8e-3, 0.0, 0.0, samples=48, elements=1, plain=True, factors=np.empty((0, 0)))
AB = {"a": 1, "b": 1}


@pytest.fixture(autouse=True)
def everything_fits(monkeypatch):
    monkeypatch.setattr(MemoryFilter, "short", lambda *_: None)


@functools.cache
def build():
    return build_model_and_data(TASK, None)


def resolve_for(plan, ranks):
    facts = PlanEnvironment(cores=1, launched=ranks, launcher="torchrun", batch_size=TASK.batch_size)
    return resolve(dataclasses.replace(plan, engine="eager"), facts)


def search(cluster, strategies=("synchronous",), *, runs_alone=True, samples=None):
    """Return the findings for these strategies on the cluster, and for a run on its first host."""
    context = PredictionContext(TASK, cluster, *build(), here=False)
    findings = SearchState(samples)
    if runs_alone:
        alone = resolve_for(mh.Plan(), 1)
        findings.decide([alone.plan], lambda _: alone)
        first = dataclasses.replace(context, cluster=dataclasses.replace(cluster, hosts={}))
        run = predict_step(first, alone.plan, profile=PROFILE)
        findings.add(dataclasses.replace(run, runs=3, hosts={"a": 1}))
    plans = [mh.Plan(strategy=strategy, shares="hosts") for strategy in strategies]
    choice.estimate_on_best_hosts(findings, context, choice.HostLayout(cluster, 1, PROFILE), plans, resolve_for)
    return findings.ranking("")


def advise(cluster, *strategies, target=None, **options):
    ranking = search(cluster, strategies or ("synchronous",), **options)
    return advise_on_hosts(ranking.ranked, ranking.apart, cluster, {"a": 9.6e-3}, target)


def test_a_fast_link_pays():
    advice = advise(make_hosts(AB, mbit=10_000, latency_s=1e-6))
    assert str(advice) == "Use a and b with synchronous, no compressor and equal shares: 2 times as fast as a alone."
    assert (advice.hosts, advice.plan.shares) == (AB, "equal")


def test_a_slow_link_does_not_pay():
    advice = advise(make_hosts(AB, mbit=5, latency_s=1e-6))
    assert advice.gain == pytest.approx(9.6e-3 / (4.8e-3 + 4 * 3760 * 8 / 5e6), rel=1e-3)
    assert str(advice).startswith("Stay on one machine, a: a and b with synchronous, no compressor and equal shares")
    assert str(advice).endswith("would take 3.01 times as long.")
    assert (advice.hosts, advice.plan.workers) == ({"a": 1}, 1)


@pytest.mark.parametrize(("mbit", "stages_by_place"), [(200, [2, 1]), (100_000, [1, 2])], ids=["slow", "fast"])
def test_a_large_model_ranks_its_pipeline_first_only_on_a_slow_link(mbit, stages_by_place):
    """At 200 Mbit/s its 4 MB of gradients take 168 ms, and a micro-batch's activations 1 ms. One host needs 96 ms."""
    model, x = nn.Sequential(*(nn.Linear(512, 512) for _ in range(4))), torch.zeros(96, 512)
    task = dataclasses.replace(TASK, model=model, data=((x, x), None), loss=nn.MSELoss())
    cluster = make_hosts(AB, mbit=mbit, latency_s=1e-6)
    context = PredictionContext(task, cluster, *build_model_and_data(task, None), here=False)
    replicas = dataclasses.replace(PROFILE, compute_s=48e-3)
    stages = dataclasses.replace(
        replicas,
        plain=False,
        factors=np.ones((4, 2)),
        actions=(("F", 0, 2e-3), ("B", 0, 4e-3), ("F", 1, 2e-3), ("B", 1, 4e-3)),
        hops=((0, x.nbytes // 8),),
    )
    plans = [mh.Plan(strategy="synchronous", shares="hosts")]
    pipeline = mh.Plan(mesh="pipeline=2", pipeline=choose_host_schedule(2), micro_batches=8, shares="equal")

    findings = SearchState(None)
    choice.estimate_on_best_hosts(findings, context, choice.HostLayout(cluster, 1, replicas), plans, resolve_for)
    choice.estimate_pipeline(findings, context, choice.HostLayout(cluster, 1, stages), resolve_for(pipeline, 2))
    ranked = findings.ranking("").ranked

    assert [entry.plan.mesh["pipeline"] for entry in ranked] == stages_by_place
    # Each stage waits for one micro-batch of the other, and for one message each way.
    expected_s = (8 + 1) * 6e-3 + 2 * cluster.get_host_link("a", "b").transfer_time_s(x.nbytes // 8)
    assert ranked[stages_by_place.index(2)].prediction.step_s == pytest.approx(expected_s, rel=1e-3)


def test_a_small_gain_is_not_worth_a_second_machine():
    advice = advise(make_hosts(AB, mbit=28, latency_s=1e-6))
    assert 1 < advice.gain < 1.1
    assert advice.hosts == {"a": 1}


def test_a_slower_host_gets_a_smaller_share_for_each_of_its_workers():
    advice = advise(make_hosts({"a": 1, "b": 2}, speeds={"b": 0.25}, mbit=10_000, latency_s=1e-6))
    assert advice.plan.shares == "4,1,1"
    assert advice.gain == pytest.approx(1.5, rel=0.01)
    assert "shares of 67:33" in str(advice)


def test_hosts_of_nearly_equal_speed_get_equal_shares():
    assert advise(make_hosts(AB, speeds={"b": 0.9}, mbit=10_000)).plan.shares == "equal"


@pytest.mark.parametrize("slow", ["a", "b", "c"])
def test_a_host_behind_a_slow_link_is_left_out(slow):
    advice = advise(make_hosts({**AB, "c": 1}, slow=slow, mbit=10_000, latency_s=1e-6))
    assert set(advice.hosts) == {"a", "b", "c"} - {slow}


def test_a_plan_that_learns_differently_is_mentioned_but_not_advised():
    advice = advise(make_hosts(AB, mbit=5), "synchronous", "local(every=32)")
    assert advice.hosts == {"a": 1}
    assert "Steps on a and b with local(every=32), no compressor and equal shares would be 1.7 times" in str(advice)
    assert "but that changes what is learned" in str(advice)
    assert "\n" not in str(advice)


@pytest.mark.parametrize(("needed", "hosts"), [(1100, AB), (3000, {"a": 1})])
def test_with_known_samples_to_a_target_such_a_plan_competes(needed, hosts):
    samples = {"synchronous(update='replicated')": {2: 1000}, "local(every=32)": {2: needed}}
    advice = advise(make_hosts(AB, mbit=5), "synchronous", "local(every=32)", samples=samples, target="loss=1")
    assert advice.hosts == hosts
    assert "with local(every=32)" in str(advice)
    assert " to loss=1" in str(advice)
    assert "changes what is learned" not in str(advice)


def test_hosts_are_advised_without_a_gain_if_none_can_train_alone():
    advice = advise(make_hosts(AB, mbit=5), runs_alone=False)
    assert (advice.hosts, advice.gain) == (AB, None)


def test_an_exchange_that_is_rarer_than_the_usual_simulation_is_counted():
    (entry,) = search(make_hosts(AB, mbit=0.05), ["local(every=500)"]).apart
    summary = entry.prediction.summary
    assert summary.wall_s / summary.steps == pytest.approx(4.8e-3 + 4 * 3760 * 8 / 0.05e6 / 500, rel=1e-3)


def test_a_server_that_leaves_one_worker_is_rejected():
    (rejected,) = search(make_hosts(AB), ["ssp"]).refused
    assert "its servers leave one worker" in rejected.reason


@pytest.mark.parametrize(
    ("mbit", "by_ssh", "line"),
    [
        (1e4, True, "Run: manyhands train --hosts a:1,b:2 {task} --threads 1 --engine eager --shares 4,1,1 --strategy"),
        (1e4, False, "Launch with 1 rank on a and 2 ranks on b: manyhands train {task} --threads 1"),
        (1, True, "On a: manyhands train {task} --workers 1 --threads 1"),
    ],
)
def test_the_answer_comes_first_and_then_the_command(monkeypatch, mbit, by_ssh, line):
    if by_ssh:
        monkeypatch.setenv("MANYHANDS_HOST", "a")
    advice = advise(make_hosts({"a": 1, "b": 2}, speeds={"b": 0.25}, mbit=mbit, latency_s=1e-6))
    args = argparse.Namespace(data="synthetic(samples=96)", batch_per_worker=32, lr=0.5, json=True)
    document = prepend_advice(Document(["rest"], {}), advice, args, TASK)
    first, second, *_, last = render_text(document).splitlines()
    assert (first, last) == (str(advice), "rest")
    assert second.startswith(line.format(task='--data "synthetic(samples=96)" --batch-size 96 --lr 0.5'))
    assert second.endswith(document.data["advice"]["command"])


def test_a_host_file_is_repeated_with_what_must_leave_it(monkeypatch):
    monkeypatch.setenv("MANYHANDS_HOST", "a")
    monkeypatch.setenv("MANYHANDS_HOST_OPTIONS", "--env=KEY '--hosts=my hosts'")
    advice = advise(make_hosts({**AB, "c": 1}, slow="b", mbit=10_000, latency_s=1e-6))
    lead, command = format_train_command(advice, argparse.Namespace(), TASK)
    assert lead == "Reduce the host file to a:1,c:1, and run"
    assert command.startswith("manyhands train --env=KEY '--hosts=my hosts' --threads 1")


def test_equal_shares_are_spelled_out_since_hosts_default_to_others(monkeypatch):
    monkeypatch.setenv("MANYHANDS_HOST", "a")
    _, command = format_train_command(advise(make_hosts(AB, mbit=10_000)), argparse.Namespace(), TASK)
    assert command.endswith(" --shares equal")


@pytest.mark.parametrize("mbit", [1, 10_000])
def test_the_command_overrides_the_plan_of_a_file(tmp_path, mbit):
    file = tmp_path / "run.toml"
    file.write_text('[plan]\nstrategy = "local"\ncompress = "top_k"\nshares = "3,1"\nmesh = "data=4"\n')
    advice = advise(make_hosts(AB, mbit=mbit))
    _, command = format_train_command(advice, argparse.Namespace(config=file), TASK)
    parser = Parser()
    train.add_options(parser)
    _, plan, _ = build_task_and_plan(parser.parse_args(shlex.split(command)[2:], argparse.Namespace(command="train")))
    plan = resolve_for(plan, len(advice.hosts)).plan
    assert (plan.strategy, plan.shares, plan.mesh) == (advice.plan.strategy, "equal", advice.plan.mesh)


def test_a_fast_link_is_printed_without_an_exponent():
    hosts = make_hosts(AB).hosts
    fast = dataclasses.replace(hosts["a"], links={"b": make_link(mbit=23_456)})
    cluster = dataclasses.replace(make_hosts(AB), hosts={**hosts, "a": fast})
    assert "23,460 Mbit/s" in render_text(Document([build_hosts_section("", cluster)], {}))


def test_options_that_hosts_cannot_follow_are_rejected_before_the_ranks_connect(monkeypatch):
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(BadInput, match="compute=roofline under a launcher"):
        mh.predict(TASK, compute="roofline", hosts=True)
    with pytest.raises(BadInput, match="search with workers and measure under a launcher"):
        mh.search(TASK, workers=[2], measure=1, hosts=True)
    with pytest.raises(BadInput, match="calibrate with several transports"):
        mh.calibrate(transports=["gloo", "mpi"], hosts=True)
    with pytest.raises(BadInput, match="hosts=True with a cluster"):
        mh.predict(TASK, cluster="laptop", hosts=True)


def test_one_rank_may_predict_by_itself_and_is_told_what_that_leaves_out(monkeypatch):
    for name, value in {"RANK": "0", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    prediction = mh.predict(TASK, mh.Plan(engine="eager"), compute="roofline", memory=False)
    assert (prediction.plan.workers, prediction.advice) == (2, None)
    assert any("with hosts=True" in note for note in prediction.notes)
    with pytest.raises(BadInput, match="hosts=True on all ranks"):
        mh.search(TASK)
