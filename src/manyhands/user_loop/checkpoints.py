"""Saves and loads the state of an own loop, in the files of a run's checkpoints.

``model.safetensors`` has the model's own names; with several models they begin with ``0.``, ``1.`` … The state is that
of a run (`training.checkpoints.collected`) for the first optimizer, and has what else the loop needs under ``loop``.

On as many workers under the same strategy, training continues bit for bit. Otherwise parameters, optimizers, schedulers
and the loaders' places are kept, and each worker's own state starts anew.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Sized
from pathlib import Path
from typing import Any

from torch import nn

from manyhands._internal.torch_compat import mark_stepped
from manyhands.data.loaders import random_state
from manyhands.errors import BadInput
from manyhands.training.checkpoints import checkpoint, migrations, run_state
from manyhands.training.checkpoints.compatibility import check_same_model, optimizer_name
from manyhands.training.json_collectives import first_decides
from manyhands.user_loop.coordination.collective_check import Event
from manyhands.user_loop.coordination.coordinator import Coordinator


def save(
    coordinator: Coordinator,
    others: Sequence[Any],
    folder: Path,
    values: Mapping[str, Any],
    device: str,
    keep: int | None,
    *,
    resumed: bool,
) -> Path:
    """Write a checkpoint into ``folder``; ``others`` are schedulers and the like. Collective."""
    comm, learners = coordinator.comm, coordinator.learners
    _check_prepared(coordinator, "save")
    coordinator.meet(Event.SAVE)
    coordinator.end_open_steps()
    coordinator.agree_now()
    coordinator.use_own_parameters()
    states = []
    for learner in learners:
        learner.end_passes()
        groups = [run_state.hyperparameters(group) for group in learner.optimizer.param_groups]
        shared = {"kind": optimizer_name(learner.optimizer), "options": groups, "steps": learner.steps}
        states.append(
            run_state.collect(learner.worker, learner.strategy, comm, None, device=device, since=[0, 0], shared=shared)
        )
        if comm.rank == 0 and "initial_lr" in groups[0] and not any(hasattr(other, "optimizer") for other in others):
            coordinator.warn_once("scheduler", "the scheduler is not saved, because worker.prepare() has not got it")
    coordinator.agree_now()
    model = _all_models(coordinator).state_dict()

    def write() -> str:
        if not resumed:
            _check_no_later_step(folder, learners[0].steps)
        loop = {
            "optimizers": states[1:],
            "loaders": [passes.state_dict() for passes in coordinator.loaders],
            "others": [other.state_dict() for other in others],
            "values": dict(values),
            "draws_alike": coordinator.random.are_alike,
        }
        whole = {**(states[0] or {}), "loop": loop}
        return str(checkpoint.save(folder / "checkpoints", learners[0].steps, model=model, state=whole, keep=keep))

    return Path(first_decides(comm, write))


def _check_no_later_step(folder: Path, step: int) -> None:
    """Refuse a folder in which `load` would prefer another run's checkpoint to that of ``step``."""
    newest = max(folder.glob("checkpoints/step-*[0-9]"), default=None)
    if newest is not None and newest > checkpoint.path_of(folder / "checkpoints", step):
        raise BadInput(
            f"worker.save() at step {step}, but {folder} holds a longer run ({newest.name}). Continue that with "
            "worker.load(), remove it, or choose another folder."
        )


def load(
    coordinator: Coordinator, others: Sequence[Any], folder: Path, device: str, *, missing_ok: bool
) -> dict[str, Any]:
    """Continue from the newest good checkpoint in ``folder``; return the values that were saved with it. Collective."""
    comm, learners = coordinator.comm, coordinator.learners
    _check_prepared(coordinator, "load")
    coordinator.meet(Event.LOAD)
    loaded = _read(coordinator, folder, missing_ok=missing_ok)
    if loaded is None:
        return {}
    migrations.check_format(loaded.state.get("format", 1), loaded.path)
    model, loop = _all_models(coordinator), loaded.state.get("loop")
    check_same_model(model.state_dict(), loaded.model, source=loaded.path)
    if loop is None:
        raise BadInput(
            f"The checkpoint {loaded.path} was written by mh.train, whose place in the data this loop cannot use. "
            f"Load its weights with safetensors.torch.load_model(model, '{loaded.path / checkpoint.MODEL}')."
        )
    states = [loaded.state, *loop["optimizers"]]
    saved = _contents([s["kind"] for s in states], [s["options"] for s in states], loop["loaders"], loop["others"])
    optimizers = [learner.optimizer for learner in learners]
    now = _contents(map(optimizer_name, optimizers), [o.param_groups for o in optimizers], coordinator.loaders, others)
    if saved != now:
        raise BadInput(
            f"The checkpoint {loaded.path} has {saved}, but this script has prepared {now}. Prepare the same in "
            "the same order before worker.load()."
        )
    coordinator.end_open_steps()
    coordinator.agree_now()
    coordinator.use_own_parameters()
    model.load_state_dict(loaded.model)
    comm.barrier()
    # On other workers than before, worker 0 continues with its random numbers, from which later epochs are shuffled.
    random_state.restore(loaded.state["ranks"][0]["generators"], device, own_process=True)
    are_alike = loop.get("draws_alike", False)
    coordinator.random.adopt(are_alike=are_alike)
    if not are_alike:
        coordinator.random.separate(loaded.step)
    for learner, own in zip(learners, states, strict=True):
        if comm.rank == 0 and own["workers"] == comm.size and not migrations.is_same_strategy(own, learner.strategy):
            coordinator.warn_once(
                "strategy",
                f"the checkpoint was written with strategy={migrations.stored_strategies(own)[-1]}, and the script "
                f"continues with {learner.strategy}. Pass the former to mh.join() to continue exactly",
            )
        learner.worker.rebase()
        run_state.restore(own, learner.worker, learner.strategy, comm, None, device=device)
        run_state.put_hyperparameters(learner.optimizer, own["options"])
        learner.steps = own["steps"]
        mark_stepped(learner.optimizer)  # its scheduler may be the next to step
    for holder, own in zip([*coordinator.loaders, *others], [*loop["loaders"], *loop["others"]], strict=True):
        holder.load_state_dict(_with_types_of(holder.state_dict(), own))
    comm.step = loaded.step
    coordinator.random.adopt(are_alike=are_alike)
    coordinator.agree_now()
    return dict(loop["values"])


def _read(coordinator: Coordinator, folder: Path, *, missing_ok: bool) -> checkpoint.Checkpoint | None:
    """The checkpoint that worker 0 chooses; ``folder`` may also be one checkpoint."""
    loaded: checkpoint.Checkpoint | None = None

    def choose() -> list[str] | None:
        nonlocal loaded
        if (folder / checkpoint.MANIFEST).exists():
            loaded = checkpoint.load(folder.resolve())
        elif any(folder.glob("checkpoints/step-*")):
            loaded = checkpoint.load_newest(folder / "checkpoints")
        elif missing_ok:
            return None
        else:
            raise BadInput(
                f"There is no checkpoint in {folder}. Name a folder that worker.save() has written, or say "
                "missing_ok=True to start anew if there is none."
            )
        return [str(loaded.path), checkpoint.manifest_sum(loaded.path)]

    chosen = first_decides(coordinator.comm, choose)
    return loaded or (chosen and checkpoint.load_same(Path(chosen[0]), chosen[1]))


def _all_models(coordinator: Coordinator) -> nn.Module:
    return coordinator.models[0] if len(coordinator.models) == 1 else nn.ModuleList(coordinator.models)


def _contents(kinds: Iterable[str], groups: Sequence[Sized], loaders: Sized, others: Sized) -> str:
    optimizers = [f"{kind} (parameter groups: {len(of)})" for kind, of in zip(kinds, groups, strict=True)]
    return f"{', '.join(optimizers)}, loaders: {len(loaders)}, schedulers and other objects: {len(others)}"


def _with_types_of(current: Any, saved: Any) -> Any:
    """``saved``, with a `Counter` wherever ``current`` has one: `MultiStepLR` needs it, and files hold plain dicts."""
    if isinstance(current, Counter):
        return Counter(saved)
    if isinstance(current, Mapping) and isinstance(saved, Mapping):
        return {key: _with_types_of(current.get(key), value) for key, value in saved.items()}
    if isinstance(current, list) and isinstance(saved, list) and len(current) == len(saved):
        return list(map(_with_types_of, current, saved))
    return saved


def _check_prepared(coordinator: Coordinator, verb: str) -> None:
    if not coordinator.learners:
        raise BadInput(f"worker.{verb}() before worker.prepare(): prepare the model and its optimizer first.")
