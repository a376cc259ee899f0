"""Send a run's metrics to experiment trackers: `manyhands train --log tensorboard,wandb,mlflow`.

TensorBoard's files lie in the run's folder. The clients of Weights & Biases and MLflow are set up as always, by their
own commands and variables (``WANDB_PROJECT``, ``WANDB_MODE=offline``, ``MLFLOW_TRACKING_URI`` …). They talk to servers,
so each works on a thread of its own: no step waits for them, and one that fails is dropped with a warning.
``trackers.json`` in the run's folder has their ids of the run, so that a resume continues the same record.
"""

import contextlib
import functools
import importlib.util
import json
import os
import queue
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands._internal.files import open_atomic, parse_json, read
from manyhands._internal.records import format_json
from manyhands.errors import BadInput, UnknownName
from manyhands.training.logging.run_log import Scalar, Sink, get_event_metrics

TENSORBOARD, WANDB, MLFLOW, NONE = "tensorboard", "wandb", "mlflow", "none"
TRACKER_NAMES = (TENSORBOARD, WANDB, MLFLOW)
IDS_FILE = "trackers.json"

#: How long a run waits at its end for a tracker to take the remaining records.
CLOSE_TIMEOUT_S = 30.0
#: How often metrics are sent to MLflow's server, and how many at once: a request takes milliseconds.
SEND_EVERY_S, MAX_METRICS_PER_REQUEST = 2.0, 1000


def parse_trackers(log: str | Sequence[str] | None, *, kept: bool) -> list[str] | None:
    """Parse ``log`` into tracker names and check that they are installed; ``kept`` means the run has a folder."""
    if log is None:
        return None
    names = [name.strip() for name in log.split(",")] if isinstance(log, str) else list(log)
    names = [name for name in names if name and name != NONE]
    for name in names:
        if name not in TRACKER_NAMES:
            raise UnknownName("tracker", str(name), (*TRACKER_NAMES, NONE))
        if importlib.util.find_spec(name) is None:
            package = "mlflow-skinny" if name == MLFLOW else name  # MLflow's client without its server
            raise BadInput(f"log={name}: its client is not installed. Install it with: pip install {package}")
    if names and not kept:
        raise BadInput(f"log={','.join(names)} without out: name the run's folder, e.g. out='runs/first' (--out).")
    if MLFLOW in names and "MLFLOW_TRACKING_URI" not in os.environ and importlib.util.find_spec("sqlalchemy") is None:
        raise BadInput(
            "log=mlflow: its client does not know where to write. Set MLFLOW_TRACKING_URI, e.g. to your server's "
            "address, or install all of MLflow, which includes a database: pip install mlflow."
        )
    return list(dict.fromkeys(names))


def create_tracker_sinks(names: Sequence[str], folder: Path, *, resumed: bool, about: Mapping[str, Any]) -> list[Sink]:
    """Return sinks for the trackers that talk to servers. ``about``: the task and the plan, as tables."""
    makers: dict[str, Callable[..., Sink]] = {WANDB: WandbSink, MLFLOW: MLflowSink}
    return [
        BackgroundSink(name, functools.partial(makers[name], folder, resumed, about))
        for name in names
        if name in makers
    ]


class BackgroundSink:
    """A sink that creates and calls another sink on a background thread."""

    def __init__(self, name: str, make: Callable[[], Sink]) -> None:
        self._name, self._make = name, make
        self._calls: queue.SimpleQueue[Callable[[Sink], None] | None] = queue.SimpleQueue()
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._work, name=f"manyhands-{name}", daemon=True)
        self._thread.start()

    def _work(self) -> None:
        try:
            sink = self._make()
            while (call := self._calls.get()) is not None:
                call(sink)
            sink.close()
        except Exception as e:
            self._error = e

    def _put(self, call: Callable[[Sink], None]) -> None:
        if self._error is not None:
            raise RuntimeError(f"{self._name}: {type(self._error).__name__}: {self._error}") from self._error
        self._calls.put(call)

    def metrics(self, step: int, values: Mapping[str, Scalar]) -> None:
        self._put(lambda sink: sink.metrics(step, values))

    def event(self, kind: str, values: Mapping[str, Any]) -> None:
        self._put(lambda sink: sink.event(kind, values))

    def summary(self, values: Mapping[str, Any]) -> None:
        self._put(lambda sink: sink.summary(values))

    def close(self) -> None:
        """Wait up to `CLOSE_TIMEOUT_S` for the background thread to deliver the queued records, or raise."""
        self._calls.put(None)
        self._thread.join(CLOSE_TIMEOUT_S)
        if self._thread.is_alive():
            raise TimeoutError(f"{self._name} has not accepted all records within {CLOSE_TIMEOUT_S:.0f} s")
        if self._error is not None:
            error, self._error = self._error, None
            raise RuntimeError(f"{self._name}: {type(error).__name__}: {error}") from error


class WandbSink:
    """The sink for Weights & Biases: logs metrics and the summary, with task and plan as the run's config."""

    def __init__(self, folder: Path, resumed: bool, about: Mapping[str, Any]) -> None:
        import wandb

        self._failed = False
        self._run: Any = wandb.init(
            dir=None if "WANDB_DIR" in os.environ else str(folder),  # an argument would override the variable
            id=_load_id(folder, WANDB, resumed),
            name=None if "WANDB_NAME" in os.environ else folder.resolve().name,
            config=dict(about),
            resume=None if "WANDB_RESUME" in os.environ and not resumed else "allow",
            reinit="create_new",  # a run that the user has begun stays untouched
            settings=wandb.Settings(console="off"),
        )
        _store_id(folder, WANDB, self._run.id)  # a sweep or WANDB_RUN_ID may have chosen it
        # A resume repeats steps, which the client rejects in its own count of steps.
        self._run.define_metric("*", step_metric="step")

    def metrics(self, step: int, values: Mapping[str, Scalar]) -> None:
        """Log the metrics of one step."""
        self._run.log({"step": step, **values})

    def event(self, kind: str, values: Mapping[str, Any]) -> None:
        """Log an evaluation event's metrics; after a ``failed`` event, `close` marks the run as failed."""
        self._failed = self._failed or kind == "failed"
        if scalars := get_event_metrics(kind, values):
            self.metrics(values["step"], scalars)

    def summary(self, values: Mapping[str, Any]) -> None:
        """Set the run's summary, in plain values."""
        self._run.summary.update(json.loads(format_json(values)))

    def close(self) -> None:
        """Send the remaining records, and end the run as finished or failed."""
        self._run.finish(exit_code=int(self._failed))


class MLflowSink:
    """The sink for MLflow: logs metrics, the summary at the last step, and task and plan as parameters."""

    def __init__(self, folder: Path, resumed: bool, about: Mapping[str, Any]) -> None:
        from mlflow import MlflowClient
        from mlflow.entities import Metric, Param

        self._client, self._metric = MlflowClient(), Metric
        self._waiting: list[Any] = []
        self._sent_at, self._step, self._failed = time.monotonic(), 0, False
        known_id = _load_id(folder, MLFLOW, resumed)
        if known_id is not None:
            self._client.update_run(known_id, status="RUNNING")
            self._run = known_id
            return
        run = self._client.create_run(self._get_experiment_id(), run_name=folder.resolve().name)
        self._run = _store_id(folder, MLFLOW, run.info.run_id)
        parameters = [Param(_sanitize_name(name), str(value)[:500]) for name, value in _flatten(about)]
        self._client.log_batch(self._run, params=parameters[:100])

    def _get_experiment_id(self) -> str:
        """Return the id of the experiment named by MLflow's environment variables, or of the default experiment."""
        name = os.environ.get("MLFLOW_EXPERIMENT_NAME")
        if name is None:
            return os.environ.get("MLFLOW_EXPERIMENT_ID", "0")
        experiment = self._client.get_experiment_by_name(name)
        return str(self._client.create_experiment(name) if experiment is None else experiment.experiment_id)

    def metrics(self, step: int, values: Mapping[str, Scalar]) -> None:
        """Buffer the numeric values, and send them in batches."""
        self._step, now_ms = step, int(time.time() * 1000)
        numbers = [(name, value) for name, value in values.items() if isinstance(value, int | float)]
        self._waiting += [self._metric(_sanitize_name(name), float(value), now_ms, step) for name, value in numbers]
        if time.monotonic() - self._sent_at >= SEND_EVERY_S or len(self._waiting) >= MAX_METRICS_PER_REQUEST:
            self._send()

    def _send(self) -> None:
        self._sent_at = time.monotonic()
        while self._waiting:
            self._client.log_batch(self._run, metrics=self._waiting[:MAX_METRICS_PER_REQUEST])
            del self._waiting[:MAX_METRICS_PER_REQUEST]

    def event(self, kind: str, values: Mapping[str, Any]) -> None:
        """Log an evaluation event's metrics; after a ``failed`` event, `close` marks the run as failed."""
        self._failed = self._failed or kind == "failed"
        if scalars := get_event_metrics(kind, values):
            self.metrics(values["step"], scalars)

    def summary(self, values: Mapping[str, Any]) -> None:
        """Log the summary as metrics of the last step."""
        self.metrics(self._step, {f"summary.{name}": value for name, value in _flatten(values)})

    def close(self) -> None:
        """Send the remaining records, and end the run as finished or failed."""
        self._send()
        self._client.set_terminated(self._run, status="FAILED" if self._failed else "FINISHED")


def _sanitize_name(name: str) -> str:
    """Return ``name`` with only the characters that MLflow accepts."""
    return re.sub(r"[^\w\-. /]", "_", name)


def _flatten(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in values.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def _load_ids(folder: Path) -> dict[str, str]:
    with contextlib.suppress(OSError, ValueError):
        ids = parse_json(read(folder / IDS_FILE))
        if isinstance(ids, dict):
            return ids
    return {}


def _load_id(folder: Path, tracker: str, resumed: bool) -> str | None:
    """Return a tracker's id of the run that is resumed."""
    return _load_ids(folder).get(tracker) if resumed else None


_IDS_LOCK = threading.Lock()  # trackers start at the same time, on threads


def _store_id(folder: Path, tracker: str, name: str) -> str:
    with _IDS_LOCK:
        ids = _load_ids(folder) | {tracker: name}
        with open_atomic(folder / IDS_FILE) as file:
            file.write(json.dumps(ids))
    return name
