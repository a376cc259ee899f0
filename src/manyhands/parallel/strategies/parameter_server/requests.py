"""The message protocol between workers and parameter servers that run as separate ranks.

    OPEN       rank 0 describes the shards and their updates; earlier shards are dropped
    SET        the values of a shard
    PULL       → values
    PUSH       a gradient, the version it was computed at, hyperparameters → its lateness[, values]
    LOOK_UP    rows of a table → their values;  PUSH_ROWS pushes their gradients
    ADD        a change, to be added
    USE        which parameters this worker's backward has reached → which any worker's has
    KEEP       → the part of `Store.state_dict` for a shard;  RESTORE sends it back
    POST       the worker's counter on a board;  WAIT → all counters, and again once the awaited ones are high enough
    ROUNDS     start rounds, and how they join gradients;  ASIDE: rounds do not wait for this worker, or do again
    BRING      a gradient for the current round → the last round of each worker, and the shards once the round has ended
    STOP       from now on answers ask the workers to synchronize
    LEAVE      this worker sends no more requests

A request is a `build_header` of float64, which represents every count and hyperparameter exactly, and then the payload
that it announces. An answer begins with three numbers: version, lateness, stopped. So do answers to LOOK_UP, but not
those to USE, KEEP and WAIT. In the answer to BRING the second number is the lateness, or minus the round's outcome.
"""

import json
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

REQUEST_TAG, PAYLOAD_TAG, RESPONSE_TAG = 1, 2, 3  # tags
#: The entries of a parameter group that the update rules read, except betas. A schedule may change any of them, so they
#: are sent with each push.
HYPERPARAMETERS = (
    "lr",
    "weight_decay",
    "momentum",
    "dampening",
    "nesterov",
    "lr_decay",
    "eps",
    "initial_accumulator_value",
    "decoupled_weight_decay",
)
#: Numbers in a header before the hyperparameters.
FIXED_HEADER_LENGTH = 6
HEADER_LENGTH = FIXED_HEADER_LENGTH + len(HYPERPARAMETERS) + 2
RESPONSE_HEADER_B = 3 * 8


class RequestKind(IntEnum):
    """The operations that a worker can request from a parameter server; the module docstring describes each."""

    LEAVE, OPEN, SET, PULL, PUSH, ADD, USE, KEEP, RESTORE, STOP, POST, WAIT, LOOK_UP, PUSH_ROWS = range(14)
    ROUNDS, BRING, ASIDE = range(14, 17)


def build_header(
    what: RequestKind,
    shard: int = 0,
    *,
    read: int = 0,
    count: int = 0,
    in_use: bool = False,
    packed: int = 0,
    group: Mapping[str, Any] | None = None,
) -> Tensor:
    """Build the fixed-length float64 header of a request to a parameter server.

    ``count``    for OPEN, USE and rows: how many elements follow; for PUSH: whether to return values; for WAIT: whom;
                 for BRING: whether the worker has a vote
    ``in_use``   whether all parameters are in use
    ``shard``    for POST and WAIT: the board
    ``read``     for POST and WAIT: the counter; for ASIDE: the change in the number of workers aside
    ``packed``   for PUSH and ADD: 0 for a dense vector, else 1 + the number of bytes of a compressor's payload
    """
    group = group or {}
    numbers = [group.get(name) or 0.0 for name in HYPERPARAMETERS]
    return torch.tensor(
        [what, shard, read, count, in_use, packed, *numbers, *group.get("betas", (0.0, 0.0))], dtype=torch.float64
    )


def build_json_request(what: RequestKind, content: Mapping[str, Any]) -> tuple[Tensor, Tensor]:
    """Build the header and JSON payload of an OPEN or ROUNDS request."""
    payload = torch.frombuffer(bytearray(json.dumps(content).encode()), dtype=torch.uint8)
    return build_header(what, count=len(payload)), payload


def allocate_response(numel: int, dtype: torch.dtype) -> tuple[Tensor, Tensor, Tensor]:
    """Allocate a buffer for a server's response; return it as bytes, with views of its header and of its values."""
    message = torch.zeros(RESPONSE_HEADER_B + numel * dtype.itemsize, dtype=torch.uint8)
    return message, message[:RESPONSE_HEADER_B].view(torch.float64), message[RESPONSE_HEADER_B:].view(dtype)


def parse_parameter_group(numbers: Sequence[float]) -> dict[str, Any]:
    """Return the hyperparameters in a header, as a parameter group."""
    return dict(zip(HYPERPARAMETERS, numbers, strict=False)) | {"betas": tuple(numbers[len(HYPERPARAMETERS) :])}
