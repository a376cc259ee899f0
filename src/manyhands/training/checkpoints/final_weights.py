"""Hand the final weights of a run to its launcher through files, which the launcher maps instead of reading them."""

import contextlib
import logging
import tempfile
import uuid
from collections.abc import Mapping
from pathlib import Path

import torch
from torch import Tensor, UntypedStorage, nn

from manyhands._internal.host import system
from manyhands.parallel.interfaces import load_state
from manyhands.tasks.models.deferred.tensor import replace_contents
from manyhands.tasks.models.weights import list_stored_tensors
from manyhands.training.checkpoints.parts import PartWriter
from manyhands.training.checkpoints.tensor_file import write_with_holes
from manyhands.training.checkpoints.whole_model import copy_local_ema_state
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.results import WeightFiles
from manyhands.training.run import RunState

log = logging.getLogger(__name__)


def write_final_weights(run: RunState) -> WeightFiles | None:
    """Write the model and its average to temporary files, each rank its parts; None if there is no room. Collective.

    They lie among the checkpoints if possible, since the system's temporary folder may be memory.
    """
    assert run.setup.stored_names is not None
    comm, names, out = run.comm, run.setup.stored_names, run.options.out
    states = [run.setup.model.state_dict(), copy_local_ema_state(run, run.replica.buffers)]
    for folder in [*([] if out is None else [Path(out) / "checkpoints"]), Path(tempfile.gettempdir())]:
        parts, files = PartWriter(comm), None
        wholes = [parts.add_state_dict(state, run.replica.blocks, names) for state in states if state is not None]
        if comm.rank == 0:
            # The next checkpoint removes a leftover with such a name.
            contents = {
                folder.absolute() / f".writing-weights-{uuid.uuid4().hex}": {k: whole[k] for k in names.values()}
                for whole in wholes
                if whole is not None
            }
            try:
                write_with_holes(contents, parts.fill)
                files = WeightFiles(paths=list(map(str, contents)), stored_names=names)
            except OSError as e:
                log.warning("the final weights cannot be written to %s: %s", folder, e.strerror or e)
                _remove(list(contents))
        parts.finish()
        if (files := broadcast_value(comm, files)) is not None:
            return files  # type: ignore[no-any-return]
    return None


def map_final_weights(files: WeightFiles, model: nn.Module) -> tuple[dict[str, Tensor], dict[str, Tensor] | None]:
    """Map the files into the parameters of ``model`` and remove them; return the ``state_dict`` and the averaged one.

    Pages are read when they are used. If the system has no memory to promise for changes to them, changes go to the
    removed file instead, and the model then shares its parameters with the ``state_dict``.
    """
    paths = [Path(path) for path in files.paths]
    try:
        try:
            own, state, *averaged = [_map_file(path, files.stored_names, shared=False) for path in (paths[0], *paths)]
        except RuntimeError:
            own = {}
        if not own:
            own, state, *averaged = [_map_file(path, files.stored_names, shared=True) for path in (paths[0], *paths)]
    finally:
        _remove(paths)
    assign_state(model, own)
    return state, next(iter(averaged), None)


def assign_state(model: nn.Module, state: Mapping[str, Tensor]) -> None:
    """Load ``state`` into ``model``, whose parameters take over the memory of their values."""
    parameters = dict(model.named_parameters(remove_duplicate=False))
    for name, parameter in parameters.items():
        replace_contents(parameter, state[name])
    load_state(model, {**state, **parameters})  # copying a tensor to itself touches nothing


def _map_file(path: Path, stored_names: Mapping[str, str], *, shared: bool) -> dict[str, Tensor]:
    storage = UntypedStorage.from_file(str(path), shared, path.stat().st_size)
    if system.IS_WINDOWS and not shared:  # it removes no mapped file, and charges as much for the mapping as for a copy
        storage = storage.clone()  # type: ignore[no-untyped-call]
    tensors = {
        # A slice is a storage of its own to those who look for shared memory, such as `save_pretrained`.
        key: torch.empty(0, dtype=x.dtype).set_(storage[x.offset_B : x.offset_B + x.size_B]).view(x.shape)
        for key, x in list_stored_tensors([path]).items()
    }
    return {name: tensors[stored] for name, stored in stored_names.items()}


def _remove(paths: list[Path]) -> None:
    for path in paths:
        with contextlib.suppress(OSError):  # Windows cannot remove a mapped file
            path.unlink()
