"""A process for one training and one candidate, which trains only when it is asked to.

`mh.accelerate` patches its whole process, and a failed capture can spoil a CUDA context, so none is shared. All are
forked from a server that has imported torch.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import os
import signal
import time
import traceback
from collections.abc import Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.gpu._by_hand import CapturedTraining
from benchmarks.gpu.trainings import FUSED, TRAININGS, compile_training
from benchmarks.harness.measure import Burst, burst

PLAIN, OURS, HAND, COMPILE = CANDIDATES = "plain", "ours", "hand", "compile"
#: A second plain run, which shows how far the weights of two runs differ anyway.
TWIN = "twin"
#: What turns the graphs on.
OUR_VARIABLES = {"MANYHANDS_GRAPHS": "1"}
#: So many evenly spaced elements of each tensor are compared, at most.
MAX_COMPARED = 2**16
BURST_TIMEOUT_S = 30


class CandidateFailed(Exception):
    """A candidate has raised an error, ended or missed a deadline. Its `failure` says which."""


class _Trainer:
    """The process's end: each public method is a request."""

    def __init__(self, name: str, candidate: str, device: str, quick: bool, stack: contextlib.ExitStack) -> None:
        self._device, self._acceleration, kind = device, None, TRAININGS[name]
        if candidate == OURS:
            os.environ.update(OUR_VARIABLES)
            import manyhands as mh

            self._acceleration = stack.enter_context(mh.accelerate())
        if candidate == HAND:
            captured = CapturedTraining(kind, device, quick=quick)
            self._training, self._step = captured.training, captured.step
        else:
            self._training = kind(device, quick=quick, optim=FUSED if candidate == COMPILE else torch.optim)
            self._step = compile_training(self._training) if candidate == COMPILE else self._training.step

    def train(self, steps: int, path: str) -> dict[str, float]:
        began_s = time.perf_counter()
        losses = [self._step() for _ in range(steps)]
        took_s = time.perf_counter() - began_s
        parameters = self._training.model.named_parameters()
        # Biases and gains are left out. Some start at zero and have no gradient but rounding errors.
        weights = {name: p.detach().flatten() for name, p in parameters if p.requires_grad and p.dim() > 1}
        np.savez(path, **{name: x[:: -(-len(x) // MAX_COMPARED)].float().cpu().numpy() for name, x in weights.items()})
        return {"first loss": losses[0], "last loss": losses[-1], "took_s": took_s}

    def time(self, steps: int, warm: int) -> Burst:
        return burst(self._step, steps, warm, 0.0)  # each step ends by waiting for its loss

    def describe(self) -> dict[str, Any]:
        facts: dict[str, Any] = {"report": str(self._acceleration.report()) if self._acceleration else ""}
        if self._device == "cuda":
            facts |= {"allocated": torch.cuda.max_memory_allocated(), "reserved": torch.cuda.max_memory_reserved()}
        return facts


def _serve(connection: Connection, log: str, variables: Mapping[str, str], *arguments: Any) -> None:
    os.setpgid(0, 0)  # so that the compiler's workers end with it
    os.environ.update(variables)
    with open(log, "w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    torch.set_num_threads(1)  # no step computes on the host, and many of these processes start together
    try:
        with contextlib.ExitStack() as stack:
            trainer, answer = _Trainer(*arguments, stack), None
            while True:
                connection.send_bytes(json.dumps({"answer": answer}).encode())
                method, *values = json.loads(connection.recv_bytes())
                answer = getattr(trainer, method)(*values)
    except Exception as error:
        traceback.print_exc()
        with contextlib.suppress(OSError):
            summary = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
            connection.send_bytes(json.dumps({"failure": summary}).encode())


class Candidate:
    """The benchmark's end. The process builds its training at once, and answers requests in their order."""

    def __init__(
        self, name: str, candidate: str, *, device: str, quick: bool, log: Path, variables: Mapping[str, str]
    ) -> None:
        self.log, self.failure = log, ""
        os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"  # no import may start CUDA in the server
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__, "torch._dynamo"])  # the first optimizer imports the latter
        self._connection, theirs = context.Pipe()
        arguments = theirs, str(log), variables, name, candidate, device, quick
        self._process = context.Process(target=_serve, args=arguments)
        self._process.start()
        theirs.close()
        self._unanswered = 1

    def send(self, method: str, *values: Any) -> None:
        """Make a request without waiting for it."""
        self._unanswered += 1
        with contextlib.suppress(OSError):  # `wait` finds the reason
            self._connection.send_bytes(json.dumps([method, *values]).encode())

    def wait(self, timeout_s: float) -> Any:
        """Return the answer to the last request."""
        deadline, message = time.monotonic() + timeout_s, {}
        while self._unanswered and not self.failure:
            try:
                is_ready = self._connection.poll(max(0, deadline - time.monotonic()))
                message = json.loads(self._connection.recv_bytes()) if is_ready else {"failure": "no answer in time"}
            except (EOFError, OSError) as error:
                message = {"failure": f"the process ended ({type(error).__name__})"}
            self._unanswered -= 1
            self.failure = message.get("failure", "")
        if self.failure:
            self.close()
            raise CandidateFailed(self.failure)
        return message.get("answer")

    def __call__(self, steps: int, warm: int) -> list[Burst]:
        """Time one burst."""
        self.send("time", steps, warm)
        return [Burst(*self.wait(BURST_TIMEOUT_S))]

    def kill(self) -> None:
        """Begin to end the process and its children."""
        if not self._connection.closed:
            self._connection.close()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.kill()

    def close(self) -> None:
        """End the process, and wait until it has released the GPU."""
        self.kill()
        self._process.join(10)
