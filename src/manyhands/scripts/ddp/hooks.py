"""Gives each `DistributedDataParallel` of a process its communication hook, and reports on them at exit."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import weakref
from collections.abc import Callable
from multiprocessing import util
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.distributed import DDP_ENTRY, has_own_exchange, register_exchange, resize_buckets
from manyhands._internal.torch_compat.modes import without_function_modes
from manyhands._internal.torch_patches import intercept_torch, patch_torch
from manyhands.communication import get_transport
from manyhands.communication.gradients.exchange import choose_bucket_B
from manyhands.communication.transports.gloo.communicator import stop_loop_preemption
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.errors import BadInput
from manyhands.launch.script.hook.report import ProcessReport
from manyhands.launch.script.record import read_options
from manyhands.launch.script.reports import ExchangeReport
from manyhands.scripts.ddp import stops
from manyhands.scripts.ddp.buckets import BucketExchange
from manyhands.scripts.ddp.groups import ScriptGroups
from manyhands.scripts.ddp.options import allows_factors, find_scheme, format_scheme

if TYPE_CHECKING:
    from manyhands.scripts.ddp.rounds import ParameterRounds


def _list_trained(parallel: Any) -> list[int]:
    return [id(parameter) for parameter in parallel.parameters() if parameter.requires_grad]


class DataParallelHooks:
    """Patches the class for the rest of this process. A module gets its hook at its first use, unless it has one."""

    def __init__(self, report: ProcessReport) -> None:
        self._report = report
        self._options = read_options()
        self._strategy, self._compressor = find_scheme(self._options)
        self._scheme = format_scheme(self._options)
        self._pid = 0
        self._exchanges: weakref.WeakKeyDictionary[Any, BucketExchange | None] = weakref.WeakKeyDictionary()
        self._trained: weakref.WeakKeyDictionary[Any, list[int]] = weakref.WeakKeyDictionary()
        self._rounds: weakref.WeakKeyDictionary[Any, ParameterRounds] = weakref.WeakKeyDictionary()
        self._is_wanted = bool(self._scheme) or (
            self._options.get("engine") != "eager" and is_enabled("shared_gradients")
        )
        if self._is_wanted:
            intercept_torch(DistributedDataParallel, DDP_ENTRY, self._enter)
            # A rank without any input only stands in for its backward passes.
            intercept_torch(DistributedDataParallel, "join_hook", self._join)
            intercept_torch(DistributedDataParallel, "register_comm_hook", self._register)
        if self._strategy is not None:
            intercept_torch(DistributedDataParallel, "will_sync_module_buffers", self._is_sending_buffers)
            intercept_torch(torch.nn.Module, "load_state_dict", self._load)
            intercept_torch(torch.GradScaler, "step", self._step_scaled)
            intercept_torch(dist.ProcessGroup, "shutdown", self._shut_down)  # under any name of destroy_process_group
            patch_torch(dist.Work, "wait", stops.make_wait_visible)
            register_optimizer_step_post_hook(self._note_update)

    def announce(self) -> None:
        """Prepare for a module that is about to be created."""
        if self._pid != os.getpid():  # a forked child is another rank
            self._pid = os.getpid()
            transport = self._options.get("transport", "auto")
            shares_memory = is_enabled("shared_gradients") and (
                transport == "auto" or get_transport(transport).shares_memory
            )
            timeout_s = self._options.get("timeout_s", 0.0)
            self._groups = ScriptGroups(self._report, timeout_s=timeout_s, shares_memory=shares_memory)
            self._watchers: dict[str, stops.StopWatcher] = {}  # by the name of the process group
            util.Finalize(None, self._finish, exitpriority=0)  # multiprocessing's children skip atexit
        if self._is_wanted and dist.is_initialized() and "fake" not in dist.get_backend_config():
            self._groups.announce(self._scheme)
            stop_loop_preemption()

    def _enter(self, method: Callable[..., Any], parallel: Any, /, *args: Any, **kwargs: Any) -> Any:
        if torch.is_grad_enabled():  # one rank may evaluate alone, and without the compiler that all train with
            if not torch.compiler.is_compiling():
                self._prepare(parallel)
            elif self._scheme:
                torch.compiler.disable(self._prepare)(parallel)  # type: ignore[no-untyped-call]
        return method(parallel, *args, **kwargs)

    def _prepare(self, parallel: Any) -> None:
        if parallel not in self._exchanges:
            self._exchanges[parallel] = self._attach(parallel)
        elif parallel in self._rounds:
            self._rounds[parallel].begin_call()

    def _join(self, method: Callable[..., Any], parallel: Any, /, **kwargs: Any) -> Any:
        if self._strategy is not None:
            self._reject("its ranks may take different numbers of steps (join)")
        return self._enter(method, parallel, **kwargs)

    def _attach(self, parallel: Any) -> BucketExchange | None:
        if parallel.process_group.size() == 1:
            return None
        if obstacle := self._find_obstacle(parallel):
            self._reject(obstacle)
            return None
        exchange = BucketExchange(parallel, self._groups, self._compressor)
        if self._strategy is not None:
            from manyhands.scripts.ddp.rounds import ParameterRounds

            watcher = self._watch(parallel.process_group)
            exchange = self._rounds[parallel] = ParameterRounds(parallel, self._groups, self._strategy, watcher)
        elif self._compressor is None or self._compressor.is_separable:
            with without_function_modes():  # or the engine would take this for a part of the step
                self._prepare_overlap(parallel, exchange)
        register_exchange(parallel, exchange)
        return exchange

    def _watch(self, group: Any) -> stops.StopWatcher:
        if group.group_name not in self._watchers:
            store, ranks = self._groups.open_new_store(group), dist.get_process_group_ranks(group)
            self._watchers[group.group_name] = stops.StopWatcher(store, dist.get_rank(), ranks)
        return self._watchers[group.group_name]

    def _shut_down(self, shut_down: Callable[[Any], None], group: Any, /) -> None:
        if self._pid == os.getpid() and self._watchers and group.group_name in self._watchers:
            self._watchers.pop(group.group_name).close()
        shut_down(group)

    def _find_obstacle(self, parallel: Any) -> str:
        if has_own_exchange(parallel):
            return "its DistributedDataParallel has a communication hook or an exchange of its own"
        if parallel.device_type != "cpu" or "cpu:gloo" not in dist.get_backend_config(parallel.process_group):
            return "its model is not on CPUs that gloo connects"
        if self._scheme and any(p.is_complex() for p in parallel.parameters()):
            return "its model has complex parameters"
        members = self._groups.find_members(parallel.process_group)
        if {scheme for _, scheme in members} != {self._scheme}:
            return "not all of its ranks were started with that option"
        return ""

    def note_module(self, parallel: Any) -> None:
        """Take a module that has just been created."""
        self._trained[parallel] = _list_trained(parallel)

    def _prepare_overlap(self, parallel: Any, exchange: BucketExchange) -> None:
        """Let a module whose ranks are on several machines hand its gradients over early, and in small buckets."""
        machines = [machine for machine, _ in self._groups.find_members(parallel.process_group)]
        if len(set(machines)) == 1:
            return
        exchange.machines = machines
        if self._trained.get(parallel) == _list_trained(parallel):  # or another reducer would have other parameters
            resize_buckets(parallel, choose_bucket_B(parallel.parameters()))
        if (engine := sys.modules.get("manyhands.engine.tape")) is not None:
            has_factors = self._compressor is None and allows_factors(self._options)
            engine.mark_early(parallel.parameters(), exchange.offer_factors if has_factors else None)

    def _reject(self, obstacle: str) -> None:
        if self._scheme:
            raise BadInput(f"{self._scheme} for this script: {obstacle}. Leave the option out.")

    def _register(self, register: Callable[..., None], parallel: Any, /, state: object, hook: Any) -> None:
        exchange = self._exchanges.get(parallel)
        if exchange is None or exchange.replacement is not None or not callable(hook):
            return register(parallel, state, hook)
        self._reject("it registers a communication hook of its own")
        if (engine := sys.modules.get("manyhands.engine.tape")) is not None:
            engine.unmark_early(parallel.parameters())
        exchange.replacement = functools.partial(hook, state)
        return None

    def _is_sending_buffers(self, decide: Callable[[Any], bool], parallel: Any, /) -> bool:
        return decide(parallel) and (parallel not in self._rounds or self._rounds[parallel].allow_buffers())

    def _note_update(self, optimizer: Optimizer, *_: object) -> None:
        sharded = getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())
        if isinstance(optimizer, sharded):
            self._reject("its ZeroRedundancyOptimizer needs the gradients of all ranks in each step")
        has_overflowed = bool(getattr(optimizer, "found_inf", False))  # a fused optimizer skips by itself
        for rounds in list(self._rounds.values()):
            rounds.note_optimizer(optimizer, has_updated=not has_overflowed)

    def _load(self, load: Callable[..., Any], module: torch.nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        with contextlib.ExitStack() as stack:
            for rounds in list(self._rounds.values()):
                stack.enter_context(rounds.watch_load(module))
            return load(module, *args, **kwargs)

    def _step_scaled(self, step: Callable[..., Any], scaler: Any, /, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        result = step(scaler, optimizer, *args, **kwargs)
        for rounds in list(self._rounds.values()):  # which ignore this after an update
            rounds.note_optimizer(optimizer, has_updated=False)
        return result

    def _finish(self) -> None:
        while self._watchers:
            self._watchers.popitem()[1].close()
        groups, counters = self._groups, self._groups.context.counters
        if groups.route and self._report.folder:
            ExchangeReport(
                groups.exchanges,
                groups.route if self._compressor is None else f"{groups.route}, as {self._compressor}",
                counters.communicate_s + counters.compression.coding_s,
                counters.wait_s,
                str(self._strategy or ""),
                groups.own_steps,
                str((groups.clock.meter and groups.clock.meter.collect()) or ""),
            ).publish(self._report.folder)
            self._report.publish()
        groups.close()
