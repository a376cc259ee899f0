"""Run the benchmarks with the options of the manual's results, one after the other.

    python -m benchmarks --quick                     a smoke test of each
    python -m benchmarks --store steps collectives   measure these again, and rewrite docs/results.md

A name may also be a folder.
Each benchmark is a module with options of its own, such as `benchmarks.engine.steps`.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.harness import results
from benchmarks.harness.reporting import ROOT

HELD_GROUPS = ("fine-tunings", "avx2"), ("unpadded", "avx2"), ("image-models", "avx2"), ("image-models", "avx512")
#: Each stored result, and its module below `benchmarks` with its options.
COMMANDS = {
    "trainings": "engine.trainings --candidates plain,tuned,ours",
    "applications": "engine.applications --estimate 1.2",
    "half_precision": "engine.half_precision",
    **{
        f"{group.replace('-', '_')}_{name}": f"engine.trainings --{group} --held-to {name} --candidates plain,ours"
        for group, name in HELD_GROUPS
    },
    "steps": "engine.steps --seconds 4 --candidates loop,train,accelerate,replace,eager,ddp,compile --families "
    "ppo,pinn,tabular,conv1d,encoder,resnet20,resnet18,mobilenet,cnn,gpt,unet,our_perceptron,our_cnn",
    **{name: f"engine.{name}" for name in ("small_steps", "evaluations", "cores", "shortcuts", "installations")},
    "own_products": "engine.own_products",
    "exchange": "engine.steps --seconds 4 --families ppo,tabular,gpt,our_cnn --candidates exchange,gloo,ddp",
    **{name: f"operators.{name}" for name in ("convolution", "linear", "recurrent", "deadline")},
    **{name: f"workers.{name}" for name in ("collectives", "relaxed", "shares", "compression", "compressed_accuracy")},
    **{name: f"workers.{name}" for name in ("partitions", "tensor", "pipeline", "pretrained", "memory")},
    **{name: f"literature.{name}" for name in ("ampnet", "boltzmann", "hogwild", "hybrid", "null_step")},
    **{name: f"hosts.{name}" for name in ("start", "files", "prediction", "slow_link", "streaming_diloco")},
    "ddp_strategy": "hosts.ddp_strategy",
    "sweep_hosts": "hosts.sweep",
    "ddp_steps": "hosts.ddp_steps",
    "ddp_adapters": "hosts.ddp_steps --models adapters --mbit 100 --without-torchrun",
    "pipeline_hosts": "hosts.pipeline",
    "host_gains": "hosts.gains",
    **{name: f"commands.{name}" for name in ("startup", "status", "chat_memory", "sweep_size", "sweep_start")},
    "features": "commands.features",
    "script_workers": "commands.workers",
}
#: These take their programs from the file that a variable names, and are left out without it.
PROGRAM_FILES = {
    "programs": "MANYHANDS_PROGRAMS",
    **{name: f"MANYHANDS_{name.upper()}_PROGRAMS" for name in ("torchrun", "ported", "compiled", "sweeps", "searches")},
}
#: What a smoke test runs instead.
QUICK_COMMANDS = {
    "trainings": "engine.trainings --trainings gan --candidates plain,tuned,ours,sampled",
    "fine_tunings": "engine.trainings --trainings minilm_classifier --candidates ours",
    "applications": "engine.applications --only pyod_autoencoder",
    "steps": "engine.steps",
    "evaluations": "engine.evaluations --cases tabular",
    "exchange": "engine.steps --families gpt --candidates exchange,ddp",
    "features": "commands.features --only `mh.accelerate`",
}


def run_benchmark(name: str, command: list[str], *, stores: bool) -> bool:
    """Run one benchmark, and return whether it has passed."""
    with tempfile.TemporaryDirectory() as folder:
        path, words = Path(folder, "result.json"), ["-m", f"benchmarks.{command[0]}", *command[1:]]
        status = subprocess.call([sys.executable, *words, "--json", path], cwd=ROOT)
        if stores and not status and path.exists():  # a benchmark that cannot run here writes nothing
            result = json.loads(path.read_bytes())
            shown = [*words[:2], "FILE", *words[3:]] if name in PROGRAM_FILES else words
            results.store(name, result["machine"] | {"command": " ".join(["python", *shown])}, result["figures"])
    return not status


def check_source() -> str:
    """Return what to do if the manyhands that would be measured is not that of this clone's commit."""
    spec = importlib.util.find_spec("manyhands")
    if not (spec and spec.origin and Path(spec.origin).resolve().is_relative_to(ROOT / "src")):
        return f"install this clone first: {sys.executable} -m pip install -e {ROOT}"
    is_changed = subprocess.call(["git", "diff", "--quiet", "HEAD", "--", "src"], cwd=ROOT)
    return "commit the changes of src first" if is_changed else ""


def main() -> int:
    """Run what is named; return 1 if a benchmark has failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help=", ".join([*PROGRAM_FILES, *COMMANDS]))
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="few and short runs, whose figures mean nothing")
    mode.add_argument("--store", action="store_true", help="replace the stored results, and the manual's tables")
    options = parser.parse_args()
    commands = {name: text.split() for name, text in (COMMANDS | QUICK_COMMANDS if options.quick else COMMANDS).items()}
    for name, variable in PROGRAM_FILES.items():
        if variable in os.environ and not options.quick:
            module = f"commands.{name}" if name in ("sweeps", "searches") else "engine.programs"
            commands[name] = [module, os.path.abspath(os.environ[variable])] + ["--estimate=1.2"] * (name == "programs")
    labels = {name: {name, command[0].partition(".")[0]} for name, command in commands.items()}
    if unknown := set(options.names).difference(*labels.values()):
        parser.error(f"unknown, or without its file of programs: {', '.join(sorted(unknown))}")
    if options.store and (cure := check_source()):
        parser.error(f"a stored result names this clone's commit, so {cure}")
    failed = []
    for name in (name for name in commands if not options.names or labels[name] & set(options.names)):
        print(f"\n== {name}", flush=True)
        began_s = time.monotonic()
        if not run_benchmark(name, commands[name] + ["--quick"] * options.quick, stores=options.store):
            failed.append(name)
        print(f"== {name} took {time.monotonic() - began_s:.0f} s", flush=True)
    if options.store:
        subprocess.run([sys.executable, "docs/results.py"], cwd=ROOT, check=True)
    print(f"\nFailed: {', '.join(failed)}" if failed else "\nAll have passed.")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
