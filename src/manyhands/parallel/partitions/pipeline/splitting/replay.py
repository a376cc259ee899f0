"""Pipeline stages that run the model's own forward, so that any Python, inputs and outputs work.

A stage calls the model with its micro-batch. It *replays* the events of earlier stages from their transcript (see
`transcript`): values that it needs have been sent, and the others are placeholders. From its first module on it
computes, and at the next stage's first module it leaves the forward. What it sends is known from `replay_layout`.

*Guarantee*: a stage never computes with a placeholder. If a batch takes a path that needs one, it raises `BadInput`.
"""

import contextlib
import functools
import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.modules import forward_hooks, own_buffers, own_parameters
from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.engine.blocks import NativeBlocks, find_blocks
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.kept_tensors import KeptTensorCheck
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayLayout
from manyhands.parallel.partitions.pipeline.splitting.stages import PipelineStages
from manyhands.parallel.partitions.pipeline.splitting.transcript import (
    AbsentTensor,
    ForwardEvent,
    ForwardFollower,
    ValueKey,
    pack_bytes,
)
from manyhands.tasks.models.loss_counts import extract_loss


@dataclass(frozen=True)
class ReplayContext:
    """The model's arguments for a micro-batch, which every rank has, and the transcript of the stages so far."""

    arguments: tuple[Any, ...]
    transcript: bytes = b""


class Handover(NamedTuple):
    """What one `ReplayStage` returns and the next is called with. As a pytree it has only the tensors that are sent."""

    context: ReplayContext
    tensors: tuple[Tensor, ...]

    def pack(self, device: torch.device | None) -> tuple[Tensor, ...]:
        """Return what has to be sent: the transcript, and the tensors."""
        return pack_bytes(self.context.transcript, device), *self.tensors

    @classmethod
    def unpack(cls, arguments: tuple[Any, ...], received: Sequence[Tensor]) -> Handover:
        """Rebuild a handover from the result of `pack`, which is empty for the first stage."""
        transcript = bytes(received[0].tolist()) if received else b""
        return cls(ReplayContext(arguments, transcript), tuple(received[1:]))


@dataclass
class _StateEntry:
    """A parameter or buffer, and the places in which modules hold it."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    is_parameter: bool
    places: list[tuple[nn.Module, str]]
    placeholder: Tensor | None = None

    def get_tables(self) -> list[tuple[dict[str, Any], str]]:
        """Return each table that holds the tensor, with its key there."""
        return [((own_parameters if self.is_parameter else own_buffers)(module), key) for module, key in self.places]


def get_replay_layout(stages: Iterable[nn.Module]) -> ReplayLayout | None:
    """Return the layout of ``stages`` if they replay their model's forward, else None."""
    return next((stage.layout for stage in stages if isinstance(stage, ReplayStage)), None)


def build_replay_stages(model: nn.Module, layout: ReplayLayout) -> PipelineStages:
    """Return all stages of ``model``, which hold the model itself."""
    stages = tuple(ReplayStage(model, layout, index) for index in range(len(layout.first_modules)))
    return PipelineStages(stages, layout.first_modules)


class ReplayStage(nn.Module):
    """Stage ``index`` of ``model``. Its parameters and buffers are those that it uses; it hides the others in a call.

    The first stage takes the model's arguments, and the last returns its outputs, or the loss among them.
    """

    def __init__(self, model: nn.Module, layout: ReplayLayout, index: int) -> None:
        super().__init__()
        self.model = model
        self.training = model.training
        self.layout = layout
        self.index = index
        self._state = _index_state(model)
        self._own = {name for name in self._state if index in layout.find_users(name)}
        self._whole = {name: model.get_submodule(name) for name in layout.modules}
        self._runners: dict[str, Callable[..., Any]] = {}  # of the whole modules that are blocks
        #: Copies of the tied parameters that another rank owns, by name; see `tied_weights`.
        self.borrowed: dict[str, Tensor] = {}
        self._kept_check: KeptTensorCheck | None = None

    def check_kept_tensors(self) -> None:
        """From now on, warn of tensors that this stage's modules keep where later stages cannot read them."""
        own = [module for name, module in self._whole.items() if self.layout.modules[name] == self.index]
        self._kept_check = KeptTensorCheck(inner for module in own for inner in module.modules())

    def get_arguments(self, inputs: Any, target: Any) -> tuple[Any, ...]:
        """Return the model's arguments for a batch; a model that returns its own loss also gets the target."""
        return (inputs, target) if self.layout.returns_loss and target is not None else (inputs,)

    def disown(self, name: str) -> None:
        """Leave a tied parameter to another rank. A copy must be in `borrowed` before each call."""
        self._own.discard(name)

    def list_layers(self) -> list[nn.Module]:
        """Return this stage's layers whose calls may be replaced without changing the events that other ranks see."""
        own = set(map(id, self.parameters()))
        hooked = [module for module in self._whole.values() if forward_hooks(module)]
        layers = (m for m in self.model.modules() if next(m.children(), None) is None and m not in hooked)
        return [m for m in layers if id(getattr(m, "weight", next(m.parameters(), None))) in own]

    def follow_blocks(self, native: NativeBlocks) -> list[nn.Module]:
        """Let ``native`` run this stage's blocks, and return them."""
        own = set(map(id, self.parameters()))
        whole = {m: name for name, m in self._whole.items() if not own.isdisjoint(map(id, m.parameters()))}
        blocks = find_blocks(whole)
        # Replacing the call of a whole module would change the events that other ranks see.
        self._runners = {whole[block]: functools.partial(native.run, block) for block in blocks if block in whole}
        native.attach(block for block in blocks if block not in whole)
        return blocks

    def named_parameters(self, prefix: str = "", recurse: bool = True, remove_duplicate: bool = True) -> Any:
        """Yield the parameters that this stage uses."""
        return self._select_own(super().named_parameters(prefix, recurse, remove_duplicate))

    def named_buffers(self, prefix: str = "", recurse: bool = True, remove_duplicate: bool = True) -> Any:
        """Yield the buffers that this stage uses."""
        return self._select_own(super().named_buffers(prefix, recurse, remove_duplicate))

    def _select_own(self, named: Iterator[tuple[str, Any]]) -> Iterator[tuple[str, Any]]:
        own = set(map(id, self._list_tensors(self._own)))
        return ((name, x) for name, x in named if id(x) in own)

    def _list_tensors(self, names: Iterable[str]) -> list[Tensor]:
        found = (table.get(key) for name in names for table, key in self._state[name].get_tables())
        return [x for x in found if x is not None]

    def forward(self, value: Any, *target: Any) -> Any:
        handover = value if isinstance(value, Handover) else Handover(ReplayContext((value, *target)), ())
        # Every stage repeats code that may change the batch in place.
        arguments = tree_map_only(Tensor, Tensor.clone, handover.context.arguments)
        own = self._list_tensors(self._own)
        device = next((x.device for x in (*own, *handover.tensors)), torch.device("cpu"))
        run = _StageRun(self.layout, self.index, handover, device, training=self.model.training, runners=self._runners)
        with self._hide_foreign_state(device):
            try:
                outputs = run.follow(
                    self.model, arguments, self._whole, self._list_tensors(self._state), self.layout.read
                )
            except _StageEnd as end:
                if self._kept_check is not None and torch.is_grad_enabled():
                    self._kept_check.check(end.handover.tensors, run.module_containers, run.numbers)
                return end.handover
        run.check_end()
        return extract_loss(outputs) if self.layout.returns_loss else outputs

    @contextlib.contextmanager
    def _hide_foreign_state(self, device: torch.device) -> Iterator[None]:
        """Put placeholders, or borrowed copies, in the place of other stages' parameters and buffers."""
        saved = []
        for name, entry in self._state.items():
            if name in self._own:
                continue
            if entry.placeholder is None or entry.placeholder.device != device:
                entry.placeholder = AbsentTensor.create(entry.shape, entry.dtype, device, name)
            for table, key in entry.get_tables():
                saved.append((table, key, table[key]))
                table[key] = self.borrowed.get(name, entry.placeholder)
        try:
            yield
        finally:
            for table, key, x in saved:
                table[key] = x


def _index_state(model: nn.Module) -> dict[str, _StateEntry]:
    """Return the model's parameters and buffers by their first name."""
    entries: dict[str, _StateEntry] = {}
    names = {id(x): name for name, x in (*model.named_parameters(), *model.named_buffers())}
    for module in model.modules():
        for is_parameter, table in ((True, own_parameters(module)), (False, own_buffers(module))):
            for key, x in table.items():
                if x is not None:
                    entry = entries.setdefault(names[id(x)], _StateEntry(tuple(x.shape), x.dtype, is_parameter, []))
                    entry.places.append((module, key))
    return entries


class _StageEnd(BaseException):
    """Leaves the model's forward at the next stage's first module; the model's own handlers do not catch it."""

    def __init__(self, handover: Handover) -> None:
        super().__init__()
        self.handover = handover


class _StageRun(ForwardFollower):
    """One stage's forward pass on one micro-batch."""

    def __init__(
        self,
        layout: ReplayLayout,
        index: int,
        handover: Handover,
        device: torch.device,
        *,
        training: bool,
        runners: Mapping[str, Callable[..., Any]],
    ) -> None:
        super().__init__(layout.codec)
        self._first_module = layout.first_modules[index] if index else None
        self._next_module = layout.first_modules[index + 1] if index + 1 < len(layout.first_modules) else None
        self._sent_keys = frozenset() if self._next_module is None else layout.sent[training][index]
        self._arguments = handover.context.arguments
        self._device = device
        self._runners = runners
        transcript = json.loads(handover.context.transcript) if index else {"events": [], "sent": []}
        #: For each event: its name, its encoded result, and the arguments that it overwrote without being values.
        self._events: list[list[Any]] = transcript["events"]
        self._replayed = len(self._events)
        self._done = 0
        self._received = dict(zip(transcript["sent"], handover.tensors, strict=True))
        self._histories = [x.grad_fn for x in handover.tensors]
        self._values: dict[int, Tensor] = {}  # of the replay
        self._outgoing: dict[int, Tensor] = {}
        self._stale: dict[int, Tensor] = {}  # by id: tensors that a skipped event would have overwritten

    def handle(self, event: ForwardEvent) -> Any:
        self._done += 1
        if self._done <= self._replayed:
            return self._replay(event, *self._events[self._done - 1])
        if self._done == self._replayed + 1 and self._first_module is not None:
            self._check_start(event)
        if event.part is not None and event.part == self._next_module:
            raise _StageEnd(self._hand_over(event))
        if any(id(x) in self._stale for x in event.arguments):
            self._raise_diverged(f"{event.name} reads a tensor that an earlier stage has overwritten")
        if event.is_module and (runner := self._runners.get(event.name)):
            event = event._replace(run=functools.partial(runner, event.run, event.arguments))
        if self._next_module is None:
            return event.run()
        others = [(at, x) for at, x in enumerate(event.arguments) if isinstance(x, Tensor) and not self.is_followed(x)]
        versions = [tensor_version(x) for _, x in others]
        result = event.run()
        overwritten = [at for (at, x), version in zip(others, versions, strict=True) if tensor_version(x) != version]
        self._events.append([event.name, self.encode_result(event, result), overwritten])
        return result

    def note_value(self, x: Tensor, number: int, key: ValueKey) -> None:
        if key in self._sent_keys and not isinstance(x, AbsentTensor):
            self._outgoing[number] = x

    def _replay(self, event: ForwardEvent, name: str, result: Any, overwritten: Sequence[int]) -> Any:
        if name != event.name:
            self._raise_diverged(f"it calls {event.name} where an earlier stage called {name}")
        self._stale |= {id(event.arguments[at]): event.arguments[at] for at in overwritten}

        def decode_leaf(leaf: list[Any]) -> Any:
            tag, *details = leaf
            if tag != "new":
                return (event.arguments if tag == "argument" else self._values)[details[0]]
            shape, dtype, device_type = details
            x = self._received.get(self.value_count)
            if x is None:
                device = self._device if device_type == self._device.type else torch.device(device_type)
                x = AbsentTensor.create(shape, getattr(torch, dtype), device, f"a result of {name}")
            self._values[self.value_count] = x
            self.add_value(x)
            return x

        return self.codec.decode(result, decode_leaf)

    def _check_start(self, event: ForwardEvent) -> None:
        if event.part != self._first_module:
            self._raise_diverged(f"it calls {event.name} where an earlier stage ended")
        if any(x.grad_fn is not before for x, before in zip(self._received.values(), self._histories, strict=True)):
            self._raise_diverged("an autograd.Function right before it would be differentiated twice")

    def check_end(self) -> None:
        """Raise `BadInput` unless this is the last stage and it has computed, now that the forward has returned."""
        if self._next_module is not None:
            self._raise_diverged(f"the forward returned without calling {self._next_module}")
        if self._first_module is not None and self._done <= self._replayed:
            self._raise_diverged(f"the forward returned without calling {self._first_module}")

    def _hand_over(self, event: ForwardEvent) -> Handover:
        for x in event.arguments:
            if isinstance(x, Tensor) and x in self.numbers and not isinstance(x, AbsentTensor):
                self._outgoing[self.numbers[x]] = x
        sent = sorted(self._outgoing)
        transcript = json.dumps({"events": self._events, "sent": sent}, separators=(",", ":")).encode()
        return Handover(ReplayContext(self._arguments, transcript), tuple(self._outgoing[number] for number in sent))

    def _raise_diverged(self, reason: str) -> NoReturn:
        stage = "the first stage" if self._first_module is None else f"the stage from {self._first_module}"
        raise BadInput(
            f"pipeline: {stage} cannot run this batch: {reason}. Every stage runs the model's forward, which must call "
            "the stages' first modules for every batch, and take one path on all workers. Turn off layer dropping, "
            "split the model elsewhere (cut=), or use --shard 3 instead of a pipeline."
        )
