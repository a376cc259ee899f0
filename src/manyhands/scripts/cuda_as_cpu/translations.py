"""The table of all translations, and the function that applies it."""

import contextlib
import functools
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

import torch

from manyhands._internal import cuda_requests
from manyhands._internal.grouping import group_by
from manyhands._internal.host.cpus import get_processor_name
from manyhands._internal.host.process_memory import get_peak_B, get_resident_B
from manyhands._internal.torch_compat.compiler import COMPILER_MODULE, skip_own_frames
from manyhands._internal.torch_compat.devices import (
    COMPILER_ATTRIBUTE,
    COMPILER_LOOKUP,
    COMPILER_METHOD,
    DEVICE_MODE_PATH,
    FSDP_CHECK,
    FSDP_DEVICE,
    HOOK_CHECK,
    LAZY_METHODS,
    SYNC_NORM_CHECK,
    allow_builtins_in_graph,
    load_factory_tables,
    skip_recording,
    substitute_attribute,
)
from manyhands._internal.torch_patches import Patch, patch_torch
from manyhands.launch.script.hook.imports import ImportWatcher
from manyhands.launch.script.tracebacks import explain_cuda_errors
from manyhands.scripts.cuda_as_cpu import (
    attention,
    collectives,
    devices,
    generators,
    libraries,
    names,
    parallel,
    precision,
    runtime,
)
from manyhands.scripts.cuda_as_cpu.callers import (
    ClassSwap,
    answer,
    answer_attributes,
    convert,
    find_for_compiler,
    handle,
    handle_creation,
    is_script,
    keep_inner,
    replace_builtin,
    tell,
)
from manyhands.scripts.cuda_as_cpu.devices import to_cpu


class Translation(NamedTuple):
    """A patch for each of some attributes of some owners, as far as the installed versions have them."""

    #: ``module`` or ``module:Class``, with spaces between. A module is patched when it has been imported.
    owners: str
    names: str
    patch: Patch | ClassSwap


def _drop(_: Any) -> None:
    return None


def _set_defaults(original: Callable[..., Any], dtype: torch.dtype, /) -> None:
    precision.note_dtype(dtype)
    original(dtype)


def _fact(compute: Callable[[], Any]) -> Patch:
    return answer("queries", compute, to_others=lambda original, *args, **kwargs: original(*args, **kwargs))


def _list_dtypes() -> set[torch.dtype]:
    return {getattr(torch, name).dtype for name in _TYPES.split()} | {torch.complex64, torch.complex128}


def _keep_in_place() -> Any:
    return sys.modules["torch.distributed.fsdp"].OffloadPolicy()


def _in_lightning(*paths: str) -> str:
    packages = "lightning.pytorch", "pytorch_lightning", "lightning.fabric", "lightning_fabric"
    return " ".join(f"{package}.{path}" for package in packages for path in paths)


_FACTORIES = (
    "tensor as_tensor asarray scalar_tensor empty empty_strided empty_permuted zeros ones full eye arange range "
    "logspace rand randn randint randperm normal empty_like zeros_like ones_like full_like rand_like randn_like "
    "randint_like tril_indices triu_indices bartlett_window blackman_window hamming_window hann_window kaiser_window "
    "sparse_coo_tensor sparse_csr_tensor sparse_csc_tensor sparse_bsr_tensor sparse_bsc_tensor "
    "sparse_compressed_tensor linspace fftfreq rfftfreq nested_tensor as_nested_tensor"
)
_TYPES = " ".join(f"{x}Tensor" for x in "Double Float Half BFloat16 Long Int Short Char Byte Bool".split())  # noqa: SIM905
_CUDA, _TENSOR = "torch.cuda torch.accelerator", "torch:Tensor"
_MEMORY, _RANDOM = f"{_CUDA} torch.cuda.memory torch.accelerator.memory", "torch.cuda torch.cuda.random"
_CUDNN = "torch.backends.cudnn:m"  # the module behind its properties
_GRAPHS = "torch.cuda torch.cuda.graphs"
_DISTRIBUTED = "torch.distributed torch.distributed.distributed_c10d"
_OPTIMIZERS = "Adam AdamW SGD Adagrad Adadelta Adamax ASGD NAdam RAdam RMSprop Rprop"
#: What compiled code gets for the names that torch's compiler would take for its own.
_SUBSTITUTES = {
    "torch.version.cuda": runtime.CUDA_VERSION,
    "torch.Stream": lambda *args, **kwargs: runtime.CpuStream(),
    "torch.Event": lambda *args, **kwargs: runtime.CpuEvent(),
    "torch.cuda.nvtx.range": lambda *args, **kwargs: runtime.Choice("stream", None),
    "torch.cuda.device_of": lambda obj: runtime.Choice("index", None),
    "torch.cuda.StreamContext": lambda stream: runtime.choose_stream(None, stream),
    "torch.cuda.device": lambda device: runtime.choose_device(None, device),
    "torch.accelerator.device_index": lambda device: runtime.choose_device(None, device),
    **{f"torch.cuda.{name}": getattr(torch, name) for name in _TYPES.split()},
}
_ROWS: list[tuple[str, str, Patch | ClassSwap]] = [
    # Devices
    (
        "torch torch.fft torch.nested torch.utils.data.dataset",  # the last has taken one for `random_split`
        _FACTORIES,
        replace_builtin(devices.wrap_factory),
    ),
    (_TENSOR, "new_tensor new_empty new_empty_strided new_zeros new_ones new_full", devices.wrap_factory),
    (_TENSOR, "to", handle(devices.move)),
    (_TENSOR, "cuda", handle(devices.move_to_gpu)),
    (_TENSOR, "cpu", handle(devices.move_to_host)),
    (_TENSOR, "type", handle(devices.change_type)),
    (_TENSOR, "type_as", handle(devices.move_like)),
    (_TENSOR, "clone __deepcopy__ contiguous float double long int bool", handle(devices.keep_place)),
    (_TENSOR, "new", handle(devices.create_like)),
    (_TENSOR, "device", devices.wrap_device),
    (_TENSOR, "grad", devices.wrap_grad),
    (_TENSOR, "get_device", handle(devices.get_index)),
    (
        "torch.nn.parameter:UninitializedTensorMixin",
        LAZY_METHODS,
        lambda methods: [*methods, *(getattr(torch.Tensor, x.__name__, x) for x in methods)],
    ),
    ("torch.nn:Module", "to", handle(devices.move_module)),
    ("torch.cuda torch.cuda.sparse", _TYPES, devices.wrap_tensor_type),
    ("torch", "set_default_tensor_type", handle(devices.set_default_type)),
    ("torch", "set_default_device", handle(devices.set_default)),
    ("torch", "get_default_device", handle(devices.get_default)),
    (DEVICE_MODE_PATH, "__init__", handle(devices.create_mode)),
    ("torch.nn:Module", "register_parameter register_buffer", handle(devices.register)),
    ("torch", "device", handle_creation(devices.create_device)),
    (_CUDA, "set_device set_device_index set_device_idx", handle(runtime.set_device)),
    (
        f"{_CUDA} torch.cuda.random",
        "current_device current_device_index current_device_idx",
        handle(runtime.get_device),
    ),
    (_CUDA, "device device_index", handle_creation(runtime.choose_device)),
    (_CUDA, "device_of", handle_creation(lambda _, obj: contextlib.nullcontext())),
    # What there is
    (_CUDA, "is_available is_bf16_supported is_tf32_supported", tell(lambda: True, False)),
    (f"{_CUDA} torch.cuda.random", "device_count", tell(runtime.count_devices, 0)),
    (_CUDA, "current_accelerator", tell(lambda: torch.device("cuda"), None)),
    (
        "torch",
        "get_device_module",
        keep_inner(convert("queries", device=lambda x: "cuda" if x is None and is_script() else x)),
    ),
    ("torch", "accelerator", answer_attributes()),
    ("torch", "version", answer_attributes(cuda=lambda: runtime.CUDA_VERSION)),
    (f"torch.backends.cuda {_CUDNN}", "is_built is_available", _fact(lambda: True)),
    (_CUDNN, "version", _fact(lambda: runtime.CUDNN_VERSION)),
    ("torch.cuda.nccl", "version", _fact(lambda: runtime.NCCL_VERSION)),
    ("torch.cuda", "get_arch_list", _fact(lambda: ["sm_{}{}".format(*runtime.CAPABILITY)])),
    ("torch.cuda", "get_device_name", answer("queries", get_processor_name)),
    ("torch.cuda", "get_device_capability", answer("queries", lambda: runtime.CAPABILITY)),
    ("torch.accelerator", "get_device_capability", _fact(lambda: {"supported_dtypes": _list_dtypes()})),
    ("torch.cuda", "get_device_properties", handle(runtime.get_properties)),
    ("torch.cuda", "utilization memory_usage temperature power_draw clock_rate", answer("queries", int)),
    ("torch.cuda", "can_device_access_peer", answer("queries", bool)),
    ("subprocess:Popen", "__init__", handle(runtime.start_process)),
    # Memory
    (_TENSOR, "pin_memory", handle(devices.pin)),
    ("torch.utils.data:DataLoader", "__init__", convert("pinned memory", pin_memory=lambda _: False)),
    (_MEMORY, "memory_allocated memory_reserved memory_cached device_memory_used", answer("memory", get_resident_B)),
    (_MEMORY, "max_memory_allocated max_memory_reserved max_memory_cached", answer("memory", get_peak_B)),
    (_MEMORY, "mem_get_info get_memory_info", answer("memory", runtime.measure_free_and_total_B)),
    (_MEMORY, "memory_stats", answer("memory", runtime.collect_memory_statistics)),
    (_MEMORY, "memory_stats_as_nested_dict", answer("memory", runtime.nest_memory_statistics)),
    (_MEMORY, "host_memory_stats host_memory_stats_as_nested_dict", answer("memory", dict)),
    (_MEMORY, "memory_snapshot", answer("memory", list)),
    (_MEMORY, "get_allocator_backend", answer("memory", lambda: "native")),
    (_MEMORY, "get_per_process_memory_fraction", answer("memory", lambda: 1.0)),
    (_MEMORY, "reset_accumulated_host_memory_stats reset_peak_host_memory_stats empty_host_cache", answer("memory")),
    (
        _MEMORY,
        "memory_summary list_gpu_processes",
        answer("memory", lambda: f"This process uses {get_resident_B():,} bytes."),
    ),
    (_MEMORY, "reset_peak_memory_stats reset_max_memory_allocated reset_max_memory_cached", answer("memory")),
    (
        _MEMORY,
        "empty_cache ipc_collect reset_accumulated_memory_stats set_per_process_memory_fraction",
        answer("memory"),
    ),
    # Streams
    ("torch.cuda torch.cuda.streams", "Stream", lambda _: runtime.CpuStream),
    ("torch.cuda torch.cuda.streams", "Event", lambda _: runtime.CpuEvent),
    *(
        ("torch", name, swap)
        for name, kind in (("Stream", runtime.CpuStream), ("Event", runtime.CpuEvent))
        for swap in (
            handle_creation(functools.partial(runtime.create_for_accelerator, kind)),
            ClassSwap("__instancecheck__", functools.partial(runtime.is_instance, kind)),
        )
    ),
    (_CUDA, "default_stream", handle(lambda _, device=None: runtime.DEFAULT_STREAM)),
    (_CUDA, "current_stream", handle(runtime.get_stream)),
    (_CUDA, "stream", handle(runtime.choose_stream)),
    (_CUDA, "StreamContext", handle_creation(runtime.choose_stream)),
    (_CUDA, "set_stream", handle(runtime.set_stream)),
    (f"{_CUDA} {_TENSOR}", "init synchronize set_sync_debug_mode record_stream", answer("streams")),
    (_GRAPHS, "is_current_stream_capturing", answer("streams", bool)),
    ("torch.cuda", "get_sync_debug_mode", answer("streams", int)),
    (_GRAPHS, "make_graphed_callables", handle(lambda _, callables, *args, **kwargs: callables)),
    (
        "torch.cuda.nvtx torch.cuda.profiler",
        "range_push range_pop range_start range_end mark start stop",
        answer("NVTX"),
    ),
    # Random numbers
    ("torch", "Generator", handle_creation(devices.create_generator)),
    ("torch", "cuda", answer_attributes(default_generators=lambda: (generators.GPU,) * runtime.count_devices())),
    ("torch torch.random", "default_generator", lambda _: generators.HOST),
    ("torch", "bernoulli binomial multinomial poisson", replace_builtin(devices.wrap_draw)),
    (_TENSOR, "random_ uniform_ normal_ bernoulli_ exponential_ cauchy_ geometric_ log_normal_", devices.wrap_draw),
    (_TENSOR, "bernoulli multinomial", devices.wrap_draw),
    ("torch.utils.data:WeightedRandomSampler", "__init__", handle(devices.create_sampler)),
    ("torch:Generator", "manual_seed", handle(generators.set_seed)),
    ("torch torch.random", "get_rng_state", handle(generators.get_state)),
    ("torch torch.random", "set_rng_state", handle(generators.set_state)),
    (_RANDOM, "seed seed_all", answer("seeds", lambda: generators.GPU.seed() and None)),
    (_RANDOM, "manual_seed manual_seed_all", handle(generators.set_gpu_seed)),
    (_RANDOM, "initial_seed", answer("seeds", generators.get_gpu_seed)),
    (_RANDOM, "get_rng_state", answer("seeds", generators.GPU.get_state)),
    (_RANDOM, "get_rng_state_all", answer("seeds", lambda: [generators.GPU.get_state()])),
    (_RANDOM, "set_rng_state", handle(generators.set_gpu_state)),
    # Precision and kernels
    ("torch:autocast", "__init__", handle(precision.create)),
    ("torch:autocast", "__enter__", handle(precision.enter)),
    ("torch:autocast", "__exit__", handle(precision.leave)),
    (_TENSOR, "half", handle(functools.partial(devices.cast, torch.float16))),
    (_TENSOR, "bfloat16", handle(functools.partial(devices.cast, torch.bfloat16))),
    ("torch", "histc", replace_builtin(handle(precision.count_values))),
    (_TENSOR, "histc", handle(precision.count_values)),
    ("torch", "set_default_dtype", handle(_set_defaults)),
    ("torch.amp", "custom_fwd custom_bwd", convert("autocast", device_type=to_cpu)),
    ("torch.amp:GradScaler", "__init__", convert("GradScaler", device=to_cpu)),
    # These would let oneDNN round the factors of float32.
    ("torch", "set_float32_matmul_precision", convert("TF32", precision=lambda _: "highest")),
    ("torch.nn.attention", "sdpa_kernel", keep_inner(convert("attention kernels", backends=attention.add_cpu_kernels))),
    ("torch.nn.attention.flex_attention", "flex_attention", handle(attention.attend_flexibly)),
    ("torch.backends.cuda", "preferred_linalg_library preferred_blas_library", _fact(lambda: None)),
    ("torch.backends.cuda", "can_use_flash_attention can_use_efficient_attention can_use_cudnn_attention", _fact(bool)),
    ("torch.backends.cuda", "enable_math_sdp", convert("attention kernels", enabled=lambda _: True)),
    (
        " ".join(f"torch.optim:{name}" for name in _OPTIMIZERS.split()),
        "__init__",
        convert("fused optimizers", fused=_drop, capturable=lambda _: False),
    ),
    # Checkpoints
    ("torch.serialization", "default_restore_location", handle(devices.restore_storage)),
    ("torch", "load", handle(devices.load)),
    ("torch:UntypedStorage", "cuda", handle(lambda _, storage, *args, **kwargs: storage.clone())),
    ("torch.jit", "load", convert("checkpoints", map_location=lambda device: to_cpu(device) or "cpu")),
    ("safetensors.torch", "load_file", handle(devices.load_file)),
    # Several GPUs
    ("torch.nn:DataParallel", "__init__", handle(parallel.create_wrapper)),
    ("torch.nn:DataParallel", "forward", handle(parallel.call_wrapped)),
    ("torch.nn.parallel", "data_parallel", handle(parallel.call_whole)),
    (
        _DISTRIBUTED,
        "init_process_group",
        convert("NCCL", backend=lambda x: collectives.to_gloo(x) or "gloo", device_id=_drop),
    ),
    (
        _DISTRIBUTED,
        "new_group barrier",
        convert("NCCL", backend=collectives.to_gloo, device_id=_drop, device_ids=_drop),
    ),
    (_DISTRIBUTED, "all_gather_into_tensor all_gather_single", handle(collectives.gather_flat)),
    (_DISTRIBUTED, "reduce_scatter reduce_scatter_tensor reduce_scatter_single", handle(collectives.scatter_sums)),
    (_DISTRIBUTED, "all_gather", handle(collectives.gather_list)),
    (_DISTRIBUTED, "all_to_all", handle(collectives.exchange_lists)),
    ("torch.distributed", "is_nccl_available", tell(lambda: True, False)),
    ("torch.distributed.device_mesh torch.distributed", "init_device_mesh", convert("NCCL", device_type=to_cpu)),
    ("torch.distributed.device_mesh:DeviceMesh", "__init__", convert("NCCL", device_type=to_cpu)),
    (
        "torch.distributed.fsdp:FullyShardedDataParallel",
        "__init__",
        convert("FSDP", device_id=lambda _: devices.TRAINER_DEVICE, cpu_offload=_drop),
    ),
    ("torch.distributed.fsdp", "fully_shard", convert("FSDP", offload_policy=lambda _: _keep_in_place())),
    (*FSDP_DEVICE, handle(lambda *args, **kwargs: devices.TRAINER_DEVICE)),
    (*FSDP_CHECK, answer("FSDP")),
    ("torch.nn.parallel:DistributedDataParallel", HOOK_CHECK, handle(collectives.check_hook)),
    (
        "torch.nn.parallel:DistributedDataParallel",
        "__init__",
        convert("device_ids", device_ids=_drop, output_device=_drop),
    ),
    ("torch.nn.parallel:DistributedDataParallel", SYNC_NORM_CHECK, answer("SyncBatchNorm")),
    ("torch.nn:SyncBatchNorm", "forward", handle(parallel.normalize)),
    # Trainers
    (_in_lightning("trainer.trainer:Trainer", "fabric:Fabric"), "__init__", handle(libraries.create_lightning)),
    (
        _in_lightning(
            "strategies.single_device:SingleDeviceStrategy",
            "strategies.ddp:DDPStrategy",
            "strategies.fsdp:FSDPStrategy",
        ),
        "root_device",
        devices.wrap_trainer_device,
    ),
    (_in_lightning("utilities.device_dtype_mixin:_DeviceDtypeModuleMixin"), "device", devices.wrap_trainer_device),
    (
        _in_lightning("plugins.precision.amp:MixedPrecision"),
        "autocast_context_manager forward_context",
        handle(precision.create_for_trainer),
    ),
    (
        _in_lightning("connector:_Connector", "trainer.connectors.accelerator_connector:_AcceleratorConnector"),
        "_check_strategy_and_fallback",
        handle(libraries.check_strategy),
    ),
    ("accelerate.commands.launch", "_validate_launch_command", handle(libraries.complete_launch)),
    ("accelerate.utils", "prepare_simple_launcher_cmd_env", handle(libraries.prepare_single_launch)),
    ("accelerate.state:PartialState", "__init__", handle(libraries.create_state)),
    ("accelerate.state:PartialState", "_prepare_backend", handle(libraries.choose_backend)),
    ("accelerate.state:PartialState", "set_device", handle(libraries.choose_device)),
    (
        "accelerate.utils.dataclasses",  # for the check of its plugin for FSDP
        "get_torch_accelerator_backend",
        handle(lambda original: ("cuda", *original()[1:])),
    ),
    ("accelerate.accelerator:Accelerator", "__init__", handle(libraries.create_accelerator)),
    ("accelerate.accelerator", "get_mixed_precision_context_manager", handle(precision.create_for_trainer)),
    (
        "accelerate.accelerator:Accelerator transformers.training_args:TrainingArguments",
        "device",
        devices.wrap_trainer_device,
    ),
    ("transformers.training_args:TrainingArguments", "__post_init__", handle(libraries.complete_training_arguments)),
    ("transformers.modeling_utils:PreTrainedModel", "from_pretrained", libraries.wrap_from_pretrained),
    # Torch's compiler
    (*COMPILER_LOOKUP, handle(find_for_compiler)),
    (*COMPILER_ATTRIBUTE, handle(functools.partial(substitute_attribute, _SUBSTITUTES))),
    (*COMPILER_METHOD, handle(skip_recording)),
]
TABLE = [Translation(*row) for row in _ROWS]


def translate_cuda() -> contextlib.ExitStack:
    """Apply the table to this process, until the result is closed. If it is applied already, that does nothing."""
    with contextlib.ExitStack() as undo:
        if _find_patcher() is None:
            for reset in (
                devices.reset,
                precision.reset,
                precision.hooks.remove,
                cuda_requests.counts.clear,
            ):
                undo.callback(reset)
            patches = undo.enter_context(contextlib.ExitStack())  # which lives as long as the watcher
            patches.enter_context(explain_cuda_errors())
            patches.enter_context(runtime.report_unused_gpu())
            load_factory_tables()
            patches.enter_context(generators.separate())
            precision.hooks.register()
            patcher = _Patcher(patches)
            for name in filter(
                sys.modules.get, {**patcher.rows, **dict.fromkeys(filter(names.is_cuda_module, sys.modules))}
            ):
                patcher.end(sys.modules[name], has_succeeded=True)
            sys.meta_path.insert(0, watcher := ImportWatcher(patcher))
            undo.callback(sys.meta_path.remove, watcher)
        return undo.pop_all()


def translate_module(module: ModuleType) -> None:
    """Patch a module that was incomplete at the call of `translate_cuda`."""
    if (patcher := _find_patcher()) and patcher.is_watched(module.__name__):
        patcher.end(module, has_succeeded=True)


def _find_patcher() -> _Patcher | None:
    listeners = (getattr(finder, "listener", None) for finder in sys.meta_path)
    return next((x for x in listeners if isinstance(x, _Patcher)), None)


class _Patcher:
    """Patches each module of the table, as the listener of an `ImportWatcher`."""

    def __init__(self, undo: contextlib.ExitStack) -> None:
        self._undo = undo
        pairs = [(owner.split(":"), row) for row in TABLE for owner in row.owners.split()]
        self.rows = group_by(pairs, lambda pair: pair[0][0])
        self.rows[COMPILER_MODULE] = []

    def is_watched(self, name: str) -> bool:
        return name in self.rows or names.is_cuda_module(name)

    def begin(self, module: ModuleType) -> None:
        pass

    def end(self, module: ModuleType, *, has_succeeded: bool) -> None:
        if not has_succeeded:
            return
        if module.__name__ == COMPILER_MODULE:
            allow_builtins_in_graph([runtime.CpuStream, runtime.CpuEvent])
            self._undo.enter_context(skip_own_frames())  # compiled once, a wrapper would treat all callers alike
        rows = self.rows.get(module.__name__, [])
        for (_, *kind), row in rows:
            owner = getattr(module, kind[0], None) if kind else module
            for name in row.names.split():
                if owner is not None and hasattr(owner, name):
                    self._apply(owner, name, row.patch)
        if names.is_cuda_module(module.__name__):
            for name in names.list_untranslated(module, [x for _, row in rows for x in row.names.split()]):
                stop = functools.partial(names.stop, f"{module.__name__}.{name}")
                is_class = isinstance(getattr(module, name), type)
                self._apply(module, name, handle_creation(stop) if is_class else handle(stop))

    def _apply(self, owner: Any, name: str, patch: Patch | ClassSwap) -> None:
        if isinstance(patch, ClassSwap):
            self._undo.enter_context(patch.apply(getattr(owner, name)))
        else:
            self._undo.enter_context(patch_torch(owner, name, patch))
