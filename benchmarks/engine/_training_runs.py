"""Run one of `benchmarks.scripts` with one candidate, and measure it."""

from __future__ import annotations

import cProfile
import importlib
import json
import random
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from types import ModuleType

import numpy as np
import torch

from benchmarks.engine._training_shares import ShareSampler
from benchmarks.harness.stopwatch import read_clock, wait_for_rivals
from benchmarks.scripts.fine_tunings import FINE_TUNINGS
from benchmarks.scripts.image_models import IMAGE_MODELS
from benchmarks.scripts.libraries import LIBRARIES
from benchmarks.scripts.own import Run

#: The suffix that names a training's variant with fixed shapes.
FIXED = "-fixed"
UNPADDED = {name + FIXED: f"{title}, no padding" for name, title in FINE_TUNINGS.items() if name != "distilgpt2_lora"}
#: The trainings that pass no models and optimizers, by their packages.
_PACKAGES = {"libraries": LIBRARIES, "fine_tunings": FINE_TUNINGS | UNPADDED, "image_models": IMAGE_MODELS}
IN_LIBRARIES = {name: title for titles in _PACKAGES.values() for name, title in titles.items()}


@dataclass(frozen=True)
class Result:
    """The measurements of one run."""

    whole_s: float
    cpu_s: float
    #: Of ``mh.accelerate`` or ``compile`` itself, with its imports.
    start_s: float
    evaluation_s: float
    peak_B: int
    metrics: dict[str, float]
    engine_report: str
    #: Of all steps, those that reused a program.
    replayed_share: float
    shares: dict[str, float]
    #: From the start of its process to the exit, with imports and the generation of data.
    command_s: float = 0.0


class Stopwatch:
    """Applies a candidate to a script's models and optimizers, and measures from there to the end."""

    def __init__(self, candidate: str, profiler: cProfile.Profile | None) -> None:
        self._candidate = candidate
        self._profiler = profiler
        self._acceleration = self._sampler = None

    def start(self, *objects: torch.nn.Module | torch.optim.Optimizer) -> None:
        """Start the clock, and apply the candidate if the script passes its objects."""
        wait_for_rivals()
        self._began_cpu = time.process_time()
        self._began = read_clock()
        if self._profiler:
            self._profiler.enable()
        if objects:
            self.apply_candidate(*objects)
        self._sampler = ShareSampler() if self._candidate == "sampled" else None

    def apply_candidate(self, *objects: torch.nn.Module | torch.optim.Optimizer) -> None:
        """Apply the candidate to these objects or, without any, to the process."""
        began = read_clock()
        if self._candidate in ("ours", "before", "sampled"):
            import manyhands as mh

            self._acceleration = mh.accelerate(*objects)
        elif self._candidate == "compile":
            for model in objects:
                if isinstance(model, torch.nn.Module):
                    model.compile()
        self._start_s = read_clock() - began

    def stop(self, evaluation_s: float, metrics: dict[str, float]) -> Result:
        """Stop the clock."""
        whole_s = read_clock() - self._began
        cpu_s = time.process_time() - self._began_cpu
        if self._profiler:
            self._profiler.disable()
        from manyhands._internal.host.process_memory import get_peak_B

        report = self._acceleration.report() if self._acceleration else None
        steps = report.native_steps + sum(report.torch_steps.values()) if report else 0
        return Result(
            whole_s=whole_s,
            cpu_s=cpu_s,
            start_s=self._start_s,
            evaluation_s=evaluation_s,
            peak_B=get_peak_B(),
            metrics=metrics,
            engine_report=str(report) if report else "",
            replayed_share=(report.native_steps - report.recorded_steps) / steps if steps else 0.0,
            shares=self._sampler.stop() if self._sampler else {},
        )


def import_script(name: str) -> ModuleType:
    """Import a training's script, and with it its libraries."""
    package = next((package for package, names in _PACKAGES.items() if name in names), "own")
    return importlib.import_module(f"benchmarks.scripts.{package}.{name.removesuffix(FIXED)}")


def run_training(name: str, candidate: str, *, scale: float, threads: int | None, profile: Path | None) -> Result:
    """Run a training in this process, which must not have imported manyhands: that import is measured."""
    script = import_script(name)
    importlib.import_module("torch._dynamo")  # every optimizer does, in a library after the clock has started
    assert "manyhands" not in sys.modules
    is_tuned = candidate in ("tuned", "compile")
    if is_tuned:
        from manyhands._internal.host.process_memory import tune_allocator

        tune_allocator()
    if candidate == "threads":
        threads = (threads or torch.get_num_threads()) // 2 or 2
    if threads:
        torch.set_num_threads(threads)
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(0)
    profiler = cProfile.Profile() if profile else None
    stopwatch = Stopwatch(candidate, profiler)
    if name in IN_LIBRARIES:
        stopwatch.apply_candidate()
    run = Run(start=stopwatch.start, fused=is_tuned or None, scale=scale, has_fixed_shapes=name.endswith(FIXED))
    metrics = script.train(run)
    result = stopwatch.stop(run.evaluation_s, metrics)
    if profiler:
        profiler.dump_stats(profile)
    return result


if __name__ == "__main__":
    outcome = run_training(**json.loads(sys.argv[1]))
    Path(sys.argv[2]).write_text(json.dumps(asdict(outcome)), encoding="utf-8")
