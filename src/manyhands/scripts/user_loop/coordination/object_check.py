"""Check that all workers prepare the same models, optimizers and loaders."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from manyhands.communication.communicator import Communicator
from manyhands.scripts.user_loop.loading.batch_tracker import is_divided
from manyhands.training.rank_checks.settings import (
    RankSettings,
    check_same_samples,
    check_same_settings,
    describe_loader,
    describe_model,
    describe_optimizer,
)

_SAME_OBJECTS_RULE = "All workers have to prepare the same."
_FIRST_PREPARE_HINT = (
    "Start them with the same arguments, code and files, and draw random data or splits after mh.join()."
)
_LATER_PREPARE_HINT = (
    "Random numbers are a likely cause: once an optimizer is prepared, each worker draws its own. Draw data, splits "
    "and options before that, or with a seeded generator."
)
_LOCAL_SAMPLES_HINT = "A loader that has only this worker's samples needs no prepare()."


def check_same_objects(objects: Sequence[Any], kinds: Sequence[str], comm: Communicator, *, is_later: bool) -> None:
    """Raise `BadInput` on all workers unless they pass matching ``objects`` to ``prepare``. Collective.

    ``is_later``: an earlier call has prepared an optimizer. The options of further optimizers are not compared.
    """
    if comm.size == 1:
        return
    settings: RankSettings = {"arguments of prepare()": f"({', '.join(type(x).__name__ for x in objects)})"}
    datasets: dict[str, Any] = {}
    counts = Counter[str]()
    for kind, x in zip(kinds, objects, strict=True):
        counts[kind] += 1
        name = f"{kind} {counts[kind]}" if kinds.count(kind) > 1 else kind
        if kind == "model":
            settings |= describe_model(name, x)
        elif kind == "optimizer":
            settings |= describe_optimizer(name, x, with_options=not is_later)
        elif kind == "loader" and is_divided(x):  # each worker has its own samples by design
            settings[f"{name}, sampler"] = "DistributedSampler"
        elif kind == "loader":
            settings |= describe_loader(name, x)
            datasets[name] = getattr(x, "dataset", x)
    advice = " ".join(
        [
            _SAME_OBJECTS_RULE,
            _LATER_PREPARE_HINT if is_later else _FIRST_PREPARE_HINT,
            *([_LOCAL_SAMPLES_HINT] if datasets else []),
        ]
    )
    check_same_settings(settings, comm, advice=advice)
    for name, dataset in datasets.items():
        check_same_samples(name, dataset, comm, advice=advice)
