"""Save and load the state of a user's loop, in the same files as the checkpoints of `mh.train`.

``model.safetensors`` has the model's own names; with several models they begin with ``0.``, ``1.`` … The state is a
`UserLoopState`. Of a checkpoint of `mh.train`, only the weights are loaded.

On as many workers under the same strategy, training continues bit for bit. Otherwise parameters, optimizers, schedulers
and the loaders' positions are kept, and each worker's local state is reset.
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
from manyhands.training.checkpoints.compatibility import check_same_model, format_optimizer_name
from manyhands.training.checkpoints.schema import (
    OptimizerEntries,
    UserLoopEntries,
    UserLoopState,
    UserOptimizerState,
    is_from_user_loop,
)
from manyhands.training.json_collectives import decide_on_rank_zero
from manyhands.user_loop.coordination.coordinator import Coordinator
from manyhands.user_loop.coordination.messages import Event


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
    coordinator.announce(Event.SAVE)
    states: list[UserOptimizerState] = []  # on rank 0 only
    with coordinator.local_state():
        for learner in learners:
            learner.end_passes()
            groups = [run_state.get_hyperparameters(group) for group in learner.optimizer.param_groups]
            entries = OptimizerEntries(
                kind=format_optimizer_name(learner.optimizer), options=groups, steps=learner.steps
            )
            common = run_state.collect(learner.worker, learner.strategy, comm, None, device=device, since=[0, 0])
            if common is not None:
                states.append({**entries, **common})
            if "initial_lr" in groups[0] and not any(hasattr(other, "optimizer") for other in others):
                message = "the scheduler is not saved, because worker.prepare() has not got it"
                coordinator.warn_main("scheduler", message)
    model = _combine_models(coordinator).state_dict()

    def write() -> str:
        _check_folder(folder, learners[0].steps, resumed=resumed)
        loop = UserLoopEntries(
            optimizers=states[1:],
            loaders=[passes.state_dict() for passes in coordinator.loaders],
            others=[other.state_dict() for other in others],
            values=dict(values),
            draws_alike=coordinator.random.are_identical,
        )
        whole: UserLoopState = {**states[0], "loop": loop}
        return str(checkpoint.save(folder / "checkpoints", learners[0].steps, model=model, state=whole, keep=keep))

    return Path(decide_on_rank_zero(comm, write))


def _check_folder(folder: Path, step: int, *, resumed: bool) -> None:
    """Reject a checkpoint folder that holds an `mh.train` run, or another run's later checkpoint, which `load` would
    prefer to the one being saved.
    """
    newest = max(folder.glob("checkpoints/step-*[0-9]"), default=None)
    if newest is None:
        return
    keys = checkpoint.read_state_keys(newest)
    if keys is not None and not is_from_user_loop(keys):
        raise BadInput(
            f"worker.save() into {folder}, which holds a run of mh.train ({newest.name}): saving there would replace "
            "its checkpoints. Choose another folder."
        )
    if not resumed and newest > checkpoint.get_checkpoint_path(folder / "checkpoints", step):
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
    coordinator.announce(Event.LOAD)
    loaded = run_state.load_on_all_ranks(comm, lambda: _read_newest(folder, missing_ok=missing_ok))
    if loaded is None:
        return {}
    model = _combine_models(coordinator)
    check_same_model(model.state_dict(), loaded.model, source=loaded.path)
    if not is_from_user_loop(loaded.state):
        _load_weights_only(coordinator, loaded)
        return {}
    state: UserLoopState = loaded.state
    loop = state["loop"]
    states = [state, *loop["optimizers"]]
    saved = _describe_contents(
        [s["kind"] for s in states], [s["options"] for s in states], loop["loaders"], loop["others"]
    )
    optimizers = [learner.optimizer for learner in learners]
    now = _describe_contents(
        map(format_optimizer_name, optimizers), [o.param_groups for o in optimizers], coordinator.loaders, others
    )
    if saved != now:
        raise BadInput(
            f"The checkpoint {loaded.path} has {saved}, but this script has prepared {now}. Prepare the same in "
            "the same order before worker.load()."
        )
    with coordinator.local_state():
        model.load_state_dict(loaded.model)
        comm.barrier()
        # Also on another number of workers, worker 0 continues with its random numbers, which shuffle later epochs.
        random_state.restore(state["ranks"][0]["generators"], device, own_process=True)
        are_alike = loop.get("draws_alike", False)
        coordinator.random.adopt(are_alike=are_alike)
        if not are_alike:
            coordinator.random.separate(loaded.step)
        for learner, own in zip(learners, states, strict=True):
            if own["workers"] == comm.size and not migrations.is_same_strategy(own, learner.strategy):
                coordinator.warn_main(
                    "strategy",
                    f"the checkpoint was written with strategy={migrations.list_stored_strategies(own)[-1]}, and the "
                    f"script continues with {learner.strategy}. Pass the former to mh.join() to continue exactly",
                )
            learner.worker.reset_derived_state()
            run_state.restore(own, learner.worker, learner.strategy, comm, None, device=device)
            run_state.set_hyperparameters(learner.optimizer, own["options"])
            learner.steps = own["steps"]
            mark_stepped(learner.optimizer)  # its scheduler may be the next to step
        for holder, stored in zip([*coordinator.loaders, *others], [*loop["loaders"], *loop["others"]], strict=True):
            holder.load_state_dict(_restore_counters(holder.state_dict(), stored))
        comm.step = loaded.step
        coordinator.random.adopt(are_alike=are_alike)
    return dict(loop["values"])


def _load_weights_only(coordinator: Coordinator, loaded: checkpoint.Checkpoint) -> None:
    """Load the weights of a checkpoint of `mh.train`, and log what is left out. Collective."""
    with coordinator.local_state():
        _combine_models(coordinator).load_state_dict(loaded.model)
        coordinator.comm.barrier()
        for learner in coordinator.learners:
            learner.worker.reset_derived_state()
    coordinator.warn_main(
        f"weights of {loaded.path}",
        f"the checkpoint {loaded.path} was written by mh.train, so only its weights are loaded. Optimizers, "
        "schedulers, loaders and the step count stay as they are, and worker.load() returns no values",
    )


def _read_newest(folder: Path, *, missing_ok: bool) -> checkpoint.Checkpoint | None:
    """Load the newest good checkpoint in ``folder``, which may also be one checkpoint."""
    if (folder / checkpoint.MANIFEST_FILE).exists():
        return checkpoint.load(folder.resolve())
    if any(folder.glob("checkpoints/step-*")):
        return checkpoint.load_newest(folder / "checkpoints")
    if missing_ok:
        return None
    raise BadInput(
        f"There is no checkpoint in {folder}. Name a folder that worker.save() has written, or pass "
        "missing_ok=True to start anew if there is none."
    )


def _combine_models(coordinator: Coordinator) -> nn.Module:
    return coordinator.models[0] if len(coordinator.models) == 1 else nn.ModuleList(coordinator.models)


def _describe_contents(kinds: Iterable[str], groups: Sequence[Sized], loaders: Sized, others: Sized) -> str:
    optimizers = [f"{kind} (parameter groups: {len(of)})" for kind, of in zip(kinds, groups, strict=True)]
    return f"{', '.join(optimizers)}, loaders: {len(loaders)}, schedulers and other objects: {len(others)}"


def _restore_counters(current: Any, saved: Any) -> Any:
    """Convert dicts in a loaded state back to `Counter` wherever the current state has one, as `MultiStepLR` needs."""
    if isinstance(current, Counter):
        return Counter(saved)
    if isinstance(current, Mapping) and isinstance(saved, Mapping):
        return {key: _restore_counters(current.get(key), value) for key, value in saved.items()}
    if isinstance(current, list) and isinstance(saved, list) and len(current) == len(saved):
        return list(map(_restore_counters, current, saved))
    return saved


def _check_prepared(coordinator: Coordinator, method: str) -> None:
    if not coordinator.learners:
        raise BadInput(f"worker.{method}() before worker.prepare(): prepare the model and its optimizer first.")
