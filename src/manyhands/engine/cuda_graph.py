"""CUDA graphs: the kernels of forward, loss and backward are recorded once, and then launched without Python.

Each shape of batch gets one graph for forward with the loss, and one for backward. Between the two the replica scales
the loss as it always does, so uneven shares, micro-batches and loss scaling need no second implementation. The kernels
are those of ``eager``. Updates and evaluations are not captured, and gradients are sent only after backward.

Torch computes the first batch of each shape, shapes beyond `MAX_CAPTURED_SHAPES`, and steps that use ``mh.gather``. A
changed attribute of a module, such as a dropout rate, leads to a new capture. Other Python values that the model
reads stay as they were at capture.

Cost: a copy of a batch for each shape, and activations and a second set of gradients that stay allocated.
"""

import functools
import gc
import logging
from collections.abc import Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.autograd import post_accumulate_hooks
from manyhands._internal.torch_compat.kernels import foreach_add_
from manyhands._internal.torch_compat.modules import own_buffers
from manyhands._internal.torch_compat.trees import tree_flatten, tree_map_only, tree_unflatten
from manyhands.engine.chain.snapshot import ModuleSnapshot
from manyhands.engine.chain.torch_functions import UnsupportedModel
from manyhands.engine.cuda_graph_checks import find_forward_problem, find_model_problem, preserve_model_and_rng
from manyhands.engine.engine import Engine, ForwardWithLoss, Program
from manyhands.errors import ManyhandsError
from manyhands.tasks.models.losses import LossTerms, UserLoss, get_model_loss

log = logging.getLogger(__name__)

#: Full and last batches, each in micro-batches of two sizes, make four; data padded to a few lengths makes more.
MAX_CAPTURED_SHAPES = 8
#: How many shapes are remembered; a shape is captured when it occurs a second time.
MAX_SEEN_SHAPES = 1024
#: Passes before a capture, in which cuDNN and cuBLAS set themselves up; as in `torch.cuda.make_graphed_callables`.
WARMUP_PASSES = 3


class CudaGraphEngine(Engine):
    """Replays forward and backward as CUDA graphs; for small models on a GPU, whose kernels are quicker than Python."""

    name: ClassVar[str] = "graph"

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Return why a module of the model cannot be captured in a CUDA graph, or an empty string."""
        return find_model_problem(model)

    def find_obstacle_on_device(self, device: str, model: nn.Module, loss: Any, inputs: Any, target: Any) -> str:
        """Return why the model cannot be captured, or an empty string, also checking a sample forward pass. That pass
        runs on the model's current device, so that the launcher occupies no GPU.
        """
        model_device = next(model.parameters()).device

        def forward(inputs: Any, target: Any) -> Any:
            if loss is not None:
                return loss(model(inputs), target)
            return get_model_loss(model(inputs) if target is None else model(inputs, target), target, terms)

        batch = tree_map_only(Tensor, lambda x: x.to(model_device, copy=True), (inputs, target))
        with probe((model, loss)) as (model, loss):
            loss = loss.to(model_device) if isinstance(loss, nn.Module) else loss
            terms = loss.terms if isinstance(loss, UserLoss) else LossTerms()
            terms.keeps = True
            forward(*batch)  # a first pass may fill caches; in a run it is not captured either
            if terms.sums:
                return "the loss has named terms, which Python adds up in every step"
            return find_model_problem(model) or find_forward_problem(forward, batch, model, loss)

    def start(self, model: nn.Module, loss: Any) -> Program:
        """Return the program for ``model``; graphs are captured as batches arrive."""
        return Program(model, wrap=functools.partial(GraphedForward, model, loss))


class GraphedForward:
    """A forward pass that replays CUDA graphs.

    Backward from its result adds to the parameters' ``grad``, and must precede the next call. Because of that order,
    all graphs can share their memory.
    """

    def __init__(self, model: nn.Module, loss: Any, forward: ForwardWithLoss) -> None:
        self._model = model
        self._loss = loss
        self._forward = forward
        self._modules = list(model.modules())
        self._with_buffers: list[nn.Module] = []
        self._addresses: list[int] = []
        self._snapshot = ModuleSnapshot(())
        self._captures: dict[Any, CapturedGraphs] = {}
        self._seen: set[Any] = set()
        self._captures_left = MAX_CAPTURED_SHAPES
        self._stream = torch.cuda.Stream()  # type: ignore[no-untyped-call]
        self._warned = False

    def __call__(self, inputs: Any, target: Any) -> Any:
        """Compute the loss of a batch, by replaying a CUDA graph where possible."""
        if not torch.is_grad_enabled():
            return self._forward(inputs, target)
        plain = type(inputs) is Tensor and type(target) is Tensor
        leaves, structure = ([inputs, target], None) if plain else tree_flatten((inputs, target))
        shapes = [(x.shape, x.dtype) if isinstance(x, Tensor) else x for x in leaves]
        if not plain and not all(map(_is_static, leaves)):
            self._warn("torch computes batches that hold more than dense tensors, numbers and text")
            return self._forward(inputs, target)
        if self._get_buffer_addresses() != self._addresses or not self._snapshot.has_same_attributes():
            self._captures.clear()  # they use the old buffers and settings
        key = (str(structure), *shapes, *(module.training for module in self._modules))
        capture = self._captures.get(key) or self._capture(key, (inputs, target))
        return self._forward(inputs, target) if capture is None else capture(leaves)

    def _capture(self, key: Any, batch: tuple[Any, Any]) -> CapturedGraphs | None:
        if key not in self._seen:
            if len(self._seen) == MAX_SEEN_SHAPES:
                self._seen.clear()
            self._seen.add(key)
            return None
        if not self._captures_left:
            self._warn(
                f"torch computes batches of further shapes or settings, since at most {MAX_CAPTURED_SHAPES} are "
                "captured"
            )
            return None
        pool = next((capture.forward.pool() for capture in self._captures.values()), None)
        try:
            self._captures[key] = CapturedGraphs(self._forward, batch, self._model, self._loss, self._stream, pool)
        except UnsupportedModel as e:
            self._warn(f"torch computes this model, since {e}")
            self._captures_left = 0
            return None
        except RuntimeError as e:  # a failed capture may leave the GPU's generator unusable, so the run cannot go on
            cause = str(e.__context__ or e).partition("\n")[0]
            raise ManyhandsError(f"engine=graph: the model cannot be captured ({cause}). Use engine=eager.") from e
        self._captures_left -= 1
        self._with_buffers = [module for module in self._modules if own_buffers(module)]
        self._addresses = self._get_buffer_addresses()
        self._snapshot = ModuleSnapshot(self._model.modules())
        return self._captures[key]

    def _get_buffer_addresses(self) -> list[int]:
        return [b.data_ptr() for module in self._with_buffers for b in own_buffers(module).values() if b is not None]

    def _warn(self, message: str) -> None:
        if not self._warned:
            log.warning("engine=graph: %s", message)
        self._warned = True


def _is_static(leaf: Any) -> bool:
    """Return whether a leaf of a batch can be copied into a CUDA graph's static inputs, or be part of its cache key."""
    if isinstance(leaf, Tensor):
        return leaf.is_cuda and leaf.layout is torch.strided and not leaf.is_nested
    return leaf is None or isinstance(leaf, int | float | str)


class CapturedGraphs:
    """The captured forward and backward CUDA graphs for batches of one shape.

    Capturing changes no gradient, buffer or random generator. Raises `UnsupportedModel`.
    """

    def __init__(
        self, forward: ForwardWithLoss, batch: tuple[Any, Any], model: nn.Module, loss: Any, stream: Any, pool: Any
    ) -> None:
        leaves, structure = tree_flatten(batch)
        self._inputs = [x.detach().clone() if isinstance(x, Tensor) else x for x in leaves]
        static = functools.partial(tree_unflatten, self._inputs, structure)
        self.forward, self.backward = torch.cuda.CUDAGraph(), torch.cuda.CUDAGraph()
        # Other threads, such as NCCL's watchdog, may go on using the GPU.
        capturing = functools.partial(torch.cuda.graph, stream=stream, capture_error_mode="thread_local")
        trained = [p for p in model.parameters() if p.requires_grad and p.grad is not None]
        addresses = [p.data_ptr() for p in trained]
        with preserve_model_and_rng(model, trained[0].device):
            if problem := find_model_problem(model) or find_forward_problem(forward, static(), model, loss):
                raise UnsupportedModel(problem)
            if addresses != [p.data_ptr() for p in trained]:
                raise UnsupportedModel("its forward pass moves parameters, as flatten_parameters() does")
            gc.collect()  # freeing an earlier run's graphs in the middle of a capture would break it
            for _ in range(WARMUP_PASSES):
                self._copy_inputs(leaves)  # a model may overwrite its input
                torch.cuda.synchronize()
                with torch.cuda.stream(stream):
                    self.parameters = _find_used_parameters(_unpack_loss(forward(*static()))[0], trained)
                torch.cuda.synchronize()
            with capturing(self.forward, pool=pool):
                value, *count = _unpack_loss(forward(*static()))
            self.value: Tensor = value.detach()
            self.scale = torch.ones_like(value)
            with capturing(self.backward, pool=self.forward.pool()):
                gradients = torch.autograd.grad(value, self.parameters, self.scale)
                foreach_add_([p.grad for p in self.parameters if p.grad is not None], gradients)
        self._count = [x.detach() if isinstance(x, Tensor) else x for x in count]
        self._leaf = torch.zeros_like(
            self.value
        ).requires_grad_()  # makes autograd call `_GraphReplayFunction.backward`

    def __call__(self, leaves: Sequence[Any]) -> Any:
        """Replay forward on a flattened batch. Results are copies, since the next replay overwrites the graph's own."""
        self._copy_inputs(leaves)
        self.forward.replay()
        value = _GraphReplayFunction.apply(self._leaf, self)
        return (value, *(x.clone() if isinstance(x, Tensor) else x for x in self._count)) if self._count else value

    def _copy_inputs(self, leaves: Sequence[Any]) -> None:
        for static, leaf in zip(self._inputs, leaves, strict=True):
            if isinstance(static, Tensor):
                static.data.copy_(leaf)


def _unpack_loss(result: Any) -> Sequence[Any]:
    """Return a loss's result as ``(mean,)`` or ``(total, count)``."""
    return (result,) if isinstance(result, Tensor) else result


def _find_used_parameters(value: Tensor, parameters: Sequence[Tensor]) -> list[Tensor]:
    """Run backward without changing any ``grad``; return the parameters that get a gradient."""
    gradients: Sequence[Tensor | None] = torch.autograd.grad(value, parameters, allow_unused=True)
    return [p for p, gradient in zip(parameters, gradients, strict=True) if gradient is not None]


class _GraphReplayFunction(torch.autograd.Function):
    """An autograd function that returns the forward CUDA graph's loss, and replays the backward graph in backward."""

    @staticmethod
    def forward(ctx: Any, leaf: Tensor, capture: CapturedGraphs) -> Tensor:
        ctx.capture = capture
        return capture.value.clone()

    @staticmethod
    def backward(ctx: Any, scale: Tensor) -> tuple[None, None]:
        capture = ctx.capture
        capture.scale.copy_(scale)
        capture.backward.replay()
        for parameter in reversed(capture.parameters):  # the replica learns from these hooks which gradients are there
            for hook in post_accumulate_hooks(parameter).values():
                hook(parameter)
        return None, None
