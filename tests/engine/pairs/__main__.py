"""Run loops that draw their features in pairs, and compare each with a process that has no manyhands.

    python -m tests.engine.pairs COUNT [--first NUMBER] [--without OPTION …] [--with OPTION …]

A loop is known by its number. It counts only if it has replayed a step, or reached a kernel that widens half precision.
The allocator fills freed memory with NaN, and the engine's own checks against torch are off. The last line of the
output is JSON with the totals, the loops that differ, and the possible pairs that came up least.
"""

import argparse
import base64
import collections
import contextlib
import ctypes
import itertools
import json
import random
import subprocess
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch._dynamo.convert_frame import register_bytecode_hook

import manyhands as mh
from manyhands.engine.operators import half_precision
from manyhands.engine.patches import compilation, widening
from manyhands.engine.tape.ir import functions
from manyhands.engine.tape.lower.dead_rows import needs
from manyhands.scripts.cuda_as_cpu.translations import translate_cuda
from tests.engine.pairs import loop as plain
from tests.engine.pairs.loop import FEATURES, LATE, STEPS, Loop
from tests.engine.tape.databases import without_budget, without_periodic_checks

OPTIONS = [(feature, option) for feature, options in FEATURES.items() for option in options]
#: The pairs that torch itself rejects.
IMPOSSIBLE = {
    frozenset(pair)
    for pair in [
        *itertools.product(
            [("derivative", "by an input"), ("derivative", "by a weight")],
            [("function", "once_differentiable"), ("checkpoint", "reentrant")],
        ),
        *itertools.product(
            [("weights", "float32 gradients"), ("derivative", "create_graph")],
            [x for x in OPTIONS if x[0] == "parallel"],
        ),
        (("rebinding", "parameters"), ("parallel", "plain")),
        (("checkpoint", "reentrant"), ("parallel", "unused parameters and views")),
    ]
}
PAIRS = [x for x in itertools.combinations(OPTIONS, 2) if x[0][0] != x[1][0] and frozenset(x) not in IMPOSSIBLE]
random.Random(0).shuffle(PAIRS)
#: How often a feature joins a loop beside the loop's own pair. Compiling takes far longer than all the rest.
CHANCES = collections.defaultdict(lambda: 0.3, compile=0.03)
#: Of a tensor's norm. In half precision, torch's own results are about 1 % from those of float32.
TOLERANCE, HALF_TOLERANCE = 2e-4, 5e-2
#: mallopt(3) fills freed blocks with the lowest byte of this option's value, and 0xFF is NaN in each float type.
M_PERTURB = -6
REGION_ERROR = "error one of the variables needed"
PACKAGE = str(Path(mh.__file__).parent)


def describe_loop(number, required=(), excluded=()):
    """Return the arguments of a loop, which has the next pair in turn, and other options by chance."""
    draw = random.Random(number)
    options = dict(required)
    wanted = [*PAIRS[number % len(PAIRS)]]
    wanted += [(name, draw.choice(choices)) for name, choices in FEATURES.items() if draw.random() < CHANCES[name]]
    if dict(wanted, **options).get("compile") in ("eager", "aot_eager"):  # in float32, nothing of ours would run
        wanted.append(draw.choice([x for x in OPTIONS if x[0] in ("autocast", "weights")]))
    for new in wanted:
        if new not in excluded and not any(frozenset((new, old)) in IMPOSSIBLE for old in options.items()):
            options.setdefault(*new)
    # The graphs of these backends have no second derivatives, but a frame that they leave uncompiled does.
    needs_frame = options.get("compile") in ("aot_eager", "handed over") and "derivative" in options
    has_few_graphs = needs_frame or options.get("compile") == "handed over" or draw.random() < 0.8
    # Torch requires a checkpoint's function to compute the same again. The engine follows it beyond that only for new
    # values of the same parameters, and first derivatives.
    must_repeat = "checkpoint" in options and (options.get("rebinding") == "parameters" or "derivative" in options)
    return {
        "options": options,
        "late": [name for name in options if draw.random() < 0.3],
        "scope": "block" if has_few_graphs else draw.choice(["model", "step"]),
        "watches": needs_frame or ("compile" in options and draw.random() < 0.5),
        "moment": "before" if must_repeat else draw.choice(["before", "between", "after", "after"]),
    }


class AcceleratedLoop(Loop):
    """The loop as it was written: for CUDA if that is among its options, and with `torch.compile` from the start."""

    def __init__(self, **description):
        super().__init__(**description)
        self.device = self.options.get("device", "cpu")

    def compile(self, function):
        backend = self.options["compile"]
        return torch.compile(function, backend="inductor" if backend == "handed over" else backend)

    def run_step(self):
        is_due = self.options.get("compile") == "handed over" and self.step >= LATE
        with mock.patch.object(compilation, "MAX_MISSES", 0 if is_due else 1000):
            super().run_step()


def run_accelerated(description):
    """Return what a loop observes, its report, and whether it has used a kernel that widens."""
    loop, kernels = AcceleratedLoop(**description), []
    functions._known.clear()  # or a function that one loop has left to torch would stay there

    def run_kernel(name, *args, original=widening.run_kernel):  # a mock would keep the arguments alive
        kernels.append(name)
        original(name, *args)

    with (
        translate_cuda() if loop.device == "cuda" else contextlib.nullcontext(),
        mock.patch.object(widening, "run_kernel", run_kernel),
        mh.accelerate() as acceleration,
    ):
        return loop.run(), acceleration.report(), bool(kernels)


def find_difference(actual, expected, tolerance):
    """Return the first observation that is not torch's, or an empty string."""
    for (ours, x), (theirs, y) in itertools.zip_longest(actual, expected, fillvalue=("nothing", "")):
        if ours != theirs:
            return f"{ours} instead of {theirs}"
        x, y = (np.frombuffer(base64.b64decode(values), np.float32).astype(np.float64) for values in (x, y))
        if not (error := np.linalg.norm(x - y) / (np.linalg.norm(y) + 1e-3)) <= tolerance:
            return f"{ours} is {error:.3g} off"
    return ""


def find_documented_error(actual, description):
    """Return where a pass with ``create_graph`` has rejected a region whose weights were edited since; or zero."""
    options = description["options"]
    is_edited = "rebinding" in options and description["moment"] != "before"
    places = (index for index, (name, _) in enumerate(actual) if REGION_ERROR in name)
    return next(places, 0) if is_edited and options.get("derivative") == "create_graph" else 0


def check_loop(reference, description, compiled_files):
    """Return how a loop differs from torch, and what it counts as."""
    reference.stdin.write(json.dumps(description) + "\n")
    reference.stdin.flush()
    compiled_files.clear()
    try:
        actual, report, has_widened = run_accelerated(description)
    except Exception as error:
        return f"it raises {error!r}", "failed"
    finally:
        expected = json.loads(next(x for x in reference.stdout if not x.startswith("[Gloo]")))  # torch 2.10 greets
    tolerance = HALF_TOLERANCE if {"autocast", "weights"} & description["options"].keys() else TOLERANCE
    if (end := find_documented_error(actual, description)) and actual[end] != expected[end]:
        return find_difference(actual[:end], expected[:end], tolerance), "stopped as documented"
    problems = [
        find_difference(actual, expected, tolerance),
        *(f"the compiler has taken a frame of {name}" for name in compiled_files if name.startswith(PACKAGE)),
        *(x for x in report.torch_steps if "differs from torch" in x or "it fails" in x or "played again" in x),
    ]
    if not any(name.startswith(f"step {STEPS - 1}: loss") for name, _ in expected):
        kind = "rejected by torch"
    else:
        kind = "replayed" if report.native_steps > report.recorded_steps else "widened" if has_widened else "by torch"
    return next(filter(None, problems), ""), kind


def check_loops(count, first=0, required=(), excluded=()):
    """Check loops until ``count`` of them have counted, and return the summary."""
    totals, pairs, differences, compiled_files = collections.Counter(), collections.Counter(), {}, set()
    register_bytecode_hook(lambda code, _: compiled_files.add(code.co_filename))
    command = [sys.executable, plain.__file__]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reference:
        for number in range(first, first + 10 * count):
            description = describe_loop(number, required, excluded)
            difference, kind = check_loop(reference, description, compiled_files)
            totals[kind] += 1
            if kind in ("replayed", "widened"):
                pairs.update(itertools.combinations(sorted(description["options"].items(), key=OPTIONS.index), 2))
            if difference:
                differences[number] = difference
                sys.stdout.write(f"loop {number}: {difference}\n    {description}\n")
            if totals["replayed"] + totals["widened"] == count:
                break
    rarest = {" with ".join(map("=".join, x)): pairs[x] for x in sorted(PAIRS, key=pairs.__getitem__)[:10]}
    return {"totals": totals, "last": number, "differences": differences, "pairs": len(PAIRS), "rarest": rarest}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = {"=".join(option): option for option in OPTIONS}
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0)
    for flag, name in ("--with", "required"), ("--without", "excluded"):
        parser.add_argument(flag, dest=name, nargs="+", choices=names, default=[], metavar="FEATURE=OPTION")
    given = parser.parse_args()
    if sys.platform == "linux":
        ctypes.CDLL(None).mallopt(M_PERTURB, 0xFF)
    plain.prepare_process()
    with (
        mock.patch.object(half_precision, "has_unit", return_value=False),
        mock.patch.multiple(needs, MIN_WORK=0, MIN_WIDTH=8),
        without_budget(),
        without_periodic_checks(),
    ):
        summary = check_loops(
            given.count, given.first, *([names[x] for x in y] for y in (given.required, given.excluded))
        )
    dist.destroy_process_group()
    sys.stdout.write(json.dumps(summary) + "\n")
    return bool(summary["differences"])


if __name__ == "__main__":
    sys.exit(main())
