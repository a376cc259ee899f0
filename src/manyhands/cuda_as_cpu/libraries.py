"""Translates the options by which a script asks a trainer for a GPU. The trainer itself is told that there is none."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from manyhands.cuda_as_cpu.callers import count, handle
from manyhands.cuda_as_cpu.devices import to_cpu
from manyhands.cuda_as_cpu.precision import note_dtype
from manyhands.cuda_as_cpu.runtime import count_devices


def create_lightning(original: Callable[..., None], /, *args: Any, **options: Any) -> None:
    """Initialize a ``Trainer`` or a ``Fabric``, with a process for each GPU."""
    accelerator, devices = options.get("accelerator", "auto"), options.get("devices", "auto")
    if accelerator in ("gpu", "cuda", "auto"):
        count("Lightning's accelerator")
        if str(devices) in ("-1", "auto"):
            devices = count_devices()
        elif not str(devices).isdecimal():
            devices = len(devices.strip(", ").split(",") if isinstance(devices, str) else devices)
        options |= {"accelerator": "cpu", "devices": devices}
        if str(options.get("precision")).removesuffix("-mixed") in ("16", "bf16"):
            options["precision"] = "bf16-mixed"
    original(*args, **options)


def create_accelerator(original: Callable[..., None], self: Any, /, *args: Any, **options: Any) -> None:
    """Initialize Accelerate's ``Accelerator``, which would ignore float16 on the CPU."""
    original(self, *args, **options)
    if self.mixed_precision == "fp16" and not self.native_amp:
        self.native_amp = True
        self.scaler = torch.GradScaler("cuda", **(self.scaler_handler.to_kwargs() if self.scaler_handler else {}))


def complete_training_arguments(original: Callable[..., None], arguments: Any, /) -> None:
    """Finish the ``TrainingArguments`` of Transformers. They allow no float16 on the CPU."""
    if not arguments.use_cpu:
        count("Transformers' arguments")
        arguments.use_cpu, arguments.tf32 = True, None
        arguments.bf16, arguments.fp16 = arguments.bf16 or arguments.fp16, False
        arguments.bf16_full_eval, arguments.fp16_full_eval = arguments.bf16_full_eval or arguments.fp16_full_eval, False
        arguments.ddp_backend = arguments.ddp_backend and "gloo"
    original(arguments)


def wrap_from_pretrained(original: Any) -> Any:
    """Patch that class method of Transformers' models."""

    def load(plain: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        if (places := options.get("device_map")) is not None:
            count("devices")
            is_table = isinstance(places, dict)
            options["device_map"] = {name: to_cpu(x) for name, x in places.items()} if is_table else to_cpu(places)
        loaded = plain(*args, **options)
        note_dtype(getattr(loaded, "dtype", None))
        return loaded

    return classmethod(handle(load)(original.__func__))
