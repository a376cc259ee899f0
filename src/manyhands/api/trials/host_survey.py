"""Measure the hosts of a launcher for `predict`, `search` and `calibrate`, and bring the answer to all its ranks.

all ranks                  compare their requests, measure the links, and time the task's step side by side
each host's first rank     searches that host's best plan of its own, by real runs on shared memory
rank 0                     estimates the cost of plans, and decides
"""

import contextlib
import dataclasses
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from manyhands._internal.host.process_memory import use_allocator
from manyhands._internal.timing import use_torch_threads
from manyhands.api.plans.resolve_plan import PlanResolver, collect_plan_environment, log
from manyhands.api.runs.request_check import check_same_request
from manyhands.api.trials import trial_run
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.hosts import gather_hosts
from manyhands.communication.topology import Mesh
from manyhands.communication.transports import SINGLE_WORKER
from manyhands.errors import BadInput, DeadlineExceeded
from manyhands.launch import environment
from manyhands.parallel.interfaces import Measurement
from manyhands.parallel.partitions.pipeline.options import choose_host_schedule
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.hosts import choice, measurement
from manyhands.planning.prediction.hosts.advice import advise_on_hosts
from manyhands.planning.prediction.large.layout import is_on_meta
from manyhands.planning.prediction.search.costs import to_plain_plan
from manyhands.planning.prediction.search.findings import SamplesToTarget, SearchState
from manyhands.planning.prediction.search.ranking import Ranked, Ranking
from manyhands.planning.prediction.search.space import SearchSpace
from manyhands.planning.prediction.step_time import Prediction, predict_plan_memory
from manyhands.planning.prediction.step_time.step import MAX_PROFILED_WORKERS, MAX_SIMULATED_STEPS, HostAdvice
from manyhands.planning.prediction.step_time.step_cost import lengthen_run
from manyhands.tasks.data.loaders import random_state
from manyhands.training.json_collectives import decide_on_rank_zero
from manyhands.training.logging.quiet import suppress_warnings
from manyhands.training.partitioning import fit_partitioning
from manyhands.training.plan import Plan, PlanResolution, ResolvedPlan, resolve
from manyhands.training.plan.shares import EQUAL_SHARES, HOST_SHARES
from manyhands.training.run import RunOptions
from manyhands.training.sampling.auto_shares import has_local_batchnorm
from manyhands.training.sampling.sample_mixing import find_mixing
from manyhands.training.task import format_spec

#: Each host searches its best plan of its own for this many seconds or, if steps are slow, this many times as long as
#: it took to time them on all ranks. It ends earlier if the answer is clear.
ALONE_S, ALONE_FACTOR = 8.0, 2
#: A pipeline is tried if the exposed exchange of gradients takes this share of the computing, which is its bubble's.
MIN_PIPELINE_SHARE = 0.2
#: Ranks wait for each other this many times as long as in training: one of them may run or estimate many plans.
PATIENCE = 10


@contextlib.contextmanager
def join_hosts(command: str, plan: ResolvedPlan, extra_s: float = 0.0) -> Iterator[Communicator]:
    """Connect the launcher's ranks by the plan's transport; ``extra_s`` is added to the deadline of later waits.

    They join before any loads a model or data, so half of the plan's timeout is enough for that.
    """
    try:
        world = get_transport(plan.transport).join_launcher(timeout_s=plan.timeout_s / 2)
    except DeadlineExceeded as e:
        e.args = (
            f"{command} under a launcher measures the hosts with all of its ranks, and not all have joined within "
            f"{plan.timeout_s / 2:.3g} s. Start the same command on every host, or without the launcher's variables "
            "for this machine alone.",
        )
        raise
    try:
        world.timeout_s = PATIENCE * plan.timeout_s + extra_s
        comm = world.split_with_mesh(world.mesh)  # its connections get the new deadline
        yield comm
        comm.barrier()
    except BaseException:
        world.fail()
        raise
    finally:
        world.close()


class HostSurvey:
    """The measurements of one task on the hosts of ``comm``, and the plans that rank 0 estimates from them.

    Creating it, `measure` and `conclude` are collective. ``decision`` has resolved the plan for all ranks.
    """

    def __init__(self, comm: Communicator, decision: PlanResolver, data_dir: str | os.PathLike[str] | None) -> None:
        self._comm = comm
        self._began = time.monotonic()
        self.decision = decision
        self._hosts = gather_hosts(comm)
        if self._hosts != sorted(self._hosts, key=self._hosts.index):
            raise BadInput(
                "a prediction with ranks that alternate between hosts: the ranks of a host must be consecutive, which "
                "also sends less. Use srun --distribution=block, or mpirun --map-by slot."
            )
        with random_state.preserve():
            random_state.seed_python_and_numpy(decision.task.seed)  # so that all ranks' factories draw the same
            decision.build_for_prediction(data_dir, runs_here=True)
        if any(too_large := all_gather_json(is_on_meta(decision.model), comm)):
            host = self._hosts[too_large.index(True)]
            raise BadInput(
                f"model {format_spec(decision.task.model)} is too large to time on {host}. "
                "Measure the hosts with calibrate, and give its file to --cluster without a launcher."
            )
        decision.complete(launched=True)
        check_same_request(decision, RunOptions(), (), comm)
        decision.complete(comm)
        self._facts = dataclasses.replace(collect_plan_environment(decision.task), host_ranks=None, starts=False)
        cluster = measurement.measure_cluster(comm, self._hosts, decision.plan.threads)
        folder = None if data_dir is None else os.fspath(data_dir)
        #: Its cluster has the launcher's ranks, and after `measure` their speeds at this task.
        self.context = PredictionContext(decision.task, cluster, decision.model, decision.splits, False, folder)
        #: On rank 0: the launcher's own layout first.
        self.layouts: list[choice.HostLayout] = []
        self._pipeline: tuple[choice.HostLayout, PlanResolution] | None = None  # on rank 0
        self.measuring_s = 0.0
        self._alone: dict[str, Prediction] = {}

    def measure(self, search: Callable[..., Ranking], *, for_search: bool, deadline: float = math.inf) -> None:
        """Time the plan's step on all ranks, and ``search`` each host alone within half the time until ``deadline``.

        ``for_search``: also for fewer hosts, for one worker with all threads on each, and for a pipeline of those.
        """
        comm, hosts, plan = self._comm, self._hosts, self.decision.plan
        is_first = hosts.index(hosts[comm.rank]) == comm.rank
        began = time.monotonic()
        self.layouts += self._measure_layout(comm, hosts, plan, for_subsets=for_search)
        alone_s = max(ALONE_S, ALONE_FACTOR * (time.monotonic() - began))
        one_each = self.context.cluster.select_hosts(dict.fromkeys(hosts, 1))
        threads = min(one_each.threads_per_worker, *all_gather_json(self._facts.cores, comm))
        is_free = plan.device == "cpu" and not self.decision.asked.threads and self.decision.asked.workers is None
        # The ranks' own threads may differ.
        if for_search and len(one_each.hosts) > 1 and all(all_gather_json(is_free and threads > plan.threads, comm)):
            with contextlib.closing(comm.split(int(is_first))) as firsts:
                if is_first:
                    asked = self._make_candidate(Plan(threads=threads, shares=EQUAL_SHARES))
                    resolved = self._resolve(asked, firsts.size).plan
                    self.layouts += self._measure_layout(firsts, list(one_each.hosts), resolved)
                comm.barrier()
        if for_search and 1 < len(one_each.hosts) <= MAX_PROFILED_WORKERS:
            with contextlib.closing(comm.split(int(is_first))) as firsts:
                if is_first:
                    self._measure_pipeline(firsts, list(one_each.hosts), threads if is_free else plan.threads)
                comm.barrier()
        alone = self._search_alone(search, alone_s, deadline) if is_first else None
        for host, table in zip(hosts, all_gather_json(alone and _encode_prediction(alone), comm), strict=True):
            if table is not None:
                self._alone[host] = dataclasses.replace(_decode_prediction(table, plan), hosts={host: table["workers"]})
        self.measuring_s = time.monotonic() - self._began

    def _measure_layout(
        self, comm: Communicator, hosts: Sequence[str], plan: ResolvedPlan, *, for_subsets: bool = True
    ) -> list[choice.HostLayout]:
        """Time a plan's step, and return the result on rank 0 alone. Collective."""
        with (
            use_allocator(plan.allocator),
            suppress_warnings(),
            use_torch_threads(plan.threads),
            trial_run.preserve_task_state(self.context, in_caller=True) as task,
        ):
            context = dataclasses.replace(self.context, task=task)
            profile, speeds = measurement.measure_host_profile(comm, hosts, context, plan, for_subsets=for_subsets)
        cluster = measurement.set_speeds(context.cluster.select_hosts({h: hosts.count(h) for h in hosts}), speeds)
        if comm is self._comm:
            self.context = dataclasses.replace(self.context, cluster=cluster)
        return [] if profile is None else [choice.HostLayout(cluster, plan.threads, profile)]

    def _measure_pipeline(self, comm: Communicator, hosts: Sequence[str], threads: int) -> None:
        """Time one stage on each host, if the model can be divided and its gradients take long to send. Collective."""
        task, model, train = self.context.task, self.context.model, self.context.splits.train
        asked = dataclasses.replace(
            self._make_candidate(Plan(threads=threads, shares=EQUAL_SHARES)),
            mesh=Mesh(pipeline=comm.size),
            micro_batches=None,
            pipeline=choose_host_schedule(comm.size),
        )

        def divide() -> str:
            parts_s = self.predict_requested().summary.step_parts_s
            if parts_s.communicate < MIN_PIPELINE_SHARE * parts_s.compute or find_mixing(task, model, train) != "":
                return ""
            with contextlib.suppress(BadInput), suppress_warnings():
                return fit_partitioning(self._resolve(asked, comm.size), model, task, train).plan.pipeline or ""
            return ""

        if stages := decide_on_rank_zero(comm, divide):
            resolution = self._resolve(dataclasses.replace(asked, pipeline=stages), comm.size)
            for layout in self._measure_layout(comm, hosts, resolution.plan, for_subsets=False):
                self._pipeline = layout, resolution

    def _search_alone(self, search: Callable[..., Ranking], seconds: float, deadline: float) -> Prediction | None:
        """Return the fastest plan on this host that learns as one process does; None if none can run."""
        asked = self.decision.asked
        kept = ("precision", "device", "allocator", "engine", "fetchers", "timeout_s")
        try:
            with environment.hide_launcher():
                # The first estimate of memory loads code and starts a process, which would use up the search's time.
                predict_plan_memory(self.context, to_plain_plan(self.decision.plan, 1, SINGLE_WORKER))
                ranking = search(
                    dataclasses.replace(self.context.task, target_accuracy=None),
                    strategies=["synchronous"],
                    compressors=["none"],
                    meshes=["data"],
                    micro_batches=[1 if self.decision.plan.mesh["pipeline"] > 1 else self.decision.plan.micro_batches],
                    plan=Plan(**{name: getattr(asked, name) for name in kept}),
                    data_dir=self.context.data_dir,
                    seconds=min(seconds, max((deadline - time.monotonic()) / 2, ALONE_S / 4)),
                )
        except BadInput as e:
            reason = str(e)
        else:
            if ranking.interrupted:
                raise KeyboardInterrupt
            if ranking.choice is not None and ranking.choice.timed:
                return ranking.choice.prediction
            reason = next((each.reason for each in ranking.refused), "no plan was run.")
        # Other ranks than 0 log only errors.
        log.error("%s cannot train alone: %s", environment.get_host_name(), reason)
        return None

    # -- on rank 0 -----------------------------------------------------------------------------------------------------

    def _make_candidate(self, plan: Plan) -> Plan:
        """Return a plan with what the ranks have decided for all plans, and so with the step that they have timed."""
        decided = self.decision.plan
        kept = ("precision", "device", "transport", "allocator", "engine", "fetchers", "micro_batches", "buffers")
        return dataclasses.replace(plan, workers=None, mesh=None, **{name: getattr(decided, name) for name in kept})

    def _resolve(self, plan: Plan, ranks: int) -> PlanResolution:
        return resolve(plan, dataclasses.replace(self._facts, launched=ranks))

    def predict_requested(self, *, in_whole_periods: bool = False) -> Prediction:
        """Predict the requested plan on all ranks; ``in_whole_periods``: in a run that shows its exchanges."""
        plan = self.decision.plan
        choice.check_servers(plan, self.context.cluster)
        if plan.shares == HOST_SHARES and has_local_batchnorm(self.context.model):
            plan = dataclasses.replace(plan, shares=EQUAL_SHARES)
        context = lengthen_run(self.context, plan, MAX_SIMULATED_STEPS) if in_whole_periods else self.context
        return choice.predict_on_hosts(context, plan, self.layouts[0].profile, MAX_SIMULATED_STEPS)

    def start_findings(self, study: SamplesToTarget | None = None) -> SearchState:
        """Return the state of a search that holds the fastest plan on one machine."""
        findings = SearchState(study)
        for alone in sorted(self._alone.values(), key=lambda each: each.summary.wall_s)[:1]:
            setting = dataclasses.replace(self.decision.resolved.setting, workers=alone.plan.workers)
            findings.waiting[alone.plan] = PlanResolution(alone.plan, setting)
            findings.looked_at += 1
            findings.add(alone)
        return findings

    def estimate_plans(self, findings: SearchState, lists: Mapping[str, Any]) -> None:
        """Add the cost of the listed strategies and compressors to the findings, each on its best hosts."""
        shares = self.decision.asked.shares
        if shares in (EQUAL_SHARES, HOST_SHARES):
            shares = EQUAL_SHARES if has_local_batchnorm(self.context.model) else HOST_SHARES
        lists = {"strategies": choice.HOST_STRATEGIES, **lists}
        space = SearchSpace(workers=(2,), meshes=("data",), micro_batches=(1,), base=Plan(shares=shares), **lists)
        plans = [self._make_candidate(plan) for plan in space.plans()]
        for layout in self.layouts if len(self.context.cluster.hosts) > 1 else ():
            choice.estimate_on_best_hosts(findings, self.context, layout, plans, self._resolve)
        if self._pipeline is not None:
            choice.estimate_pipeline(findings, self.context, *self._pipeline)

    def advise(self, ranked: Sequence[Ranked], apart: Sequence[Ranked] = (), target: str | None = None) -> HostAdvice:
        """Decide between one machine and the ranked plans on several hosts."""
        return advise_on_hosts(ranked, apart, self.context.cluster, self._list_alone_steps(), target)

    def _list_alone_steps(self) -> dict[str, float]:
        return {host: each.summary.wall_s / each.summary.steps for host, each in self._alone.items()}

    def conclude(
        self, decide: Callable[[], tuple[HostAdvice, Prediction | None]]
    ) -> tuple[HostAdvice, Prediction | None]:
        """Call ``decide`` on rank 0 and return its result on all ranks, elsewhere without a prediction's memory."""
        decided = []

        def decide_and_encode() -> list[Any]:
            with environment.hide_launcher():
                advice, prediction = decide()
            decided.append((advice, prediction))
            plan = advice.plan and advice.plan.as_table()
            return [advice.sentence, advice.hosts, plan, advice.gain, prediction and _encode_prediction(prediction)]

        sentence, hosts, plan, gain, prediction = decide_on_rank_zero(self._comm, decide_and_encode)
        if decided:
            return decided[0]
        own = self.decision.plan
        plan = plan and _decode_plan(plan, own)
        advice = HostAdvice(sentence, hosts, plan, gain, self.context.cluster, self._list_alone_steps())
        return advice, prediction and _decode_prediction(prediction, own)


def _encode_prediction(prediction: Prediction) -> dict[str, Any]:
    names = ("cluster", "error", "sources", "link_B", "runs", "busy", "hosts")
    return {
        "plan": prediction.plan.as_table(),
        "workers": prediction.plan.workers,
        "summary": prediction.summary.as_dict(),
        "notes": prediction.notes,
        "fields": {name: getattr(prediction, name) for name in names},
    }


def _decode_prediction(table: Mapping[str, Any], own: ResolvedPlan) -> Prediction:
    summary = Measurement.from_dict(table["summary"])
    return Prediction(_decode_plan(table["plan"], own), summary=summary, notes=tuple(table["notes"]), **table["fields"])


def _decode_plan(table: Mapping[str, Any], own: ResolvedPlan) -> ResolvedPlan:
    """Rebuild another rank's plan; the strategy of the ``own`` plan may be an object that no text names."""
    strategy = own.strategy if table["strategy"] == str(own.strategy) else table["strategy"]
    return ResolvedPlan(**{**table, "strategy": strategy})
