"""Splits a model into convolutions, which are replicated, and dense layers, whose neurons are sharded."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.autograd_collectives import (
    compute_shard_lengths,
    gather_parts,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.engine.operators.common.class_swap import has_torch_class
from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, ReplayContext, build_replay_stages
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayPlanner
from manyhands.parallel.partitions.pipeline.splitting.sequential import has_plain_stages, split_into_stages
from manyhands.parallel.partitions.tensor.modules import PartitionedModules, find_tied_names
from manyhands.parallel.partitions.tensor.sequence import flatten_sequential, is_elementwise
from manyhands.research.literature.one_weird_trick.passes import RowExchange, dense_traffic_B

SCHEMES = ("a", "b", "c")
UPDATE_MODES = ("step", "each")

#: The axis of the mesh along which the dense layers are sharded, which also splits the images.
AXIS = "data"

_OPTION_TEXT = "tensor=one_weird_trick"


@dataclass
class SplitNetwork(PartitionedModules):
    """A model divided into convolutions and dense layers, with this rank's neurons of the latter."""

    convolutions: nn.Module = field(default_factory=nn.Identity)  # everything before the first dense layer
    dense: nn.Module = field(default_factory=nn.Identity)  # the rest
    widths: tuple[int, ...] = ()  # number of features, and of each dense layer's neurons on all ranks
    rows: RowExchange | None = None
    scheme: str = "a"
    updates: str = "step"

    def sent_B(self, counts: Sequence[int], rank: int) -> int:
        """Return the bytes a rank sends per step for the dense layers, in full precision, given all image counts."""
        itemsize = next(self.dense.parameters()).element_size()
        return sum(dense_traffic_B(self.scheme, counts, self.widths, rank, itemsize=itemsize))


def split_network(
    model: nn.Module,
    group: Communicator,
    scheme: str = "a",
    updates: str = "step",
    dense: str = "",
    *,
    inputs: Any = None,
) -> SplitNetwork:
    """Reduce the dense layers of ``model`` in place to this rank's neurons; for the options see `cut.OneWeirdTrick`.

    A model with a forward of its own needs sample ``inputs``.
    """
    for what, value, choices in (("scheme", scheme, SCHEMES), ("updates", updates, UPDATE_MODES)):
        if value not in choices:
            raise UnknownName(f"{what} of one_weird_trick", value, choices)
    if updates == "each" and scheme == "a":
        raise BadInput(f"{_OPTION_TEXT}(scheme=a, updates=each): scheme a has only one pass. Use scheme=b or c.")
    layers = find_dense_layers(model, dense, group.size)
    modules = _find_dense_modules(model, dense)
    build_halves = plan_halves(model, modules[modules.index(layers[0]) : modules.index(layers[-1]) + 1], inputs)
    if not any(p.requires_grad for p in build_halves()[0].parameters()):
        raise BadInput(
            f"{_OPTION_TEXT}: nothing before {layers[0][0]} is trained, so there is no gradient to average. If all "
            "layers are dense, use the mesh's tensor axis instead, e.g. --mesh tensor=2."
        )
    if group.size == 1:
        return SplitNetwork()
    rows = RowExchange(group)
    result = SplitNetwork(
        widths=(layers[0][1].in_features, *(layer.out_features for _, layer in layers)),
        rows=rows,
        scheme=scheme,
        updates=updates,
    )
    previous_lengths: list[int] | None = None
    for path, linear in layers:
        whole = linear.out_features
        _add_input_gather(linear, rows, previous_lengths)
        previous_lengths = compute_shard_lengths(whole, group.size)
        result.blocks |= {f"{path}.{name}": block for name, block in _shard_neurons_(linear, group).items()}
        result.done[path] = f"neurons {whole} → {linear.out_features}"
    layers[-1][1].register_forward_hook(lambda _, __, y: rows.return_rows(y, previous_lengths))  # type: ignore[arg-type]
    result.convolutions, result.dense = build_halves()
    if updates == "each":
        result.done[layers[0][0]] += ", updated after each pass, unlike on one worker"
    return result


def find_dense_layers(model: nn.Module, dense: str, size: int) -> list[tuple[str, nn.Linear]]:
    """Return the dense layers to shard, with their paths, in the order of the forward pass; may raise `BadInput`."""
    chain = _find_dense_modules(model, dense)
    linear = [k for k, (_, module) in enumerate(chain) if has_torch_class(module, nn.Linear)]
    if not linear:
        raise BadInput(f"{_OPTION_TEXT}: there is no Linear layer {f'from {dense} on' if dense else 'in the model'}.")
    start = linear[-1]
    while start > 0 and (type(chain[start - 1][1]) is nn.Linear or is_elementwise(chain[start - 1][1])):
        start -= 1
    if dense and start > linear[0]:
        path, module = chain[start - 1]
        raise BadInput(
            f"{_OPTION_TEXT}: {path} is a {type(module).__name__}, but each worker has only some neurons, so only "
            "elementwise functions work between dense layers. Name a later module as dense=."
        )
    layers = [(path, module) for path, module in chain[start:] if isinstance(module, nn.Linear)]
    tied = {name.rpartition(".")[0] for name in find_tied_names(model)}
    for path, layer in layers:
        if layer.out_features < size or path in tied:
            reason = "shares a parameter with another" if path in tied else f"has {layer.out_features} neurons"
            raise BadInput(
                f"{_OPTION_TEXT}: {path} {reason}, and each of {size} workers needs neurons of its own. Use fewer "
                "workers, or name a later module as dense=."
            )
    return layers


def _find_dense_modules(model: nn.Module, dense: str) -> list[tuple[str, nn.Module]]:
    """Return the (path, module) pairs to search for dense layers: in an `nn.Sequential`, all from the named module on;
    in any other model, those inside the named module.
    """
    if type(model) is nn.Sequential:
        chain = flatten_sequential(model, "one_weird_trick")
        starts = [k for k, (path, _) in enumerate(chain) if not dense or f"{path}.".startswith(f"{dense}.")]
        if not starts:
            raise UnknownName("module for dense=", dense, [path for path, _ in chain])
        return chain[starts[0] :]
    if not dense:
        raise BadInput(
            f"{_OPTION_TEXT}: {type(model).__name__} is not an nn.Sequential that ends with the dense layers. Name the "
            "nn.Sequential that holds them, e.g. one_weird_trick(dense=classifier)."
        )
    modules = dict(model.named_modules())
    if dense not in modules:
        raise UnknownName("module for dense=", dense, [path for path in modules if path])
    named = modules[dense]
    if has_torch_class(named, nn.Linear):
        return [(dense, named)]
    return [(f"{dense}.{path}", module) for path, module in flatten_sequential(named, "one_weird_trick")]


def _shard_neurons_(linear: nn.Linear, group: Communicator) -> Mapping[str, Block]:
    """Reduce the layer in place to this rank's neurons."""
    lo, hi = split_evenly(linear.out_features, group.size)[group.rank]
    blocks = {}
    for name, tensor in list(linear.named_parameters(recurse=False)):
        blocks[name] = dataclasses.replace(Block.from_ranges(tensor, 0, [(lo, hi)]), axis=AXIS)
        shard = nn.Parameter(blocks[name].take(tensor.detach()), requires_grad=tensor.requires_grad)
        linear.register_parameter(name, shard)
    linear.out_features = hi - lo
    return blocks


def _add_input_gather(linear: nn.Linear, rows: RowExchange, lengths: Sequence[int] | None) -> None:
    """Add a pre-hook that gathers a dense layer's inputs: all ranks' samples, or all the previous layer's neurons.

    ``lengths`` are the ranks' numbers of neurons in the previous layer; None for the first dense layer.
    """
    if lengths is None:
        linear.register_forward_pre_hook(lambda _, x: (rows.gather_rows(x[0]),))
    else:
        linear.register_forward_pre_hook(lambda _, x: (gather_parts(x[0], rows.group, -1, lengths),))


# -- halves ------------------------------------------------------------------------------------------------------------
# Divides a model into what comes before its first dense layer and the rest, as two modules.
#
# The second half is called with other rows than the first has returned, so nothing else may pass between them.


def plan_halves(
    model: nn.Module, dense: Sequence[tuple[str, nn.Module]], inputs: Any
) -> Callable[[], Sequence[nn.Module]]:
    """Return a function that builds the halves, also after the dense layers have been sharded.

    ``dense``: paths and modules from the first dense layer to the last.
    """
    paths, modules = zip(*dense, strict=True)
    if has_plain_stages(model, paths[:1]):
        return lambda: split_into_stages(model, paths[:1]).stages
    inputs = tree_map_only(Tensor, lambda x: torch.cat((x[:1], x[:1])), inputs)  # the fewest that BatchNorm accepts
    layout = ReplayPlanner(model, (inputs,), returns_loss=False).build_layout(paths[:1], allows_ties=False)
    if any(len(sent) > 1 for (sent,) in layout.sent.values()):
        raise BadInput(
            f"tensor=one_weird_trick: {type(model).__name__} uses a tensor from before {paths[0]} after it, but only "
            "the inputs of that layer are exchanged. Name a later module as dense=."
        )

    def build() -> Sequence[nn.Module]:
        first, second = build_replay_stages(model, layout).stages
        features = _Features(first)
        return features, _DenseLayers(second, features, nn.Sequential(*modules))

    return build


class _Features(nn.Module):
    """Runs the model's forward up to the first dense layer, and returns that layer's inputs."""

    def __init__(self, stage: nn.Module) -> None:
        super().__init__()
        self.stage = stage
        self.context = ReplayContext(())

    def forward(self, inputs: Any) -> Tensor:
        self.context, (features,) = cast(Handover, self.stage(inputs))
        return features


class _DenseLayers(nn.Module):
    """Runs the rest of the forward that `_Features` has begun."""

    def __init__(self, stage: nn.Module, features: _Features, layers: nn.Module) -> None:
        super().__init__()
        self.stage = stage
        self._get_context: Callable[[], ReplayContext] = lambda: features.context
        self._run_layers = layers.forward

    def forward(self, features: Tensor) -> Any:
        if not len(features):  # this worker may have begun no forward, and only computes for the others
            return self._run_layers(features)
        return self.stage(Handover(self._get_context(), (features,)))
