"""Messages between the launcher and its workers keep their types."""

from collections import namedtuple
from dataclasses import dataclass

import pytest
import torch

from manyhands._internal import state_tree
from manyhands.errors import BadInput
from manyhands.launch.protocol import EndWorker, JobFailed, JobResult
from manyhands.launch.supervision.failures import describe_failure
from manyhands.launch.transfer.messages import decode, encode, message_type


def test_nested_records_keep_their_types_and_values():
    failed = JobFailed(describe_failure(2, 7, ValueError("bad")), is_final=False)
    assert decode(encode([failed, EndWorker()])) == [failed, EndWorker()]
    assert decode(encode(JobResult({"x": torch.arange(3)}))).value["x"].tolist() == [0, 1, 2]


def test_user_values_are_not_mistaken_for_records():
    lookalike = {"$record": ["EndWorker", {}]}
    assert decode(encode(lookalike)) == lookalike
    assert decode(encode(namedtuple("JobResult", "value")(1))) == (1,)


def test_unregistered_classes_are_rejected():
    @dataclass
    class JobResult:
        value: int

    with pytest.raises(TypeError, match="can hold only"):
        encode(JobResult(1))
    with pytest.raises(TypeError, match="already defines"):
        message_type(JobResult)


def test_checkpoints_hold_no_records():
    with pytest.raises(BadInput, match="can hold only"):
        state_tree.encode(EndWorker())
    with pytest.raises(KeyError):
        state_tree.decode({"$record": ["EndWorker", {}]}, {})
