"""Runs a script that is written for torchrun on the native engine, exchanges its gradients, and reports on both."""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands.autostart.compiler_import import CompilerImport
from manyhands.autostart.startup.sitecustomize import ImportWatcher
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.compressor import Compressor, parse_compressor
from manyhands.engines.acceleration import Acceleration, accelerate
from manyhands.engines.acceleration_report import AccelerationReport, join_reports
from manyhands.engines.tape import support
from manyhands.errors import BadInput, escape_controls
from manyhands.user_loop.plan import DEFAULT_TIMEOUT_S
from manyhands.user_loop.run.buckets import BucketHooks
from manyhands.user_loop.run.groups import ScriptGroups


def find_compressor(options: Mapping[str, Any]) -> Compressor | None:
    """Return the compressor that the options of `manyhands run` name, if any."""
    compressor = parse_compressor(options.get("compress", "none"))
    return None if compressor.name == "none" else compressor


def check_options(options: Mapping[str, Any]) -> None:
    """Raise `BadInput` for an engine or a compressor that needs more than a gradient hook can give."""
    if (engine := options.get("engine", "auto")) not in ("auto", "native", "eager"):
        raise BadInput(f"engine={engine} for a script that uses torch.distributed: it takes auto, native or eager.")
    if (compressor := find_compressor(options)) is not None and compressor.replaces_optimizer:
        raise BadInput(
            f"compress={compressor} for a script that uses torch.distributed: the scheme applies momentum itself, but "
            "the optimizer is the script's. Use e.g. top_k(ratio=0.01)."
        )


class ScriptSpeedup:
    """What one worker adds to the script, until `close`. ``world`` is None under ``--hosts``."""

    def __init__(self, options: Mapping[str, Any], world: Communicator | None, *, owns_process: bool) -> None:
        self._stack = contextlib.ExitStack()
        self._compressor = find_compressor(options)
        self._groups = ScriptGroups(world, options.get("timeout_s") or DEFAULT_TIMEOUT_S)
        self._stack.callback(self._groups.close)
        self._hooks = BucketHooks(self._groups, self._compressor)
        self._handle: Acceleration | None = None
        engine = options.get("engine", "auto")
        if self._compressor is not None or (engine != "eager" and self._groups.shares_memory):
            self._stack.enter_context(self._hooks.install())
        if engine == "native" or (engine == "auto" and not support.find_obstacle()):
            self._handle = self._stack.enter_context(accelerate())
            if owns_process and not support.find_obstacle():
                sys.meta_path.insert(0, ImportWatcher(CompilerImport()))

    def check_training(self) -> None:
        """At the first backward pass, raise `BadInput` if a compressor would have nothing to compress."""
        if self._compressor is not None and not self._hooks.has_modules:
            raise BadInput(
                f"compress={self._compressor} for a script that trains without DistributedDataParallel: it exchanges "
                "its gradients by itself, so that would have no effect. Leave the option out."
            )

    def finish(self) -> dict[str, Any]:
        """At the end of the script, leave the other workers, and return this one's part of `format_report`."""
        self._groups.leave()
        counters = self._groups.context.counters
        route = "shared memory" if self._groups.shares_memory else "gloo"
        return {
            "engine": None if self._handle is None else dataclasses.asdict(self._handle.report()),
            "exchanges": self._groups.exchanges,
            "route": route if self._compressor is None else f"{route}, as {self._compressor}",
            "communicate_s": counters.communicate_s + counters.compression.coding_s,
            "wait_s": counters.wait_s,
        }

    def close(self) -> None:
        """Restore torch."""
        self._stack.close()


def format_report(parts: Sequence[Mapping[str, Any]]) -> str:
    """Return the last lines of a run, from each worker's `ScriptSpeedup.finish`; nothing if it has not trained."""
    engines = [AccelerationReport.from_dict(part["engine"]) for part in parts if part["engine"]]
    lines = [join_reports(engines[0], engines[1:]).summarize()] if any(x.has_work for x in engines) else []
    if active := [part for part in parts if part["exchanges"]]:
        moving_s, waiting_s = (sum(part[key] for part in active) / len(active) for key in ("communicate_s", "wait_s"))
        count = max(part["exchanges"] for part in active)
        lines.append(
            f"{'  G' if lines else 'manyhands: g'}radients went {f'{count:,} times' if count > 1 else 'once'} through "
            f"{active[0]['route']}. A worker spent {moving_s:,.1f} s on that, and {waiting_s:,.1f} s waiting."
        )
    return escape_controls("\n".join(lines))
