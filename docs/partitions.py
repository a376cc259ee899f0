"""The pictures and the table of docs/partitions.md: one small network, split in each way.

python docs/partitions.py     draws docs/partitions/*.svg and writes the table into the page
"""

from __future__ import annotations

import dataclasses
import math
from pathlib import Path

import manyhands as mh
from manyhands import api
from manyhands._internal.reports.formatting import format_bytes
from manyhands.cli.plan_picture import render_plan_svg

HERE = Path(__file__).parent
PAGE, PICTURES = HERE / "partitions.md", HERE / "partitions"
BEGIN, END = "<!-- counted: python docs/partitions.py -->", "<!-- end of what was counted -->"

HEAD = "| partition | options | largest shard | sent per step | idle |"
PERCEPTRON, IMAGES = "perceptron(hidden=(24, 16))", "cnn"
STAGES = {"pipeline": "one_f_one_b(cut='hidden2')", "micro_batches": 4}
ASYNCHRONOUS = "pipedream(cut='hidden2')"
#: The name of a cut, its model, and the options that ask for it. `DRAWN` have a picture on the page.
CUTS = (
    ("data", PERCEPTRON, {"mesh": "data=2"}),
    ("sharded", PERCEPTRON, {"mesh": "data=2", "shard": 3}),
    ("tensor", PERCEPTRON, {"mesh": "tensor=2"}),
    ("pipeline", PERCEPTRON, {"mesh": "pipeline=2", **STAGES}),
    ("mesh", PERCEPTRON, {"mesh": "data=2,tensor=2,pipeline=2", **STAGES}),
    ("pipedream", PERCEPTRON, {"mesh": "pipeline=2", "strategy": "pipedream", **STAGES, "pipeline": ASYNCHRONOUS}),
    ("ampnet", PERCEPTRON, {"mesh": "pipeline=2", "strategy": "ampnet(samples=12)"}),
    ("rotate", PERCEPTRON, {"mesh": "tensor=4", "tensor": "rotate"}),
    ("redundant", PERCEPTRON, {"mesh": "tensor=4", "tensor": "redundant"}),
    ("cannon", PERCEPTRON, {"mesh": "tensor=4", "tensor": "cannon"}),
    ("spatial", IMAGES, {"mesh": "tensor=2", "tensor": "spatial"}),
    ("one_weird_trick", IMAGES, {"mesh": "data=2", "tensor": "one_weird_trick(dense=flatten)"}),
)
DRAWN = ("data", "sharded", "tensor", "pipeline", "mesh")
#: Options that a pipeline has by itself, so the table leaves them out.
UNSAID = ("pipeline", "micro_batches")
#: How the notes that describe a picture begin. Others depend on the machine.
SPLIT_NOTES = "cut among", "split into", "shard="


def main() -> None:
    """See the file's head."""
    lines = [HEAD, "|---|---|---:|---:|---:|"]
    for name, model, options in CUTS:
        task = mh.Task(model=model, data="digits", batch_size=48)
        outline = api.outline_plan(task, mh.Plan(transport="threads", threads=1, **options))
        if name in DRAWN:
            drawn = dataclasses.replace(outline, notes=tuple(x for x in outline.notes if x.startswith(SPLIT_NOTES)))
            (PICTURES / f"{name}.svg").write_text(render_plan_svg(drawn), encoding="utf-8")
        whole = sum(math.prod(shape) for shape in outline.whole.values())
        flags = [f"--{key} {value}" for key, value in options.items() if key not in UNSAID]
        cells = [
            name,
            f"`{' '.join(flags)}`",
            f"{max(part.parameters for part in outline.parts) / whole:.2f}",
            format_bytes(max(part.sent_B + part.cut_B for part in outline.parts)),
            "" if outline.bubble is None else f"{outline.bubble:.2f}",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    before, rest = PAGE.read_text(encoding="utf-8").split(BEGIN)
    after = rest.split(END)[1]
    PAGE.write_text(f"{before}{BEGIN}\n\n" + "\n".join(lines) + f"\n\n{END}{after}", encoding="utf-8")


if __name__ == "__main__":
    main()
