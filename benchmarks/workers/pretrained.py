"""Hugging Face models partitioned over two workers: against torch's DTensor and FSDP2, and against one worker.

    tensor     a Llama with SmolLM2-135M's matrices; 12 query and 4 key heads, since DTensor cannot halve its 9 and 3
    shard      distilgpt2 with shard=3
    pipeline   distilgpt2 in 8 micro-batches

Weights are random, so nothing is downloaded, and dropout is off, so that all candidates must have the same losses. A
step is forward, backward and an AdamW update in float32; each worker has one thread. Ours is the step of `mh.train`.
torch's run over gloo with fused AdamW, set up as in its tutorials: DTensor also splits the embedding and the loss, and
FSDP2 wraps each block and the root. Everybody has the tuned allocator, and FSDP2 also the default one, which takes less
memory. Ratios are to the faster rival, and to the smaller one.

Memory is the peak resident set of the larger worker while it trains, less what it had before the model was built.
Shared memory is divided among the processes that map it. The whole run needs about 14 GB.

    python -m benchmarks.workers.pretrained [--quick] [--json FILE] [--rounds N] [--only tensor|shard|pipeline]
"""

from __future__ import annotations

import contextlib
import gc
import logging
import math
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import forkserver
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, loss_parallel, parallelize_module

import manyhands as mh
from benchmarks.harness import measure, rivals
from benchmarks.harness.measure import Rounds, Spread
from benchmarks.harness.reporting import Report, Target, arguments, describe_machine
from manyhands._internal.host import process_memory
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.api.train.deferred_model import build_model, complete_plan
from manyhands.communication.topology import Mesh
from manyhands.launch.groups import fork_server
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch
from manyhands.training.plan import ResolvedPlan
from manyhands.training.run import RunOptions
from manyhands.training.setup import prepare_run
from manyhands.training.task import from_table

RANKS = 2
ADAMW = {"lr": 1e-4, "weight_decay": 0.01}
#: Relative. Sums are in another order, and Adam magnifies that where gradients are nearly zero.
LOSS_TOLERANCE = 1e-3
DEADLINE_S = 600.0
PRELOADED = (
    *("torch.distributed.fsdp", "torch.distributed.tensor.parallel"),
    *(f"transformers.models.{name}.modeling_{name}" for name in ("auto", "gpt2", "llama")),
)
OURS = "ours, shared"
DTENSOR = "DTensor, gloo"
FSDP, PLAIN_FSDP = "FSDP2, gloo", "FSDP2, gloo, default allocator"


class Work(NamedTuple):
    """A model and its batch. ``is_tiny``: a model of the same architecture that takes no time."""

    model: str
    samples: int
    length: int
    is_tiny: bool

    def build_config(self) -> Any:
        """Return the model's configuration."""
        if self.model == "distilgpt2":
            sizes = {"n_layer": 2, "n_embd": 192, "vocab_size": 509} if self.is_tiny else {"n_layer": 6}
            return transformers.GPT2Config(**sizes, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, use_cache=False)
        return transformers.LlamaConfig(
            vocab_size=512 if self.is_tiny else 49152,
            num_hidden_layers=2 if self.is_tiny else 30,
            hidden_size=576,
            intermediate_size=1536,
            num_attention_heads=12,
            num_key_value_heads=4,
            tie_word_embeddings=True,
            use_cache=False,
        )

    def build_model(self) -> nn.Module:
        """Build the model, the same in every process."""
        torch.manual_seed(0)
        model: nn.Module = transformers.AutoModelForCausalLM.from_config(self.build_config())
        return model

    def make_batch(self) -> dict[str, Tensor]:
        """Generate the batch of every step, the same in every process."""
        generator = torch.Generator().manual_seed(1)
        tokens = torch.randint(self.build_config().vocab_size, (self.samples, self.length), generator=generator)
        return {"input_ids": tokens, "labels": tokens}

    def make_task(self) -> mh.Task:
        """Return the task of training on that batch."""
        samples = [{"input_ids": tokens, "labels": tokens} for tokens in self.make_batch()["input_ids"]]
        optimizer = f"adamw({', '.join(f'{name}={value}' for name, value in ADAMW.items())})"
        return mh.Task(model=self.build_model, data=samples, loss=None, optimizer=optimizer, batch_size=self.samples)


# -- in the workers ----------------------------------------------------------------------------------------------------

Step = Callable[[], Tensor]


@dataclass
class Trainee:
    """A worker's step, its mesh, its losses so far, and its resident set before the model was built."""

    step: Step
    mesh: Mesh
    before_B: int
    losses: list[float] = field(default_factory=list)


_trainees: list[Trainee] = []


def build_our_step(member: WorkerContext, work: Work, plan: dict[str, Any], in_parts: bool) -> Step:
    """Build the step as the training loop calls it."""
    run = prepare_run(member, work.make_task(), from_table(ResolvedPlan, plan, "[plan]"), RunOptions(in_parts=in_parts))
    share = next(run.sampler.batches(run.progress.cursor, epochs=1))
    batch = Batch(*run.splits.train.rows(share.indices), len(share.indices), share.global_count)
    return lambda: run.worker.step(batch)


def build_dtensor_step(mesh: DeviceMesh, work: Work) -> Step:
    """Build the step of torch's tensor parallelism."""
    model: Any = work.build_model()
    columns = ("self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj", "mlp.gate_proj", "mlp.up_proj")
    for block in model.model.layers:
        rows = {name: RowwiseParallel() for name in ("self_attn.o_proj", "mlp.down_proj")}
        parallelize_module(block, mesh, {name: ColwiseParallel() for name in columns} | rows)
    ends = {
        "model.embed_tokens": RowwiseParallel(input_layouts=Replicate()),
        "lm_head": ColwiseParallel(use_local_output=False),
    }
    parallelize_module(model, mesh, ends)
    model.lm_head.weight = model.model.embed_tokens.weight
    return _make_step(model, work.make_batch(), loss_parallel)


def build_fsdp_step(mesh: DeviceMesh, work: Work) -> Step:
    """Build the step of FSDP2."""
    model: Any = work.build_model()
    for module in (*model.transformer.h, model):
        fully_shard(module, mesh=mesh)
    share = {key: x.chunk(RANKS)[mesh.get_rank()] for key, x in work.make_batch().items()}
    return _make_step(model, share, contextlib.nullcontext)


def _make_step(model: nn.Module, batch: dict[str, Tensor], context: Callable[[], Any]) -> Step:
    # One fused call cannot take both kinds of tensors.
    groups = [[p for p in model.parameters() if isinstance(p, DTensor) == kind] for kind in (True, False)]
    optimizer = torch.optim.AdamW([{"params": group} for group in groups if group], **ADAMW, fused=True)

    def step() -> Tensor:
        with context():
            loss: Tensor = model(**batch).loss
            loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        return loss.detach()

    return step


RIVALS = {DTENSOR: build_dtensor_step, FSDP: build_fsdp_step, PLAIN_FSDP: build_fsdp_step}


def prepare(member: WorkerContext, name: str, work: list[Any], ours: dict[str, Any] | None, meeting: str) -> None:
    """Build and keep a candidate's step on this worker: a rival's, or with the arguments ``ours``."""
    transformers.logging.set_verbosity_error()
    asked = Work(*work)
    asked._replace(is_tiny=True).build_model()  # imports are not the model's memory
    before_B = _measure_settled_B()
    if ours is None:
        rivals.join_gloo(member.comm.rank, RANKS, meeting)
        step = RIVALS[name](init_device_mesh("cpu", (RANKS,)), asked)
    else:
        step = build_our_step(member, asked, **ours)
    _measure_settled_B()
    process_memory.reset_peak()
    _trainees.append(Trainee(step, member.comm.mesh, before_B))


def _measure_settled_B() -> int:
    gc.collect()
    process_memory.trim_heap()
    return process_memory.get_resident_B() - _count_foreign_B()


def _count_foreign_B() -> int:
    """Count the resident memory that is not this process's: program files, and others' part of shared memory."""
    lines = [line for name in ("status", "smaps_rollup") for line in Path("/proc/self", name).read_text().splitlines()]
    files_kB, mapped_kB, own_kB = (
        next(int(x.split()[1]) for x in lines if x.startswith(key)) for key in ("RssFile", "RssShmem", "Pss_Shmem")
    )
    return 1024 * (files_kB + mapped_kB - own_kB)


def time_step(member: WorkerContext, start_at: float) -> float:
    """Time one step on this worker."""
    (trainee,) = _trainees
    member.comm.mesh = trainee.mesh  # each job begins without it
    member.comm.get_axis_group(frozenset())
    return measure.burst(lambda: trainee.losses.append(trainee.step().item()), 1, 0, start_at).median_s


def summarize(member: WorkerContext) -> dict[str, Any]:
    """Return this worker's losses and peak memory."""
    (trainee,) = _trainees
    return {"losses": trainee.losses, "peak_B": process_memory.get_peak_B() - _count_foreign_B() - trainee.before_B}


# -- the rows ----------------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """A comparison: our plans by name, torch's candidates, and a function from times and peaks to its targets."""

    work: Work
    plans: dict[str, dict[str, Any]]
    rivals: tuple[str, ...]
    judge: Callable[[Rounds, Mapping[str, int]], list[Target]]


def list_plans(**plan: Any) -> dict[str, dict[str, Any]]:
    """Return the plan with its defaults, over the rival's transport, and with the rival's kernels."""
    shared = plan | {"transport": "shared"}
    return {OURS: shared, "ours, gloo": plan | {"transport": "gloo"}, f"{OURS}, eager": shared | {"engine": "eager"}}


def judge_tensor(found: Rounds, peaks_B: Mapping[str, int]) -> list[Target]:
    """Compare with DTensor."""
    return [Target(f"{DTENSOR} / {OURS}", found.ratio(DTENSOR, OURS), "≥", 1.3)]


def judge_shard(found: Rounds, peaks_B: Mapping[str, int]) -> list[Target]:
    """Compare with the faster FSDP2, and with the smaller."""
    faster, memory = found.fastest([FSDP, PLAIN_FSDP]), peaks_B[OURS] / min(peaks_B[FSDP], peaks_B[PLAIN_FSDP])
    return [
        Target(f"FSDP2 / {OURS}", found.ratio(faster, OURS), "≥", 1.3),
        Target(f"memory of {OURS} / FSDP2", Spread.of([memory]), "≤", 1.0),
    ]


ENGINES = ("eager", "native")


def judge_pipeline(found: Rounds, peaks_B: Mapping[str, int]) -> list[Target]:
    """Compare with one worker on the same engine."""
    return [
        Target(
            f"one worker / pipeline, {engine}", found.ratio(f"one worker, {engine}", f"pipeline, {engine}"), "≥", 1.5
        )
        for engine in ENGINES
    ]


PIPELINE_PLANS = {
    f"{name}, {engine}": layout | {"engine": engine, "micro_batches": 8}
    for engine in ENGINES
    for name, layout in (("one worker", {"workers": 1}), ("pipeline", {"mesh": "pipeline=2", "transport": "shared"}))
}
ROWS = {
    "tensor": Row(Work("llama", 4, 128, False), list_plans(mesh="tensor=2"), (DTENSOR,), judge_tensor),
    "shard": Row(Work("distilgpt2", 8, 128, False), list_plans(workers=2, shard=3), (FSDP, PLAIN_FSDP), judge_shard),
    "pipeline": Row(Work("distilgpt2", 8, 128, False), PIPELINE_PLANS, (), judge_pipeline),
}


def start_candidates(stack: contextlib.ExitStack, row: Row) -> dict[str, WorkerGroup]:
    """Start each candidate's workers, and let them make a first step."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    groups = {}
    for k, name in enumerate([*row.plans, *row.rivals]):
        plan, in_parts = None, False
        if name in row.plans:
            resolver = PlanResolver(row.work.make_task(), mh.Plan(threads=1, timeout_s=DEADLINE_S, **row.plans[name]))
            built = complete_plan(build_model(resolver, None), launched=False)
            plan, in_parts = built.decision.plan, built.in_parts
            del built
        workers = RANKS if plan is None else plan.workers
        transport = plan.transport if plan is not None and workers > 1 else "shared"
        options = {"threads": 1, "timeout_s": DEADLINE_S, "allocator": "plain" if name == PLAIN_FSDP else "tuned"}
        group = groups[name] = stack.enter_context(start_worker_group(transport, workers, **options))
        table = None if plan is None else {"plan": plan.as_table(), "in_parts": in_parts}
        group.run(
            "benchmarks.workers.pretrained:prepare",
            name,
            list(row.work),
            table,
            str(folder / str(k)),
            deadline_s=DEADLINE_S,
        )
        time_group(group)
    return groups


def time_group(group: WorkerGroup) -> float:
    """Return the seconds of one step of the slowest worker."""
    return float(
        max(group.run("benchmarks.workers.pretrained:time_step", time.perf_counter() + 0.002, deadline_s=DEADLINE_S))
    )


def check_same_losses(losses: Mapping[str, list[float]]) -> None:
    """Raise unless all candidates had the same loss in each step."""
    for step in zip(*losses.values(), strict=True):
        if not all(math.isclose(loss, step[0], rel_tol=LOSS_TOLERANCE) for loss in step):
            raise RuntimeError(f"the candidates do not train the same model; their losses are {losses}")


def measure_row(report: Report, title: str, row: Row, probe: measure.PingPong, rounds: int) -> None:
    """Time all candidates of a row side by side, and report them."""
    with contextlib.ExitStack() as stack:
        groups = start_candidates(stack, row)
        steps = {name: partial(time_group, group) for name, group in groups.items()}
        found = measure.time_in_rounds(steps, probe, rounds=rounds)
        ranks = {name: group.run("benchmarks.workers.pretrained:summarize") for name, group in groups.items()}
    by_step = {name: zip(*(rank["losses"] for rank in each), strict=True) for name, each in ranks.items()}
    losses = {name: list(map(statistics.fmean, each)) for name, each in by_step.items()}
    check_same_losses(losses)
    peaks_B = {name: max(rank["peak_B"] for rank in each) for name, each in ranks.items()}
    report.row(
        f"{title}: {row.work.model}, {row.work.samples} sequences of {row.work.length}",
        found,
        row.judge(found, peaks_B),
        {f"peak GB of a worker: {name}": Spread.of([peak_B / 1e9]) for name, peak_B in peaks_B.items()},
        losses=losses,
    )


def main() -> None:
    """Run the benchmark."""
    options = arguments(__doc__, only="one row: tensor, shard or pipeline")
    if options.only not in (None, *ROWS):
        raise SystemExit(f"--only {options.only}: the rows are {', '.join(ROWS)}")
    transformers.logging.set_verbosity_error()
    logging.getLogger("manyhands").setLevel(logging.ERROR)
    report = Report("pretrained", machine=describe_machine("transformers"))
    # All workers are forked from one server, which imports for all of them.
    multiprocessing.set_forkserver_preload([fork_server.PRELOAD_MODULE, *PRELOADED])
    forkserver.ensure_running()
    fork_server.first_modules += PRELOADED
    fork_server.start()
    with contextlib.closing(measure.PingPong()) as probe:
        for title, row in ROWS.items():
            if options.only in (None, title):
                work = row.work._replace(length=16, is_tiny=True) if options.quick else row.work
                measure_row(
                    report, title, row._replace(work=work), probe, options.rounds or (2 if options.quick else 5)
                )
    report.finish(options.json)


if __name__ == "__main__":
    main()
