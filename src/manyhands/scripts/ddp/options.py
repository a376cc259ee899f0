"""The options of `manyhands run` for a script that has its own process group."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from manyhands.errors import BadInput

if TYPE_CHECKING:
    from manyhands.communication.compression.compressor import Compressor
    from manyhands.parallel.interfaces import Strategy

_PROCESS_OPTIONS = {"workers", "threads", "device", "transport", "allocator", "timeout_s", "out"}
_SPEED_OPTIONS = {"engine", "compress", "strategy"}
MOVE_ADVICE = (
    "Replace init_process_group() by `worker = mh.join()`, and DistributedDataParallel and DistributedSampler by "
    "worker.prepare()"
)


def find_scheme(options: Mapping[str, Any]) -> tuple[Strategy | None, Compressor | None]:
    """Return the strategy that averages parameters, or else the compressor of gradients. Raises `BadInput`."""
    if options.keys().isdisjoint(("strategy", "compress")):
        return None, None
    from manyhands.communication.compression.compressor import parse_compressor
    from manyhands.training.plan import Plan, PlanEnvironment, parse_strategy, resolve

    strategy = parse_strategy(options.get("strategy", "synchronous"))
    if strategy.supports_ddp:
        plan = Plan(workers=2, **{name: options[name] for name in ("strategy", "compress") if name in options})
        return resolve(plan, PlanEnvironment(cores=2)).plan.strategy, None
    if strategy != parse_strategy("synchronous") and not allows_factors(options):
        raise BadInput(
            f"strategy={options['strategy']} for a script that uses torch.distributed: it takes synchronous, local or "
            f"diloco. {MOVE_ADVICE}; or leave the option out.{format_library_advice()}"
        )
    if (compressor := parse_compressor(options.get("compress", "none"))).replaces_optimizer:
        raise BadInput(
            f"compress={compressor} for a script that uses torch.distributed: the scheme applies momentum itself, but "
            "the optimizer is the script's. Use e.g. top_k(ratio=0.01)."
        )
    return None, None if compressor.name == "none" else compressor


def allows_factors(options: Mapping[str, Any]) -> bool:
    """Return whether the user has allowed ranks to send the inputs of layers, and so their samples."""
    if "strategy" not in options:
        return False
    from manyhands.training.plan import parse_strategy

    return parse_strategy(options["strategy"]) == parse_strategy("synchronous(factors=True)")


def format_scheme(options: Mapping[str, Any]) -> str:
    """Return the option that changes what DDP computes, for a message; nothing if there is none."""
    strategy, compressor = find_scheme(options)
    return f"strategy={strategy}" if strategy else f"compress={compressor}" if compressor else ""


def check_options(options: Mapping[str, Any]) -> None:
    """Raise `BadInput` for options that would be ignored."""
    if ignored := [f"{name}={x}" for name, x in options.items() if name not in _PROCESS_OPTIONS | _SPEED_OPTIONS]:
        raise BadInput(
            f"{', '.join(ignored)} for a script that uses torch.distributed: it communicates by itself, so that would "
            f"have no effect. {MOVE_ADVICE}; or leave the option out.{format_library_advice()}"
        )
    if (engine := options.get("engine", "auto")) not in ("auto", "native", "graph", "eager"):
        raise BadInput(
            f"engine={engine} for a script that uses torch.distributed: it takes auto, native, graph or eager."
        )
    find_scheme(options)


def format_library_advice() -> str:
    """Return a sentence for a script that may train through Accelerate; an empty one for others."""
    if "accelerate" not in sys.modules:
        return ""
    return (
        " With Hugging Face's classes, only change the import: Accelerator is in manyhands.integrations.accelerate, "
        "and Trainer in manyhands.integrations.transformers."
    )
