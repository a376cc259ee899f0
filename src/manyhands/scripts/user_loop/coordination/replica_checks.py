"""Finds tensors that should be identical on all workers but are not, repairs them, and names the cause.

Replicas are compared after updates 1, 2, 4, 8, …, and at the end of each epoch. In between, each announcement has a
checksum of a few elements of every parameter, so that a change such as ``reset_parameters()`` is seen at once. After a
difference they are compared in every update, until they are found equal.
"""

import functools
import weakref
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.engine.tape import make_untracked_alias
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import BufferRef, Partners, find_buffer_refs, from_wire, to_wire
from manyhands.parallel.strategies.common.buffers import describe_tensor
from manyhands.parallel.strategies.common.step_sync import all_gather_json, all_gather_rows
from manyhands.scripts.user_loop.step.learner import OptimizerDriver

#: The elements of each parameter that a probe reads.
PROBED_ELEMENTS = 4
#: After this number of backward passes without a step, a loop is searched for updates by hand, even if it has stepped.
MAX_PASSES_PER_STEP = 64

RANDOMNESS_HINT = (
    "From worker.prepare() to the end of an epoch each worker draws other random numbers, so reset_parameters(), "
    "random pruning and noise differ there; so does what is computed from a worker's own samples, such as len(x)"
)
CAUSE_ONE_WORKER = (
    "Only worker {} has changed it. Load or change weights on all workers, not under `if worker.is_main:`"
)
CAUSE_ALL_WORKERS = f"Each worker has changed it in its own way, outside the prepared optimizer. {RANDOMNESS_HINT}"
CAUSE_GRADIENTS = (
    f"The loop has changed its gradient after backward() in a way that differs between workers. {RANDOMNESS_HINT}"
)
CAUSE_OPTIMIZER = (
    "The optimizer's step, or code just before it, gives different results for equal gradients: it draws random "
    "numbers, which differ between workers while they train, or uses a state or a loss that is only this worker's"
)
CAUSE_UNKNOWN = (
    f"It was changed outside the prepared optimizer, on some workers only or differently on each. {RANDOMNESS_HINT}"
)


def is_check_step(step: int) -> bool:
    """Return whether ``step`` is a power of two (1, 2, 4, 8, …), at which the replicas are compared."""
    return not step & (step - 1)


@dataclass
class _UnpreparedLeaf:
    """A tensor that gets gradients, but belongs to no prepared model or optimizer."""

    tensor: weakref.ref[Tensor]
    name: str
    bits: int  # when it was first seen


@dataclass(eq=False)
class ReplicaChecks:
    """Compares this worker's replica with the others. Methods are collective unless they are marked local."""

    models: Sequence[nn.Module]
    learners: Sequence[OptimizerDriver]
    comm: Communicator
    policy: str  # for buffers
    warn: Callable[[str, str], None]

    def __post_init__(self) -> None:
        self._is_active = False  # replicas are meant to be identical after every update
        self._probed: list[tuple[Any, Any]] = []  # each flat buffer on the host, and the indices to read
        self._probed_names: list[str] = []  # for each byte of a probe
        self._renormalized: list[nn.Embedding | nn.EmbeddingBag] = []
        self._after_update = b""  # a probe
        self._changed: list[str] | None = None  # by the loop on this worker, when the probes first differed
        self._suspect_passes = 0
        self._drifting: set[OptimizerDriver] = set()  # since their last update that gave equal results
        self._leaves: dict[int, _UnpreparedLeaf] = {}
        self._without_step: list[int] = []

    # -- probes ----------------------------------------------------------------------------------------------------

    def watch_parameters(self) -> None:
        """Start monitoring the prepared optimizers' parameters, in their current layout, for divergence. Local."""
        self._is_active = True
        modules = dict.fromkeys(module for learner in self.learners for module in learner.model.modules())
        tables = (module for module in modules if isinstance(module, nn.Embedding | nn.EmbeddingBag))
        self._renormalized = [table for table in tables if table.max_norm is not None]
        skipped = {id(table.weight) for table in self._renormalized}
        self._probed, self._probed_names = [], []
        for learner in self.learners:
            for piece, spans in zip(learner.inner.pieces, learner.inner.spans, strict=True):
                flat = piece.flat
                if not flat.is_cpu or flat.element_size() > 8:  # reading a device's memory would wait for its kernels
                    continue
                read = [span for span in spans if span.stop > span.start and id(span.parameter) not in skipped]
                indices = [np.linspace(span.start, span.stop - 1, PROBED_ELEMENTS, dtype=np.int64) for span in read]
                # An array of the buffer itself would make the native engine copy the weights in each step.
                integers = make_untracked_alias(flat).view(getattr(torch, f"int{8 * flat.element_size()}")).numpy()
                self._probed.append((integers, np.array(indices, dtype=np.int64).reshape(-1)))
                self._probed_names += [x.name for x in read for _ in range(PROBED_ELEMENTS * flat.element_size())]
        self._after_update = self._read_probe()

    def _read_probe(self) -> bytes:
        return b"".join([flat.take(indices).tobytes() for flat, indices in self._probed])

    def probe(self) -> int:
        """Return a checksum of a few elements of every parameter, for a cheap comparison between workers. Local."""
        return zlib.crc32(self._read_probe())

    def note_probes(self, probes: Sequence[float]) -> None:
        """Compare the workers' parameter checksums from `probe`; if they differ, record which parameters changed.
        Local.
        """
        if min(probes) != max(probes):
            self._suspect_passes += 1
            if self._changed is None:
                triples = zip(self._probed_names, self._read_probe(), self._after_update, strict=True)
                self._changed = list({name for name, now, before in triples if now != before})

    # -- occasions -------------------------------------------------------------------------------------------------

    def after_pass(self) -> None:
        """Run the replica checks due after a backward pass. A loop that perturbs weights may restore them until its
        update.
        """
        if self._renormalized:
            self._merge_renormalized()
        if self._suspect_passes > 1 and not any(learner.steps for learner in self.learners):  # it updates by hand
            self.compare()

    def after_update(self, learner: OptimizerDriver) -> None:
        """Run the checks that are due after an optimizer step."""
        if not self._is_active:
            return
        if is_check_step(learner.steps):
            self.check_unprepared()
        if is_check_step(learner.steps) or self._suspect_passes or learner in self._drifting:
            self.compare(updated=learner)
        self._after_update = self._read_probe()

    def before_epoch(self) -> bool:
        """Repair what the loop has changed between two epochs; return whether anything was compared."""
        if self._is_active and (self._suspect_passes or next(self._buffers("state"), None) is not None):
            self.compare()
            return True
        return False

    # -- comparisons -----------------------------------------------------------------------------------------------

    def compare(self, updated: OptimizerDriver | None = None) -> None:
        """Give all workers the parameters and masks of worker 0 if they differ; ``updated`` has just made a step."""
        if not self._is_active:
            return
        comm = self.comm
        self._merge_renormalized()
        for learner in self.learners:
            learner.collect_parameters()
        buffers = dict(self._buffers("state"))
        bits = {
            name: [describe_tensor(b.tensor), compute_checksum(b.tensor)]
            for name, b in buffers.items()
            if b.tensor is not None
        }
        with comm.count_as("consensus"):
            reports = all_gather_json([[compute_fingerprint(learner) for learner in self.learners], bits], comm)
            fingerprints, buffer_checksums = zip(*reports, strict=True)
            differing = [x for k, x in enumerate(self.learners) if len({of_rank[k] for of_rank in fingerprints}) > 1]
            for learner in differing:
                message = self._explain(learner, has_updated=learner is updated)
                broadcast_parameters(learner)
                self.warn("parameters", message)
            for name in _find_differing(buffer_checksums):
                self._repair(name, buffers[name])
        self._drifting = (self._drifting - {updated}) | set(differing)
        self._suspect_passes = 0
        self._changed = None
        self._after_update = self._read_probe()

    def _explain(self, learner: OptimizerDriver, *, has_updated: bool) -> str:
        """Return a warning that names the first parameter that differs between workers, and the likely cause."""
        spans, comm = learner.gradients.spans, self.comm
        rows = all_gather_rows(torch.tensor([compute_checksum(span.parameter) for span in spans]), comm)
        differs = (rows != rows[0]).any(0)
        index = int(differs.int().argmax())
        name, gradient = spans[index].name, learner.gradients.views[index]
        is_changed = self._changed is not None and name in self._changed
        gradient_bits = 0 if learner.replica.sliced else compute_checksum(gradient)
        probed = bytes(
            byte for byte, owner in zip(self._read_probe(), self._probed_names, strict=True) if owner == name
        )
        changed, gradients, probes = all_gather_rows(
            torch.tensor([is_changed, gradient_bits, zlib.crc32(probed)]), comm
        ).T
        if changed.any():
            cause = CAUSE_ALL_WORKERS if changed.all() else CAUSE_ONE_WORKER.format(int(changed.argmax()))
        elif has_updated and (gradients != gradients[0]).any():
            cause = CAUSE_GRADIENTS
        else:  # probed elements were still equal in the last backward pass
            cause = (
                CAUSE_OPTIMIZER
                if has_updated and self._changed is None and (probes != probes[0]).any()
                else CAUSE_UNKNOWN
            )
        more = f" and {int(differs.sum()) - 1} more" if differs.sum() > 1 else ""
        return f"the workers' parameters differ at step {comm.step} ({name}{more}), so all take worker 0's. {cause}"

    def _repair(self, name: str, buffer: BufferRef) -> None:
        assert buffer.tensor is not None
        self.comm.broadcast(shared := to_wire(buffer.tensor, name)).wait()
        buffer.put(from_wire(shared, buffer.tensor))
        self.warn(
            "buffers",
            f"{name} differs between workers at step {self.comm.step}, so all take worker 0's. {RANDOMNESS_HINT}",
        )

    def _buffers(self, use: str) -> Iterator[tuple[str, BufferRef]]:
        """Yield the models' dense buffers of one category (``state`` or ``statistic``), each with a unique name."""
        for k, model in enumerate(self.models if self.policy == "auto" else ()):
            owner = type(model).__name__ + (f" {k}" if len(self.models) > 1 else "")
            for buffer in find_buffer_refs(model):
                x = buffer.tensor
                if buffer.use == use and x is not None and x.layout is torch.strided and not x.is_quantized:
                    yield f"{owner}'s {buffer.name}", buffer

    def _merge_renormalized(self) -> None:
        """Apply on all workers the ``max_norm`` renormalization of embedding rows that any worker has looked up."""
        for table in self._renormalized:
            self.comm.run_on_survivors(functools.partial(_merge_shortest_rows, table))

    def has_diverged_statistics(self, *, warn: bool) -> bool:
        """Return whether the running statistics of normalization layers differ between workers."""
        if self.comm.size == 1:
            return False
        bits = {name: [0, compute_checksum(b.tensor)] for name, b in self._buffers("statistic") if b.tensor is not None}
        with self.comm.count_as("consensus"):
            names = _find_differing(all_gather_json(bits, self.comm))
        if names and warn:
            self.warn(
                "statistics",
                f"{names[0]} has changed after the last step, by each worker's own samples, as in update_bn or an "
                "evaluation without model.eval(). Call worker.synchronize() before the model is used or saved",
            )
        return bool(names)

    # -- tensors without a prepared optimizer ----------------------------------------------------------------------

    def watch_leaves(self, leaves: Sequence[Tensor], line: str) -> None:
        """Track the autograd leaves that belong to no prepared model or optimizer, to detect their training. Local."""
        known = {id(p) for model in self.models for p in model.parameters()}
        known |= {id(p) for learner in self.learners for p in learner.gradients.parameters}
        self._leaves = {key: leaf for key, leaf in self._leaves.items() if leaf.tensor() is not None}
        for leaf in leaves:
            if id(leaf) not in known and id(leaf) not in self._leaves and leaf.layout is torch.strided:
                name = f"a {type(leaf).__name__} of shape {tuple(leaf.shape)} in the loss at {line}"
                self._leaves[id(leaf)] = _UnpreparedLeaf(weakref.ref(leaf), name, compute_checksum(leaf))

    def check_unprepared(self) -> None:
        """Raise if parameters of prepared models were trained separately on each worker; warn for other tensors."""
        if self.comm.size == 1:
            return
        learners = self.learners
        prepared = {id(p) for learner in learners for p in learner.gradients.parameters}
        together = not learners or learners[0].strategy.identical  # otherwise averages of the weights differ, too
        of_models = {
            f"{type(model).__name__}'s {name}": [0, compute_checksum(p)]
            for model in self.models
            for name, p in model.named_parameters()
            if p.requires_grad and id(p) not in prepared and (together or p.grad is not None)
        }
        alive = [
            (leaf, x) for key, leaf in self._leaves.items() if (x := leaf.tensor()) is not None and key not in prepared
        ]
        trained = {leaf.name: [0, bits] for leaf, x in alive if (bits := compute_checksum(x)) != leaf.bits}
        with self.comm.count_as("consensus"):
            model_checksums, leaf_checksums = zip(*all_gather_json([of_models, trained], self.comm), strict=True)
        for name in _find_differing(model_checksums):
            raise BadInput(
                f"{name} differs between workers: no prepared optimizer has it, so each worker has trained it alone. "
                "Give every optimizer to worker.prepare(), also one that is made later."
            )
        for name in _find_differing(leaf_checksums):
            self.warn(
                "leaves",
                f"{name} is trained, but no prepared optimizer has it, so each worker trains its own from its own "
                "samples. Give every optimizer to worker.prepare(), also one for a tensor outside any module",
            )

    def check_without_step(self, passes: int) -> None:
        """Warn if parameters change over several backward passes without a step of a prepared optimizer. Local."""
        has_stepped = any(learner.steps for learner in self.learners)
        if not is_check_step(passes) or (has_stepped and passes < MAX_PASSES_PER_STEP):
            return
        learners = self.learners
        if any(x.strategy.exchange.partners is Partners.MEMORY or x.sharded is not None for x in learners):
            return
        of_models = (compute_checksum(p) for model in self.models for p in model.parameters())
        before, self._without_step = (
            self._without_step,
            [passes, *(map(compute_fingerprint, learners) if learners else of_models)],
        )
        if before[:1] == [passes // 2] and before[1:] != self._without_step[1:]:
            self.warn(
                "by hand",
                "parameters change without a step of a prepared optimizer, by gradients that workers have not "
                "exchanged, so they train apart. Update with a prepared optimizer; updates by hand need backward() "
                "and the default strategy",
            )


def _merge_shortest_rows(table: nn.Embedding | nn.EmbeddingBag, comm: Communicator) -> None:
    weight = table.weight.data
    with comm.count_as("state"):
        norms = all_gather_rows(weight.double().norm(table.norm_type, dim=1).nan_to_num().cpu(), comm)
        (rows,) = (norms != norms[0]).any(0).nonzero(as_tuple=True)
        if len(rows):
            is_shortest = (norms[:, rows].argmin(0) == comm.rank).to(weight.device)
            comm.all_reduce(shortest := weight[rows] * is_shortest[:, None]).wait()
            weight[rows] = shortest


def _find_differing(reports: Sequence[dict[str, list[Any]]]) -> list[str]:
    """Return the names of tensors that have the same shape and dtype on all workers, but different checksums."""
    shared = [(name, [report[name] for report in reports]) for name in reports[0] if all(name in r for r in reports)]
    return [name for name, rows in shared if _differs_in_values(rows)]


def _differs_in_values(rows: Sequence[list[Any]]) -> bool:
    forms, checksums = zip(*rows, strict=True)
    return forms.count(forms[0]) == len(rows) and checksums.count(checksums[0]) < len(rows)


def broadcast_parameters(learner: OptimizerDriver) -> None:
    """Give all workers the parameters of worker 0. Collective."""
    learner.collect_parameters()
    with learner.comm.count_as("consensus"):
        for piece in learner.inner.pieces:
            learner.comm.broadcast(piece.flat).wait()


def compute_fingerprint(learner: OptimizerDriver) -> int:
    """Return a fast, order-insensitive checksum of the bits of an optimizer's parameters. Local."""
    return sum(_sum_bits(piece.flat) for piece in learner.inner.pieces)


def compute_checksum(x: Tensor) -> int:
    """Return a CRC-32 of a tensor's bytes, which depends on their order and so tells two random masks apart. Local."""
    data = x.detach().resolve_conj().cpu().contiguous().reshape(-1)
    return zlib.crc32(data.view(torch.uint8).numpy().data) if data.numel() else 0


def _sum_bits(x: Tensor) -> int:
    return int(x.reshape(-1).view(torch.int32 if x.element_size() > 2 else torch.int16).sum(dtype=torch.int32))
