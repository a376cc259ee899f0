"""Translates the options by which a script asks a trainer for a GPU. The trainer itself is told that there is none."""

import os
import sys
from collections.abc import Callable
from typing import Any

import torch

from manyhands._internal.patching import patch_attribute
from manyhands.errors import BadInput
from manyhands.scripts.cuda_as_cpu import runtime
from manyhands.scripts.cuda_as_cpu.callers import count, handle
from manyhands.scripts.cuda_as_cpu.devices import TRAINER_DEVICE, mark_loaded, to_cpu
from manyhands.scripts.cuda_as_cpu.precision import note_dtype

dist: Any = torch.distributed


def create_lightning(original: Callable[..., None], /, *args: Any, **options: Any) -> None:
    """Initialize a ``Trainer`` or a ``Fabric``, with a process for each GPU."""
    accelerator, devices = options.get("accelerator", "auto"), options.get("devices", "auto")
    if accelerator in ("gpu", "cuda", "auto"):
        count("Lightning's accelerator")
        if str(devices) in ("-1", "auto"):
            devices = runtime.count_devices()
        elif not str(devices).isdecimal():
            devices = len(devices.strip(", ").split(",") if isinstance(devices, str) else devices)
        options |= {"accelerator": "cpu", "devices": devices}
        if str(options.get("precision")).removesuffix("-mixed") in ("16", "bf16"):
            options["precision"] = "bf16-mixed"
    original(*args, **options)


def check_strategy(original: Callable[..., None], connector: Any, /) -> None:
    """Check Lightning's strategy as for a GPU, which it demands for FSDP."""
    with patch_attribute(connector, "_accelerator_flag", "cuda"):
        original(connector)


def _has_own_workers() -> bool:
    """Return whether the script lets `mh.join` divide the work, so that Accelerate must not."""
    joining = sys.modules.get("manyhands.scripts.user_loop.join")
    is_integrated = any(f"manyhands.integrations.{name}" in sys.modules for name in ("accelerate", "transformers"))
    return is_integrated or bool(joining and joining.has_joined())


def _is_rank() -> bool:
    return int(os.environ.get("LOCAL_RANK", "-1")) >= 0 and not _has_own_workers()


def complete_launch(original: Callable[..., Any], /, *args: Any) -> Any:
    """Check the options of ``accelerate launch``, which starts several processes unasked only if it sees GPUs."""
    options, configuration, *others = original(*args)
    is_chosen = options.cpu or options.tpu or options.use_fsdp or options.use_deepspeed or options.use_megatron_lm
    options.multi_gpu |= options.num_processes > 1 and configuration is None and not is_chosen
    return options, configuration, *others


def prepare_single_launch(original: Callable[..., Any], /, args: Any) -> Any:
    """Return the command with which that launcher starts one process."""
    if (args.num_processes or 1) > 1 and not args.cpu:
        raise BadInput(f"accelerate launch would start only one of {args.num_processes} processes. Add --multi_gpu.")
    return original(args)


def create_state(original: Callable[..., None], self: Any, /, cpu: bool = False, **options: Any) -> None:
    """Initialize Accelerate's ``PartialState``. Only on GPUs does it shard, or join a launcher's ranks unasked."""
    original(self, cpu and not _is_rank(), **options)


def choose_backend(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Return that state's backend and kind of distribution."""
    backend, kind = original(*args, **options)
    if not _is_rank():
        return backend, kind
    count("Accelerate's ranks")
    return backend or "gloo", type(kind).MULTI_GPU


def choose_device(_: Any, state: Any, /) -> None:
    """Set that state's device."""
    state.device = TRAINER_DEVICE
    if state.num_processes > 1:
        runtime.set_device(None, state.local_process_index)


def create_accelerator(original: Callable[..., None], self: Any, /, *args: Any, **options: Any) -> None:
    """Initialize Accelerate's ``Accelerator``, which would ignore float16 on the CPU."""
    original(self, *args, **options)
    ranks = dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
    ranks = max(ranks, int(os.environ.get("WORLD_SIZE") or 1))
    if self.num_processes == 1 < ranks and not _has_own_workers():
        raise BadInput(
            f"Accelerate has not joined the {ranks} ranks, so each would train a model of its own. "
            "Set LOCAL_RANK in each before the first Accelerator, as torchrun and accelerate launch do."
        )
    if self.mixed_precision == "fp16" and not self.native_amp:
        self.native_amp = True
        self.scaler = torch.GradScaler("cuda", **(self.scaler_handler.to_kwargs() if self.scaler_handler else {}))


def complete_training_arguments(original: Callable[..., None], arguments: Any, /) -> None:
    """Finish the ``TrainingArguments`` of Transformers. They allow no float16 on the CPU."""
    if wants_gpu := not arguments.use_cpu:
        count("Transformers' arguments")
        arguments.use_cpu, arguments.tf32 = True, None
        arguments.bf16, arguments.fp16 = arguments.bf16 or arguments.fp16, False
        arguments.bf16_full_eval, arguments.fp16_full_eval = arguments.bf16_full_eval or arguments.fp16_full_eval, False
        arguments.ddp_backend = arguments.ddp_backend and "gloo"
    original(arguments)
    if wants_gpu:
        arguments._n_gpu = 1  # as many as DataParallel uses here


def wrap_from_pretrained(original: Any) -> Any:
    """Patch that class method of Transformers' models."""

    def load(plain: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        if (places := options.get("device_map")) is not None:
            count("devices")
            options.pop("max_memory", None)  # there is one device, so nothing has to be offloaded
            is_table = isinstance(places, dict)
            options["device_map"] = {name: to_cpu(x) for name, x in places.items()} if is_table else to_cpu(places)
        loaded = plain(*args, **options)
        note_dtype(getattr(loaded, "dtype", None))
        if isinstance(loaded, torch.nn.Module) and places is not None:
            device = places.get("") if isinstance(places, dict) else "cuda" if places == "auto" else places
            mark_loaded(dict(loaded.named_parameters()) | dict(loaded.named_buffers()), device)
        return loaded

    return classmethod(handle(load)(original.__func__))
