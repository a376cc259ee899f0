"""The engine of `mh.accelerate` on a GPU, under `mh.train`: forward, loss and backward are replayed as CUDA graphs."""

from typing import Any, ClassVar

from torch import nn

from manyhands._internal.graph_switch import turn_graphs_on
from manyhands.engine.engine import Engine, Program
from manyhands.engine.native import open_cleanup, start_follower
from manyhands.engine.tape.follow import support


class GraphEngine(Engine):
    """Replays the recorded step of any model as CUDA graphs; for models whose kernels are quicker than Python."""

    name: ClassVar[str] = "graph"

    def find_obstacle(self, model: nn.Module, loss: Any, inputs: Any = None) -> str:
        """Return why no step can be recorded, or an empty string. Torch computes the steps that no graph can hold."""
        return support.find_obstacle()

    def start(self, model: nn.Module, loss: Any) -> Program:
        """Return the program for ``model``. `stop_native_engine` frees its graphs."""
        cleanup = open_cleanup(model)
        cleanup.enter_context(turn_graphs_on())
        return Program(model, follower=start_follower(model, self.name, cleanup))
