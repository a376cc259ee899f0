"""The records that each worker keeps in `manyhands check`, as plain dicts that can be sent to the launcher."""

import zlib
from typing import Literal, TypedDict

import torch
from torch import Tensor

#: Of a larger tensor, evenly spaced elements are compared. Its checksum covers all.
MAX_ELEMENTS = 2**14
#: Names that stand in the place of an optimizer's: weights that the loop changes itself, and the end of the script.
BY_HAND, END = "the update by hand", "the end of the script"

#: What a script was seen to use.
Feature = Literal[
    "augmentation",
    "batch_norm",
    "batch_sampler",  # the user's own, in a prepared loader
    "dropout",
    "gradient_hook",
    "loader",  # a prepared one
    "low_precision",
    "max_norm",
    "partitioned",  # each worker holds a part of the model
    "ready_batches",  # a prepared loader that is divided by the first dim of its tensors
    "time_first",
]


class TensorExcerpt(TypedDict):
    """A snapshot of a tensor: a sample of its elements, and a checksum of all."""

    values: Tensor
    checksum: int


Excerpts = dict[str, TensorExcerpt]


class UpdateRecord(TypedDict):
    """The record of one optimizer step: its inputs, losses, gradients, and the weights before and after."""

    optimizer: str
    step: int  # of this optimizer, from 1
    is_prepared: bool
    has_closure: bool
    options: dict[str, float]
    start: dict[str, int]  # checksums of weights and buffers at the first forward pass
    inputs: list[Tensor]  # for each input of each forward pass, one number a row
    input_elements: int
    losses: list[float | None]  # of each backward pass; None for one that is not a single number
    line: str  # of the last backward pass
    before: Excerpts
    gradients: Excerpts  # empty where a worker has only a part of them
    after: Excerpts
    buffers: Excerpts  # after the step
    statistics: Excerpts  # the buffers of normalization layers


class RandomDraw(TypedDict):
    """One call of a random function."""

    backward_passes: int  # before it
    values: Tensor | None


class ScriptOutput(TypedDict):
    """A line that the script has printed, or a value that it has logged or saved."""

    verb: Literal["prints", "logs", "saves"]
    text: str  # for a tensor, its key and file
    tensor: Tensor | None  # an excerpt
    shape: list[int]
    line: str
    updates: int  # before it
    is_about_batch: bool  # it comes between the training batches of an epoch, and follows no evaluation


class Trace(TypedDict):
    """Everything that one worker has recorded in a run."""

    updates: list[UpdateRecord]
    features: dict[Feature, str]  # each with a line or a name, where that helps
    draws: dict[str, list[RandomDraw]]  # by call site; the lists are filled only by a run that aligns them
    unaligned: list[str]  # call sites at which the workers' draws did not fit
    batches: int  # of the longest prepared loader; 0 if that is unknown
    outputs: list[ScriptOutput]
    steps: int  # at which the run stops
    has_joined: bool
    keeps_own_buffers: bool


def take_excerpt(tensor: Tensor) -> TensorExcerpt:
    """Copy evenly spaced elements of ``tensor``, and compute a checksum of all."""
    dense = tensor.detach().to_dense().cpu()
    flat = _flatten(dense)
    checksum = zlib.crc32(flat.view(torch.uint8).numpy().data) if len(flat) else 0
    return {"values": sample_elements(dense, MAX_ELEMENTS), "checksum": checksum}


def sample_elements(tensor: Tensor, limit: int) -> Tensor:
    """Copy at most ``limit`` evenly spaced elements of ``tensor`` to the CPU."""
    flat = _flatten(tensor)
    stride = len(flat) // limit + 1
    while stride > 1 and any(size > 1 and (size % stride == 0 or stride % size == 0) for size in tensor.shape):
        stride += 1  # or the excerpt would have only some of the columns
    return flat[::stride].clone().cpu()


def _flatten(tensor: Tensor) -> Tensor:
    flat = tensor.detach().to_dense().resolve_conj().contiguous().reshape(-1)
    return torch.view_as_real(flat).reshape(-1) if flat.is_complex() else flat
