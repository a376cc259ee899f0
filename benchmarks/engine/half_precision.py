"""TRL and PEFT fine-tune SmolLM2-135M with their defaults, which are in bfloat16, without a unit for that type.

Torch, oneDNN, MKL and our kernels are all held to one instruction set. The method and the environment are those of
`benchmarks.engine.applications`. With AVX2 a step of plain PyTorch takes over a minute, so that training is shorter.

    python -m benchmarks.engine.half_precision [--only "LoRA, AVX2"] [--length 0.2] [--json FILE]
"""

from __future__ import annotations

import sys
from functools import partial

from benchmarks.engine import applications, programs
from benchmarks.harness.instruction_sets import LIMITS
from benchmarks.harness.reporting import Report
from benchmarks.scripts.applications import IN_HALF_PRECISION
from manyhands._internal.host import system

#: The steps of the scripts at a length of 1.
SCRIPT_STEPS = 20
#: The key of the `LIMITS`, the steps, and the expected speed-up.
INSTRUCTION_SETS = {"AVX-512": ("avx512", 32, 3), "AVX2": ("avx2", 8, 12)}


def main() -> int:
    """Measure and print; return 1 if a training has failed."""
    parser = programs.create_parser(__doc__)
    parser.add_argument("--only", default="", help="trainings whose title contains this")
    parser.add_argument("--length", type=float, default=1.0, help="multiply the steps of each training by this")
    parser.add_argument("--quick", dest="length", action="store_const", const=0.0, help="one step, a smoke test")
    options = parser.parse_args()
    if (machine := applications.describe_environment()) is None:
        return 0
    jobs = {}
    for name, (key, full_steps, speedup) in INSTRUCTION_SETS.items():
        steps = max(round(full_steps * options.length), 1)
        measure = partial(applications.time_application, variables=LIMITS[key], expected_speedup=speedup)
        for script, library in IN_HALF_PRECISION.items():
            title = f"{library}, {name}, {steps} steps"
            if options.only in title and key in system.list_instruction_sets():
                jobs[title] = partial(measure, script, steps / SCRIPT_STEPS, options.record_modes)
    return programs.measure_all(Report("half_precision", machine=machine), jobs, {}, options.json)


if __name__ == "__main__":
    sys.exit(main())
