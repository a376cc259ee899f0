"""The partition that ``tensor=one_weird_trick`` selects; see the package docstring."""

from __future__ import annotations

import copy
import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import nn

from manyhands._internal.registry import Reference
from manyhands.communication.autograd_collectives import part_lengths
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, Problem
from manyhands.interfaces import Setting
from manyhands.literature.one_weird_trick.network import SplitNetwork, split_network
from manyhands.literature.one_weird_trick.replica import SplitNetworkReplica
from manyhands.parallelism.common.single_rank import LoneRank
from manyhands.parallelism.cut import Cut, Division, Held, Workload, of_whole_tensors
from manyhands.parallelism.data_parallel import Undivided
from manyhands.parallelism.tensor.dry_run import Rehearsed, rehearse_scheme


@dataclass(frozen=True)
class OneWeirdTrick(Undivided):
    """Convolutions divided by images and dense layers by neurons, on the same workers: those of the data axis.

    - ``scheme``: the passes in which images go through the dense layers, a, b or c
    - ``updates``: when dense layers are updated, once a step (``step``) or after every pass (``each``)
    - ``dense``: the module with which the dense layers begin; by default they are the Linear layers at the end of an
      `nn.Sequential` with only functions of single elements between them
    """

    needs_the_loop: ClassVar[str] = Cut.needs_the_loop
    scheme: str = "a"
    updates: str = "step"
    dense: str = ""

    axis: ClassVar[str] = "data"
    paper: ClassVar[Reference] = Reference(
        "A. Krizhevsky",
        "One weird trick for parallelizing convolutional neural networks",
        2014,
        "arXiv:1404.5997",
        survey="V-D",
    )

    def __str__(self) -> str:
        return f"tensor={self.asked.tensor}"

    @property
    def divides(self) -> bool:
        """Whether there are several workers."""
        return self.asked.mesh["data"] > 1

    @property
    def in_step(self) -> bool:
        return not self.divides

    def rows(self, batch: int) -> int:
        """Return the whole ``batch``, because all images pass through every worker's dense layers."""
        return batch

    def problems(self, setting: Setting) -> list[Problem]:
        return [*super().problems(setting), *self._conflicts(setting)]

    def _conflicts(self, setting: Setting) -> Iterator[Problem]:
        options = self.asked
        mesh = options.mesh
        if any(mesh[axis] > 1 for axis in mesh if axis != "data"):
            yield Problem(
                f"{self} on {mesh}",
                "the workers that share the batch also share the dense layers.",
                f"Use a mesh with a data axis only, e.g. mesh=data={mesh.size} (--mesh data={mesh.size}).",
            )
        if options.shard:
            yield Problem(
                f"shard={options.shard} with {self}",
                "both divide tensors along the data axis.",
                "Use only one of them; shard=1 works with tensor=one_weird_trick.",
            )
        if not options.strategy.averages_gradients:
            yield Problem(
                f"{self} with {options.strategy}",
                "all workers pass through the dense layers together in every step, and average all other gradients.",
                "Use strategy=synchronous.",
            )
        if options.micro_batches not in (None, 1):
            yield Problem(
                f"{self} with micro_batches={options.micro_batches}",
                "a worker's share passes through the convolutions at once, and the scheme sets the passes of the "
                "dense layers.",
                "Leave micro_batches out, or use scheme=b or c for smaller passes.",
            )
        if not setting.elementwise and mesh["data"] > 1:
            yield of_whole_tensors(str(self))
        if setting.clip and self.updates == "each":
            yield Problem(
                f"{self} with clip",
                "the norm of all gradients is known after the last pass, but the dense layers are updated before it.",
                "Leave clip out, or use updates=step.",
            )

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        if workload.loss is None:
            raise BadInput(
                f"{self} with loss=None: the outputs go to the task's loss. Give the loss to the task and let the "
                "model return outputs."
            )
        if self.divides:
            partition = self.rehearse(model, workload.sample[0])
            notes.append(f"cut among {self.asked.mesh['data']} workers: {partition}")
        return {}

    def rehearse(self, model: nn.Module, inputs: object) -> Rehearsed:
        """Try the partition on ``inputs`` without changing ``model``, and return it. Raises `BadInput` if it fails."""
        size = self.asked.mesh["data"]
        text = str(self.asked.tensor)
        return rehearse_scheme(model, self._split, size, inputs, text=text, alike=False)

    def _split(self, model: nn.Module, group: Communicator) -> SplitNetwork:
        return split_network(model, group, self.scheme, self.updates, self.dense)

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> Division:
        if not self.divides:
            return super().divide(model, workload, comm)
        network = self._split(model, comm.over(frozenset({"data"})))
        return Division(functools.partial(SplitNetworkReplica, network=network, blocks=network.blocks), network.blocks)

    def stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        """Return the whole network, on which the memory prediction is based."""
        return [model]

    def outline(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[Held]:
        """Yield each rank's outline; traffic comes from a formula, since a dry run has only one worker's images."""
        if not self.divides:
            yield from super().outline(model, workload, ranks)
            return
        mesh = self.asked.mesh
        images = min(len(workload.train), workload.batch_size)
        counts = part_lengths(images, mesh.size)
        for rank in ranks:
            part = copy.deepcopy(model)
            network = self._split(part, LoneRank.on(mesh, rank))
            division = Division(SplitNetworkReplica, network.blocks)
            yield Held(rank, part, division, network.sent_B(counts, rank))
