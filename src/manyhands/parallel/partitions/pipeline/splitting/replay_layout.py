"""Chooses and checks stage boundaries from a model's recorded data flow, for stages that replay its forward.

Boundaries lie between blocks, which are the members of the outermost `nn.ModuleList` or `nn.Sequential`, and between
the modules around them. Blocks are opened if they are too few, or for balance unless their path may depend on
activations, as in a mixture of experts.
"""

import bisect
import itertools
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from torch import nn

from manyhands.engine.operators.operator import Operator
from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.partitions.common.inspection import get_path_prefixes
from manyhands.parallel.partitions.pipeline.splitting.data_flow import FLOPS_PER_ELEMENT, DataFlow, record_data_flow
from manyhands.parallel.partitions.pipeline.splitting.stages import balance_stages, check_split_order
from manyhands.parallel.partitions.pipeline.splitting.transcript import StructureCodec, ValueKey

_LISTS = (nn.ModuleList, nn.Sequential)
#: Passes over a parameter's memory for adding up its gradient in each micro-batch, and for an update such as Adam's.
_ACCUMULATION_PASSES = 1
_UPDATE_PASSES = 6
#: A boundary moves into a block only if that makes the slowest stage this many times faster.
_MIN_REFINEMENT_GAIN = 1.02
_ALTERNATIVES = "--shard 3 and --mesh tensor=2 need no boundary."


@dataclass(frozen=True)
class ReplayLayout:
    """Where the stages of a model begin, what they hand over, and which parameters and buffers each uses."""

    #: The whole module with which each stage begins.
    first_modules: tuple[str, ...]
    #: The stage that first calls each whole module.
    modules: Mapping[str, int]
    #: For evaluation (False) and training (True), the values that each stage sends.
    sent: Mapping[bool, Sequence[frozenset[ValueKey]]]
    #: The stages that use each parameter and buffer, by its first name.
    users: Mapping[str, frozenset[int]]
    #: Those of them that do more with it than look up the rows that the batch names.
    dense_users: Mapping[str, frozenset[int]]
    returns_loss: bool
    codec: StructureCodec
    #: The first modules that the forward does not call; it only uses their tensors.
    read: frozenset[str] = frozenset()

    def find_users(self, name: str) -> frozenset[int]:
        """Return the stages that use a parameter or buffer, which tensor parallelism may have added since."""
        if name in self.users:
            return self.users[name]
        return frozenset([self.modules[prefix] for prefix in get_path_prefixes(name) if prefix in self.modules][:1])


class ReplayPlanner:
    """Plans the stages of ``model`` from traces on ``arguments``, each of which it records only once."""

    def __init__(self, model: nn.Module, arguments: tuple[object, ...], *, returns_loss: bool) -> None:
        self._model = model
        self.arguments = arguments
        self._returns_loss = returns_loss
        self._codec = StructureCodec()
        self._flows: dict[tuple[frozenset[str], frozenset[str], bool], DataFlow] = {}
        self._read: frozenset[str] = frozenset()
        self._trainable = {name: p.numel() for name, p in model.named_parameters() if p.requires_grad}
        self._around_blocks = _find_modules_around_blocks(model, "")

    def _record(self, opened: frozenset[str], *, training: bool = True) -> DataFlow:
        if (key := (opened, self._read, training)) not in self._flows:
            self._flows[key] = record_data_flow(
                self._model,
                self.arguments,
                opened,
                self._codec,
                training=training,
                returns_loss=self._returns_loss,
                read=self._read,
            )
        return self._flows[key]

    # -- choosing boundaries -------------------------------------------------------------------------------------------

    def find_split_points(
        self, stages: int, *, scale: float = 1.0, micro_batches: int = 1, allows_ties: bool = True, refines: bool = True
    ) -> list[str]:
        """Return the modules at which stages should begin to minimize the slowest stage's estimated time.

        ``scale``: how many times larger a micro-batch is than the traced one. ``allows_ties``: stages may share
        trainable parameters. ``refines``: blocks may be opened for the sake of balance.
        """
        opened = self._open_enough(stages, allows_ties=allows_ties, refines=refines)

        def balance(flow: DataFlow) -> tuple[float, list[int]]:
            """Return the slowest stage's cost, and the first part of every stage."""
            owned = self._count_owned_parameters(flow)
            costs = self._estimate_costs(flow, owned, scale, micro_batches)
            forbidden = self._find_forbidden_starts(flow, allows_ties=allows_ties)
            if _count_max_stages(owned, forbidden) < stages:
                return math.inf, []
            starts = balance_stages(costs, owned, stages, forbidden, [count > 0 for count in owned])
            return max(sum(costs[lo:hi]) for lo, hi in itertools.pairwise([*starts, len(costs)])), starts

        flow = self._record(opened)
        slowest, starts = balance(flow)
        neighbors = {flow.parts[at].module for start in starts[1:] for at in (start - 1, start)}
        blocks = {name for name in neighbors if _is_container(self._model.get_submodule(name))}
        if refines and blocks:
            finer = self._record(opened | blocks)
            finer_slowest, finer_starts = balance(finer)
            if finer_slowest * _MIN_REFINEMENT_GAIN < slowest and finer.value_reads == flow.value_reads:
                flow, starts = finer, finer_starts
        return [flow.parts[start].module for start in starts[1:]]

    def _open_enough(self, stages: int, *, allows_ties: bool, refines: bool) -> frozenset[str]:
        """Return the modules to open so that ``stages`` stages are possible; raise `BadInput` if none suffice."""
        opened, self._read = self._around_blocks, frozenset()
        while True:
            flow = self._record(opened)
            forbidden = self._find_forbidden_starts(flow, allows_ties=allows_ties)
            most = _count_max_stages(self._count_owned_parameters(flow), forbidden)
            heavy_flops = sum(part.flops for part in flow.parts) / (2 * stages)
            more: set[str] = set()
            for part in flow.parts:
                module = self._model.get_submodule(part.module)
                if refines and part.flops > heavy_flops:
                    more |= _find_modules_around_blocks(module, part.module)
                if most < stages and _is_container(module):
                    more.add(part.module)
            if most < stages and more <= opened and flow.list_read_modules() - self._read:
                self._read |= flow.list_read_modules()
                continue
            if more <= opened or (most >= stages and self._record(opened | more).value_reads > flow.value_reads):
                break
            opened |= more
        self._check_parts(flow)
        if most < stages:
            reasons = dict.fromkeys(reason for reason in forbidden.values() if reason)
            raise BadInput(
                f"{type(self._model).__name__} cannot be split into {stages} stages: at most {most} would have "
                f"trainable parameters of their own{''.join(f'; {reason}' for reason in list(reasons)[:3])}. "
                + (f"Use {most} stages or fewer. " if most > 1 else "")
                + _ALTERNATIVES
            )
        return opened

    def _check_parts(self, flow: DataFlow) -> None:
        if not flow.parts:
            advice = getattr(self._model, "split_advice", _ALTERNATIVES)
            raise BadInput(f"{type(self._model).__name__} cannot be split: its forward calls no module. {advice}")

    def _find_forbidden_starts(self, flow: DataFlow, *, allows_ties: bool) -> dict[int, str]:
        """Return the parts with which no stage can begin, each with a reason if the user needs one."""
        forbidden = {at: "" for at, part in enumerate(flow.parts) if flow.find_start(part.module) != at}
        for name in () if allows_ties else self._trainable:
            users = flow.users.get(name) or {0}
            reason = f"several modules use {name}, and stages that update after every micro-batch cannot share it"
            forbidden |= dict.fromkeys(range(min(users) + 1, max(users) + 1), reason)
        return forbidden | flow.blocked

    def _count_owned_parameters(self, flow: DataFlow) -> list[int]:
        """Return the trainable elements that each part updates; a tied parameter belongs to its last user."""
        owned = [0] * len(flow.parts)
        for name, numel in self._trainable.items():
            if name in flow.users and owned:
                owned[max(flow.users[name])] += numel
        return owned

    def _estimate_costs(self, flow: DataFlow, owned: Sequence[int], scale: float, micro_batches: int) -> list[float]:
        """Estimate each part's time for a micro-batch in FLOPs: forward, backward, and its share of the update."""
        weights = [0] * len(flow.parts)
        trained = [0] * len(flow.parts)
        for name, p in self._model.named_parameters():
            for at in flow.dense_users.get(name, ()):
                weights[at] += p.numel()
                trained[at] += p.numel() * p.requires_grad
        # Backward repeats a forward's work once for the inputs, and once for the weights that are not frozen.
        return [
            scale * part.flops * (2 + trained[at] / max(weights[at], 1))
            + FLOPS_PER_ELEMENT * (_ACCUMULATION_PASSES * trained[at] + _UPDATE_PASSES * owned[at] / micro_batches)
            for at, part in enumerate(flow.parts)
        ]

    # -- the layout for given boundaries -------------------------------------------------------------------------------

    def build_layout(self, names: Sequence[str], *, allows_ties: bool = True) -> ReplayLayout:
        """Return the layout of stages that begin at the modules ``names``; raise `BadInput` if they cannot."""
        known = dict(self._model.named_modules())
        for name in names:
            if name not in known:
                raise UnknownName("module to split before", name, [name for name in known if name])
        opened = self._around_blocks | {prefix for name in names for prefix in get_path_prefixes(name)[:-1]}
        self._read = frozenset()
        self._read = frozenset(name for name in names if self._record(opened).find_start(name) is None)
        if names and (flow := self._record(opened)).find_start(names[0]) == 0:  # the first stage calls no module
            self._read |= flow.list_read_modules()
        flows = {training: self._record(opened, training=training) for training in (True, False)}
        starts = {mode: self._find_starts(flow, names, allows_ties=allows_ties) for mode, flow in flows.items()}
        modules: dict[str, int] = {}
        users: dict[str, frozenset[int]] = {}
        dense_users: dict[str, frozenset[int]] = {}
        for mode, flow in flows.items():
            stage_of = [bisect.bisect_right(starts[mode], at) - 1 for at in range(len(flow.parts))]
            for part, stage in zip(flow.parts, stage_of, strict=True):
                modules.setdefault(part.module, stage)
            for merged, by_part in ((users, flow.users), (dense_users, flow.dense_users)):
                for name, parts in by_part.items():
                    merged[name] = merged.get(name, frozenset()) | {stage_of[at] for at in parts}
        sent = {
            mode: [frozenset(v.key for v in flow.values if v.first < start <= v.last) for start in starts[mode][1:]]
            for mode, flow in flows.items()
        }
        first_modules = tuple(flows[True].parts[start].module for start in starts[True])
        return ReplayLayout(
            first_modules, modules, sent, users, dense_users, self._returns_loss, self._codec, self._read
        )

    def _find_starts(self, flow: DataFlow, names: Sequence[str], *, allows_ties: bool) -> list[int]:
        """Return the first part of every stage; raise `BadInput` if one cannot begin a stage."""
        self._check_parts(flow)
        forbidden = self._find_forbidden_starts(flow, allows_ties=allows_ties)
        starts = [0]
        for name in names:
            readers = (at for key, parts in flow.users.items() if key.startswith(f"{name}.") for at in parts)
            if (start := flow.find_start(name)) is None:  # another module may use its tensors
                start = min(readers, default=None)
            if start is None or start in forbidden:
                reason = "the forward does not call it" if start is None else forbidden[start]
                allowed = [part.module for at, part in enumerate(flow.parts) if at and at not in forbidden]
                raise BadInput(
                    f"{type(self._model).__name__} cannot be split before {name}: {reason}. "
                    + (f"A stage can begin at {_abbreviate(allowed)}." if allowed else _ALTERNATIVES)
                )
            check_split_order(names, name, start, starts[-1])
            starts.append(start)
        return starts


def _count_max_stages(owned: Sequence[int], forbidden: Collection[int]) -> int:
    """Return the most stages that each own some of the parts' trainable elements."""
    bounds = [*(at for at in range(len(owned)) if at not in forbidden), len(owned)]
    return sum(any(owned[lo:hi]) for lo, hi in itertools.pairwise(bounds))


def _find_modules_around_blocks(module: nn.Module, path: str) -> frozenset[str]:
    """Return the paths of the outermost lists in ``module``, and of the modules that contain them."""
    if isinstance(module, _LISTS):
        return frozenset({path})
    prefix = f"{path}." if path else ""
    inner = [_find_modules_around_blocks(child, prefix + name) for name, child in module.named_children()]
    is_container = any(inner) and not hasattr(module, "parametrizations")
    return frozenset({path}).union(*inner) if is_container else frozenset()


def _is_container(module: nn.Module) -> bool:
    """Return whether a module calls other modules; layers may hold some and only read their weights."""
    is_layer = isinstance(module, Operator | nn.MultiheadAttention) or hasattr(module, "parametrizations")
    return not is_layer and next(module.children(), None) is not None


def _abbreviate(names: Collection[str], limit: int = 8) -> str:
    return ", ".join(list(names)[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")
