"""`predict` against Megatron's published steps on A100s: ``python -m validation.language_models [FOLDER]``.

Each row becomes a `Task` with ``gpt`` of the published shape and a `Plan` with the published mesh, stages and
micro-batches, on the ready cluster ``dgx_a100``. Nothing is fitted. The programs differ:

- Megatron keeps weights in half precision, fuses elementwise kernels, and has no fused attention. Ours casts weights in
  each pass, and attention is one kernel.
- Full recomputation is ``recompute``, which needs a pipeline; the row without one is predicted without it.
- Rows that recompute only attention are predicted without recomputation and without their sequence parallelism.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import manyhands as mh
from manyhands.api.plans.resolve_plan import PlanResolver
from manyhands.planning.cluster import load
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.step_time import predict_step
from validation import page, scores, tables
from validation.published import HEAD, TRANSFORMERS


def build_request(row: tables.Language) -> tuple[mh.Task, mh.Plan]:
    """Describe a published run as a task and a plan."""
    shape = TRANSFORMERS[row.model]
    task = mh.Task(
        model=f"gpt(layers={shape.layers}, width={shape.width}, heads={shape.heads}, classes={shape.vocabulary})",
        data=f"markov(length={shape.length}, characters={(row.batch + 10) * shape.length * 10 // 9})",
        optimizer="adam",
        batch_size=row.batch,
    )
    per_stage = shape.layers // (row.pipeline * row.chunks)
    cut = ", ".join(f"block{first + 1}" for first in range(per_stage, shape.layers, per_stage))
    schedule = f"interleaved(chunks={row.chunks}, cut={cut!r})" if row.chunks > 1 else f"one_f_one_b(cut={cut!r})"
    plan = mh.Plan(
        mesh=f"pipeline={row.pipeline},tensor={row.tensor}",
        pipeline=schedule if row.pipeline > 1 else None,
        recompute=row.recompute == "full" and row.pipeline > 1,
        micro_batches=row.batch // row.micro_batch,
        precision="bfloat16",  # as fast as Megatron's float16
    )
    return task, plan


def predict_step_s(row: tables.Language) -> float:
    """Predict a row's step as `predict` does, without its dry run of the stages, which are given."""
    cluster = load("dgx_a100")
    decision = PlanResolver(*build_request(row), cluster, starts=False)
    decision.build_for_prediction(None, runs_here=False)
    context = PredictionContext(decision.task, cluster, decision.model, decision.splits, here=False)
    return predict_step(context, decision.plan).step_s


def report(folder: Path, *, writes: bool = False) -> list[str]:
    """Predict every row, and return a table of them and one of the errors."""
    rows = tables.languages(folder)
    pairs = [(predict_step_s(row), row.step_s) for row in rows]
    if writes:
        score = scores.Score.of(pairs)
        value = f"{100 * score.mean:.1f} %, at most {100 * score.worst:.0f} %"
        page.write(
            "language_models", {f"{len(rows)} published steps of Megatron on A100s, nothing fitted": (value, True)}
        )
    cells = [
        (
            row.model,
            str(row.devices),
            row.recompute,
            f"{measured:.2f}",
            f"{ours:.2f}",
            f"{100 * (ours / measured - 1):+.0f}",
        )
        for row, (ours, measured) in zip(rows, pairs, strict=True)
    ]
    head = ("model", "devices", "recomputed", "measured s", "predicted s", "error %")
    return [*scores.table(head, cells), "", *scores.table(HEAD, [("predict", *scores.Score.of(pairs).cells())])]


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the report."""
    parser = argparse.ArgumentParser(prog="python -m validation.language_models", description=__doc__)
    parser.add_argument("folder", nargs="?", default=os.environ.get("MANYHANDS_MEASURED"), help="of the tables")
    parser.add_argument("--write", action="store_true", help="put the mean error into docs/results.md")
    args = parser.parse_args(arguments)
    if not args.folder or not (Path(args.folder) / tables.MEGATRON).is_file():
        print(f"no tables in {args.folder!r}: name their folder, or set MANYHANDS_MEASURED", file=sys.stderr)
        return 2
    print("\n".join(report(Path(args.folder), writes=args.write)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
