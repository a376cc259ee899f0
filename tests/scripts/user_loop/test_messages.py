"""The messages of the roll call survive their encoding as rows of floats."""

import pytest

from manyhands.scripts.user_loop.coordination.collective_check import ROW_WIDTH
from manyhands.scripts.user_loop.coordination.messages import (
    MESSAGE_TYPES,
    BackwardMessage,
    Event,
    decode_messages,
    encode_message,
)
from manyhands.scripts.user_loop.losses.reader import MAX_INLINE_NUMBERS, LossMessage


def build_longest(kind):
    """Return a message of this type in which all values differ."""
    message = kind(*range(10, 10 + len(kind._fields)))
    if kind is BackwardMessage:
        return message._replace(loss=LossMessage(99, list(range(100, 100 + MAX_INLINE_NUMBERS))))
    return message


@pytest.mark.parametrize("event", Event, ids=lambda event: event.name)
def test_each_message_fits_into_a_row_and_is_decoded_only_under_its_header(event):
    message = build_longest(MESSAGE_TYPES[event])
    row = [float(value) for value in (event, 0, *encode_message(message))]
    assert len(row) <= ROW_WIDTH
    row += [7.0] * (ROW_WIDTH - len(row))
    other_index = [event, 1.0, *row[2:]]
    decoded, absent = decode_messages(type(message), [row, other_index], header=[event, 0])
    assert (type(decoded), decoded, absent) == (type(message), message, None)
