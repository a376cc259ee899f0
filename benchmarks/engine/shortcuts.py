"""What each shortcut of the engine gains on the program that it was made for.

The program runs under `manyhands accelerate` with and without the shortcut, in alternating slices. Both commands are
extended, at their measured time for a step, to the number of steps with which the first takes a minute. So start,
recording and exit count as they would in such a command.
"""

from __future__ import annotations

import argparse
import json
import sys
from functools import partial
from pathlib import Path

import torch

from benchmarks.harness import stopwatch
from benchmarks.harness.reporting import ROOT, Report, parse_names
from benchmarks.models.families import FAMILIES
from benchmarks.scripts.shortcut_programs import PROGRAMS

COMMAND_S = 60.0
WARM_UP_S, WARM_UP_STEPS = 1.0, 20
_MARK = "measured: "

#: The program of each shortcut.
CASES = {
    "compiler_import": "small perceptron",
    "huge_pages": "large results, not recorded",
    "shared_gradients": "perceptron, two ranks of DDP",
    "updates": FAMILIES["ppo"].title,
    "python_updates": "wide perceptron, Adamax",
    "clipping": FAMILIES["ppo"].title,
    "constraints": "policy that acts",
    "default_device": "small perceptron, default device",
    "tensor_rows": "loader of tensors",
    "collation": "loader of arrays",
    "loader_messages": "loader with a worker",
    "image_batches": "loader of images",
    "functional_calls": "small perceptron, own forward",
    "widening": "perceptron, bfloat16",
    "compile": "small perceptron, compiled",
    "shared_code": "a copy for each client",
    "openers": "small perceptron, own forward",
    "stock_jumps": "small perceptron",
    "stock_evaluations": "policy that acts",
    "result_supply": "small perceptron",
    "single_layers": "convolutions, not recorded",
    "large_inputs": "graph convolution",
    "pure_functions": "spiking network",
    "batch_features": "radial basis features",
    "numpy_indices": "values of actions",
    "masks": "masked loss",
    "trivial_calls": "small perceptron, as_tensor",
    "sparse_products": "graph convolution",
    "spectra": "Fourier neural operator",
    "side_calls": "perceptron with a metric",
    "second_passes": "critic with a penalty",
    "packed_sequences": "small packed LSTM",
    "reuse": "spiking network",
    "accumulation": "embedding of triples",
    "layout": FAMILIES["resnet20"].title,
    "winograd": FAMILIES["resnet20"].title,
    "strided_products": "wide strided convolution",
    "pooled_convolutions": FAMILIES["our_cnn"].title,
    "attention": "encoder of padded texts",
    "dead_rows": "encoder of padded texts",
    "zero_rows": "word model, ignored labels",
    "slice_gradients": "perceptron, sliced gates",
    "relu_dropout": "perceptron, dropout",
    "norm_activation": "depthwise convolution",
    "cross_entropy": "word model",
    "dead_code": "word model",
    "fusion": FAMILIES["pinn"].title,
    "operand_memory": "perceptron, dropout",
}


def run_program(title: str, seconds: float) -> None:
    """Train for a while, and print the number of all steps and the time of a steady one."""
    torch.manual_seed(0)
    step, total = PROGRAMS[title](), 0
    for length_s, least in ((WARM_UP_S, WARM_UP_STEPS), (seconds, 1)):
        stopwatch.wait_for_rivals()
        began_s, steps = stopwatch.read_clock(), 0
        while (elapsed_s := stopwatch.read_clock() - began_s) < length_s or steps < least:
            step()
            steps += 1
        total += steps
    print(_MARK + json.dumps([total, elapsed_s / steps]))


def measure_shortcut(name: str, seconds: float) -> dict[str, float]:
    """Return the ratio of whole commands without and with a shortcut, that of steps, and the other time it saves."""
    program = "-m", __spec__.name, "--program", CASES[name], "--seconds", str(seconds)
    commands = {
        label: stopwatch.Command([sys.executable, "-m", "manyhands", "accelerate", *options, *program], folder=ROOT)
        for label, options in {"on": (), "off": ("--disable", name)}.items()
    }
    step_s, fixed_s = {}, {}
    for label, timing in stopwatch.alternate(commands).items():
        if timing.status or "acceleration is off" in timing.output:
            raise SystemExit(f"{name} {label}:\n{timing.output}")
        steps, step_s[label] = json.loads(timing.output.partition(_MARK)[2].partition("\n")[0])
        fixed_s[label] = timing.command_s - steps * step_s[label]
    ratio = step_s["off"] / step_s["on"]
    return {
        "speed-up": (fixed_s["off"] + ratio * (COMMAND_S - fixed_s["on"])) / COMMAND_S,
        "step": ratio,
        "fixed_s": fixed_s["off"] - fixed_s["on"],
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--names", type=partial(parse_names, list(CASES)), default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--seconds", type=float, default=3.0, help="of steady steps in each command")
    parser.add_argument("--quick", dest="names", action="store_const", const=["updates"], help="one shortcut")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    parser.add_argument("--program", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.program:
        return run_program(options.program, options.seconds)
    report = Report("shortcuts")
    for name in options.names:
        figures = measure_shortcut(name, options.seconds)
        print(f"{name:<20}", *(f"{key} {value:6.3f}  " for key, value in figures.items()), CASES[name], flush=True)
        report.record(name, {"program": CASES[name], **figures})
    report.finish(options.json)
    return None


if __name__ == "__main__":
    main()
